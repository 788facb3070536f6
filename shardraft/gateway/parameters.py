"""The query parameters and headers of requests: their parsing, and their descriptions in the OpenAPI document."""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Mapping
from typing import Any, Final
from urllib.parse import unquote_to_bytes

import attrs

from shardraft.config import CLIENT_TIMEOUT_MS_MAX
from shardraft.errors import InvalidArgument
from shardraft.kv.commands import TTL_MS_MAX

INTEGER_MAX: Final = 2**63 - 1
ACQUISITION_ID_BYTES_MAX: Final = 128
_STRAY_PERCENT: Final = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_SHOWN_BYTES_MAX: Final = 64
"""Less than the length of an access token's secret."""
_SHOWN: Final = re.compile(rb"[\w./-]{0,%d}" % _SHOWN_BYTES_MAX)


@attrs.frozen(slots=True)
class Syntax:
    """The syntax of a parameter's value.

    The text must match ``pattern``, and the result of ``convert`` must be within the bounds of ``schema``. ``expected``
    describes the syntax in error messages.
    """

    expected: str
    pattern: bytes
    convert: Callable[[bytes], Any]
    schema: Mapping[str, Any]
    regex: re.Pattern[bytes] = attrs.field(
        init=False, default=attrs.Factory(lambda self: re.compile(self.pattern, re.DOTALL), takes_self=True)
    )


@attrs.frozen(slots=True)
class Parameter:
    name: str
    syntax: Syntax
    description: str
    is_header: bool = False
    is_required: bool = False

    def read(self, text: bytes) -> Any:
        syntax = self.syntax
        if syntax.regex.fullmatch(text):
            value = syntax.convert(text)
            if "minimum" not in syntax.schema or syntax.schema["minimum"] <= value <= syntax.schema["maximum"]:
                return value
        raise InvalidArgument(f"{self.name} must be {syntax.expected}")


def _integer(least: int, most: int) -> Syntax:
    schema = {"type": "integer", "format": "int64", "minimum": least, "maximum": most}
    return Syntax(f"a whole number from {least} to {most}", rb"-?\d{1,20}", int, schema)


def _seconds(least: float, most: int) -> Syntax:
    schema = {"type": "number", "format": "double", "minimum": least, "maximum": most}
    return Syntax(
        f"a number of seconds from {least:g} to {most}", rb"-?(\d+(\.\d*)?|\.\d+)([eE][-+]?\d+)?", float, schema
    )


def _text(expected: str, pattern: str, convert: Callable[[bytes], Any]) -> Syntax:
    return Syntax(expected, pattern.encode(), convert, {"type": "string", "pattern": f"^({pattern})$"})


def _one_of(*words: str) -> Syntax:
    pattern = "|".join(map(re.escape, words)).encode()
    return Syntax(" or ".join(words), pattern, bytes.decode, {"type": "string", "enum": list(words)})


_BYTES: Final = Syntax("any bytes", rb".*", bytes, {"type": "string"})
_FLAG: Final = Syntax("true or false", rb"(?i)true|false|1|0", lambda text: text[:1] in b"tT1", {"type": "boolean"})
_NAME: Final = Syntax("at least one byte", rb".+", bytes, {"type": "string", "minLength": 1})
_OPAQUE: Final = _text("what an earlier answer gave", "[A-Za-z0-9_.=-]+", bytes.decode)
_TTL: Final = _seconds(0.001, TTL_MS_MAX // 1000)
_ETAG: Final = _text(
    '* or one revision, as in "7"',
    r'\*|"[0-9]{1,18}"|[0-9]{1,18}',
    lambda text: "*" if text == b"*" else int(text.strip(b'"')),
)

KEY: Final = Parameter(
    "key",
    _NAME,
    "Overrides the key in the path: for keys such as `.` and `..`, which clients rewrite there. nginx also rejects "
    "paths that contain `%00` or leave its sub-path through `..`.",
)
PREFIX: Final = Parameter("prefix", _BYTES, "Only keys that begin with this.")
START: Final = Parameter("start", _BYTES, "Only keys from this one on.")
END: Final = Parameter("end", _BYTES, "Only keys below this one.")
SEPARATOR: Final = Parameter("separator", _NAME, "What separates the levels of a key, `/` by default.")
TIMEOUT: Final = Parameter(
    "timeout",
    _seconds(0.1, CLIENT_TIMEOUT_MS_MAX // 1000),
    "Seconds for the whole request, besides a lock's `wait`; for a watch, until it begins. That includes the time in "
    "the gateway's queues, the upload, and all pages of a count or list. When it passes, the response is 503, or 504 "
    "for a write that may have been applied, or 408 for an unfinished upload. By default, each step gets 10 seconds.",
)
POLICY: Final = Parameter(
    "policy", _one_of("linearizable", "stale"), "`stale` takes whatever a replica has, and needs no majority."
)
MAX_AGE: Final = Parameter("max_age", _seconds(0, 10**9), "The maximum age of the data, in seconds.")
AT_LEAST: Final = Parameter("at_least", _OPAQUE, "Not older than the write whose answer had this `Shardraft-Token`.")
LIMIT: Final = Parameter(
    "limit", _integer(1, 10_000), "The maximum number of keys in a page, 1,000 by default; fewer if values are large."
)
CHILDREN_LIMIT: Final = attrs.evolve(LIMIT, description="The maximum number of children in a page, 1,000 by default.")
CURSOR: Final = Parameter("cursor", _OPAQUE, "Continue after the page that returned this cursor.")
KEYS_ONLY: Final = Parameter("keys_only", _FLAG, "Leave the values out.")
REVERSE: Final = Parameter("reverse", _FLAG, "List in descending order. `start` remains the lower bound.")
WHOLE: Final = Parameter(
    "whole",
    _FLAG,
    "By default, each response shows a transaction completely or not at all, or else is 503 `not_whole`. With `false`, "
    "it may show part of a transaction.",
)
WHOLE_GROUPS: Final = attrs.evolve(
    WHOLE,
    description="By default, changes arrive in groups that have all of a transaction or none. With `false`, no change "
    "waits for other shards, and no event has `more`.",
)
TOKEN: Final = Parameter("token", _OPAQUE, "Resume after the event with this id.")
LAST_EVENT: Final = Parameter(
    "Last-Event-ID", _OPAQUE, "The same as `token`, and takes precedence over it.", is_header=True
)
FOLLOW: Final = Parameter(
    "follow",
    _FLAG,
    "Send the current keys first, and again whenever the watch cannot resume from its position: if the id is from the "
    "middle of a listing, from before a restore or recovery, from another cluster, or older than the hosts' history. "
    "The response is 400 if the id is malformed, or comes from a watch of another key or prefix.",
)
LISTING_POLICY: Final = attrs.evolve(
    POLICY,
    description="With `follow`, `stale` lets the caller's first listing start without a majority. "
    "Later listings are always current, because a stale one could bring deleted keys back; the caller keeps its copy "
    "until then. After 60 s without an up-to-date replica, a stream ends with an `error` event. Reconnecting with the "
    "last id needs no majority.",
)
HEARTBEAT: Final = Parameter(
    "heartbeat",
    _one_of("id", "event"),
    "What an idle watch sends: an id with its age in a comment (the default), or a `heartbeat` event. Some clients, "
    "such as httpx-sse, deliver the default as an event with empty data, which is not valid JSON.",
)
TTL: Final = Parameter("ttl", _TTL, "Seconds until it expires.")
NEW_TTL: Final = attrs.evolve(TTL, is_required=True)
LOCK_TTL: Final = Parameter("ttl", _seconds(0.1, TTL_MS_MAX // 1000), "Seconds until the lock expires, 10 by default.")
BY: Final = Parameter("by", _integer(-INTEGER_MAX, INTEGER_MAX), "What to add, 1 by default.")
_SELECTION: Final = _text(
    "host ids, failure domains or machines, separated by commas",
    "[^,]{1,400}(,[^,]{1,400})*",
    lambda text: [int(each) if each.isdigit() else each.decode(errors="replace") for each in text.split(b",")],
)
CAN_STOP: Final = Parameter(
    "can_stop",
    _SELECTION,
    "Also check whether these hosts, failure domains or machines can be stopped together, as in `1,4` or `machine:1`.",
)
STRICT: Final = Parameter(
    "strict", _FLAG, "On a host's gateway, also fail until the host has caught up, and while it is cut off."
)
WAIT: Final = Parameter("wait", _seconds(0, 86_400), "Seconds to wait in line; by default not at all.")
HOLDER: Final = Parameter("holder", _BYTES, "What others are told of who holds the lock.")
_ACQUISITION_ID: Final = Syntax(
    f"a random text of 1 to {ACQUISITION_ID_BYTES_MAX} bytes",
    b".{1,%d}" % ACQUISITION_ID_BYTES_MAX,
    bytes,
    {"type": "string", "minLength": 1, "maxLength": ACQUISITION_ID_BYTES_MAX},
)
ACQUISITION_ID: Final = Parameter(
    "id",
    _ACQUISITION_ID,
    "A random text, such as a UUID, that names one acquisition and never a worker. A repeated request with the same "
    "id gets the same place in the queue, or the same fencing number. It renews the claim, the key that marks that "
    "place, and never shortens its TTL. It may be sent while the first attempt is still running. A waiter that "
    "disconnects keeps its place for five seconds with an id, and loses it at once without one. If the claim expires "
    "or is deleted during the wait, the response is 409 `lease_lost`, and the next request joins the end of the "
    "queue.",
)
LOCK: Final = Parameter("lock", _NAME, "Only while this lock is held under `fencing`.")
FENCING: Final = Parameter(
    "fencing", _integer(1, INTEGER_MAX), "The fencing number that was returned when the lock was acquired."
)
OWN_FENCING: Final = attrs.evolve(FENCING, is_required=True)
IF_REVISION: Final = Parameter(
    "if_revision", _integer(0, INTEGER_MAX), "Only if the key is at this revision; 0: absent."
)
IF_ABSENT: Final = Parameter("if_absent", _FLAG, "Only if the key does not exist.")
IF_MATCH: Final = Parameter(
    "If-Match", _ETAG, "Only if the key is at this revision; `*`: if it exists.", is_header=True
)
IF_NONE_MATCH: Final = Parameter("If-None-Match", _one_of("*"), "Only if the key does not exist.", is_header=True)
IF_CHANGED: Final = Parameter(
    "If-None-Match", _BYTES, "Answer 304, without the value, if the key is at one of these revisions.", is_header=True
)
_BYTE_RANGE: Final = _text(
    "a single range, such as bytes=0-99, bytes=100- or bytes=-100",
    "bytes=([0-9]{1,20}-[0-9]{0,20}|-[0-9]{1,20})",
    lambda text: text.removeprefix(b"bytes=").split(b"-"),
)
RANGE: Final = Parameter("Range", _BYTE_RANGE, "Return only this part of the value, with 206.", is_header=True)
IF_RANGE: Final = Parameter("If-Range", _BYTES, "Return the whole value unless its ETag is this.", is_header=True)


def shown(name: bytes) -> str:
    """Quote a name or a path for an error message, unless its form suggests a misplaced value or credential."""
    return repr(name.decode()) if _SHOWN.fullmatch(name) else "(not shown)"


def unquote(text: bytes) -> bytes:
    if b"%" not in text:
        return text
    if _STRAY_PERCENT.search(text):
        raise InvalidArgument("the URL has a % without two hexadecimal digits; write a percent sign as %25")
    return unquote_to_bytes(text)


def read_query(query: bytes, known: Mapping[str, Parameter]) -> dict[str, Any]:
    """Parse a query string into values by name.

    An unknown name is rejected, because a misspelt condition must not become an unconditional write.
    """
    values: dict[str, Any] = {}
    for pair in filter(None, query.split(b"&")):
        raw_name, has_value, text = pair.replace(b"+", b" ").partition(b"=")
        name = unquote(raw_name).decode("latin-1")
        parameter = known.get(name)
        if parameter is None:
            close = difflib.get_close_matches(name[:_SHOWN_BYTES_MAX], known, n=1)
            hint = f"did you mean {close[0]}?" if close else f"this takes {', '.join(known) or 'none'}"
            if not (text or close):  # Such as the end of a value whose "&" was not encoded.
                raise InvalidArgument(f"the query has a part that is not a known parameter; {hint}")
            raise InvalidArgument(f"there is no parameter {shown(raw_name)}; {hint}")
        if name in values:
            raise InvalidArgument(f"{name} is given twice")
        values[name] = True if parameter.syntax is _FLAG and not has_value else parameter.read(unquote(text))
    return values
