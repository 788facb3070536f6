"""Fails a record whose key would lose its TTL, because the TTL is in a field that the import does not read."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from difflib import SequenceMatcher
from functools import lru_cache
from typing import Final

from shardraft.bulk.records import FileReading, Record, plain_name
from shardraft.errors import InvalidArgument
from shardraft.reporting import shown

_TTL_NAME: Final = re.compile(r"(?<!star)ttl(?!e|ing)|time_?to_?live")
"""Matches within a normalized name, such as ``ttl_ms`` or ``cachettl``, but not in ``settled`` or ``starttls``."""
_EXPIRY_NAME: Final = re.compile(r"expir(es?|y|ation)(_?(in|after))?(_?(m?s|secs?|seconds))?")
"""Such a field counts only if it holds a number. A date in it is ordinary data, such as the end of a contract."""
_OTHER_UNIT: Final = re.compile(r"(ms|millis|milliseconds|mins?|minutes|hours|days)$")
"""Matches the end of a name whose field does not hold seconds, and so must not be passed to ``--ttl-field``."""
_NUMBER: Final = re.compile(r"\d+(\.\d+)?")
_NO_TTL: Final = re.compile(r"|none|null|never|false|(0|-1)(\.0+)?")
_MISSPELLING_RATIO_MIN: Final = 0.85
"""The similarity from which ``--ttl-field`` counts as a misspelling of a field's name: about one letter in seven."""


def with_checked_ttl(
    record: Record, extras: Mapping[str, object], names: Sequence[str], reading: FileReading, *, is_table: bool = False
) -> Record:
    """Return ``record``, with an error instead of its value if it has no TTL, but an unread field may hold one.

    ``extras`` has its unknown fields by normalized name, and ``names`` has the names of all fields as they are written.
    """
    if record.ttl_seconds is not None or (ttl_field := reading.ttl_field) is None:
        return record
    suspect = next((name for name, value in extras.items() if _may_be_ttl(name, value, ttl_field)), None)
    if suspect is None and is_table and ttl_field != "ttl_seconds" and ttl_field not in map(plain_name, names):
        # The whole file lacks the column that --ttl-field names, so any other column of numbers may be meant.
        suspect = next((name for name, value in extras.items() if _NUMBER.fullmatch(str(value).strip())), None)
    if suspect is None:
        return record
    written = {plain_name(name): name.strip() for name in names}
    has_ttl_field = ttl_field in written
    if has_ttl_field and reading.is_ttl_field_stated:
        return record
    name = shlex.quote(shown(written[suspect][:60].encode(errors="replace")))
    if has_ttl_field:  # Other records may use that field, and any other --ttl-field would drop their TTLs.
        remedy = "put the remaining seconds into ttl_seconds, or pass --ttl-field ttl_seconds to read only that field"
    elif _OTHER_UNIT.search(suspect):
        remedy = "convert it to a field ttl_seconds, or pass --ttl-field none"
    else:
        remedy = f"pass --ttl-field {name} if it holds the remaining seconds, or pass --ttl-field none"
    reason = f"its field {name} may be a TTL, which the import would drop: {remedy}"
    return Record(record.key, InvalidArgument(reason))


def with_lease_ttl(record: Record, reading: FileReading) -> Record:
    """Give a TTL to a key that had a lease, or let it fail. A dump does not say when the lease ends."""
    if ttl_seconds := record.ttl_seconds or reading.lease_seconds:
        return record._replace(ttl_seconds=ttl_seconds)
    reason = "it had a lease in etcd, and would never expire: pass --lease-ttl SECONDS, or skip it with --exclude"
    return Record(record.key, InvalidArgument(reason))


def _may_be_ttl(name: str, value: object, ttl_field: str) -> bool:
    is_ttl_if_number = _EXPIRY_NAME.fullmatch(name) or (ttl_field != "ttl_seconds" and _is_misspelling(ttl_field, name))
    if _TTL_NAME.search(name) or (is_ttl_if_number and _NUMBER.fullmatch(str(value).strip())):
        return not _NO_TTL.fullmatch(str(value).strip().lower())
    return False


def _is_misspelling(ttl_field: str, name: str) -> bool:
    """A file may simply lack ``ttl_field``, as when a script passes the option for all its files."""
    return len(name) < 2 * len(ttl_field) and _similarity(ttl_field, name) >= _MISSPELLING_RATIO_MIN


@lru_cache(maxsize=1024)
def _similarity(first: str, second: str) -> float:
    return SequenceMatcher(None, first, second).ratio()
