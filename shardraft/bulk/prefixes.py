"""What an export omits of its ``--prefix``, and the check that an import does not add a prefix a second time."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator
from typing import Final

from shardraft.bulk.directories import path_of_key
from shardraft.bulk.records import BadRecord, Record, UnreadableSource
from shardraft.reporting import shown

CHECKED_RECORDS_MAX: Final = 10_000
CHECKED_BYTES_MAX: Final = 32 << 20
"""If this many records, or bytes of values, all repeat the prefix, the import is refused without reading the rest."""


def omitted_in_paths(prefix: bytes) -> bytes:
    """Return the part of ``prefix`` that an export to a directory omits from its paths.

    A prefix that ends inside a word is omitted only up to its last slash: "rep" must not turn "report" into "ort".
    """
    return prefix[: prefix.rfind(b"/") + 1] if path_of_key(prefix)[-1:].isalnum() else prefix


def refusing_doubled_prefix(records: Iterable[Record | BadRecord], prefix: bytes) -> Iterator[Record | BadRecord]:
    """Yield ``records``, or raise ``UnreadableSource`` if all their keys begin with what an export keeps of ``prefix``.

    The records are held back until one shows that the source is no such export, so a refused import stores nothing.
    """
    kept = (prefix, prefix.removeprefix(omitted_in_paths(prefix)) or prefix)
    rest, held, held_bytes = iter(records), [], 0
    for record in rest:
        if isinstance(record, BadRecord):
            yield record
            continue
        held.append(record)
        if not record.key.startswith(kept):
            yield from held
            held.clear()
            yield from rest
            return
        held_bytes += len(record.value) if isinstance(record.value, bytes) else 0
        if len(held) >= CHECKED_RECORDS_MAX or held_bytes >= CHECKED_BYTES_MAX:
            break
    if held:
        key = held[0].key
        repeated = next(filter(key.startswith, kept))
        missing = prefix.removesuffix(repeated)
        remedy = f"pass --prefix {_quoted(missing)}" if missing else "leave out --prefix"
        raise UnreadableSource(
            f"its keys already begin with {shown(repeated)}, so {shown(key)} would be stored as {shown(prefix + key)}: "
            f"{remedy}, or add --confirm-prefix {_quoted(prefix)} if you want such keys"
        )


def _quoted(prefix: bytes) -> str:
    return shlex.quote(shown(prefix))
