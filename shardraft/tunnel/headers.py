"""The HTTP headers with which a tunnel client passes an authenticating proxy. Their values appear in no error.

A file of headers has at most 16 KiB. If the URL contains ``{host}``, the headers are sent only to machines that
the user has named: in the other endpoints, or in ``--peer``, ``--join`` and ``--parent``. Otherwise a member could
obtain them by advertising its own server.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final, TypeAlias

from shardraft.errors import InvalidArgument
from shardraft.text_files import decode_text

HEADERS_VARIABLE: Final = "SHARDRAFT_TUNNEL_HEADERS"
HEADERS_FILE_VARIABLE: Final = "SHARDRAFT_TUNNEL_HEADERS_FILE"
HEADERS_BYTES_MAX: Final = 16 << 10
"""The total size of the headers. Most proxies refuse more."""

GivenHeaders: TypeAlias = Mapping[str, str] | str | os.PathLike[str] | None
"""The headers by name, or the path of a file with a line ``Name: value`` for each. None stands for the variables."""
Pairs: TypeAlias = list[tuple[str, str]]

_NAME: Final = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
_VALUE: Final = re.compile(r"[\t -~]+")
_RESERVED: Final = re.compile(r"host|connection|upgrade|origin|content-length|transfer-encoding|sec-websocket-.*", re.I)
_SECRET_CHARS_MIN: Final = 4
"""Shorter words of a value are not removed from a server's answer, because they also occur in ordinary text."""


class TunnelHeaders:
    """Fixed headers, or those of a file that is read for each connection, so that a token can be renewed."""

    def __init__(self, source: Pairs | Path) -> None:
        self._source = source
        self.read()

    def __repr__(self) -> str:
        return "<tunnel headers>"

    def read(self) -> Pairs:
        """Return the current headers. Raises ``InvalidArgument`` if the file is unreadable or malformed."""
        if not isinstance(self._source, Path):
            return self._source
        try:
            with self._source.open("rb") as file:
                data = file.read(HEADERS_BYTES_MAX + 1)
        except (OSError, ValueError) as error:
            # The path is left out, because it may be a header that was given in place of a path.
            reason = error.strerror if isinstance(error, OSError) else "invalid path"
            raise InvalidArgument(f"cannot read the file of tunnel headers: {reason}") from None
        _check_size(len(data), str(self._source))
        try:
            text = decode_text(data)
        except InvalidArgument as error:
            raise InvalidArgument(f"{self._source}: {error}") from None
        return _parse(text, str(self._source))


def find_headers(given: GivenHeaders = None) -> TunnelHeaders | None:
    """Return the headers in ``given``, by default those of the variables; None if there are none.

    Raises ``InvalidArgument``.
    """
    if isinstance(given, Mapping):
        return TunnelHeaders(_checked(given.items(), "tunnel_headers")) if given else None
    if given is None:
        text, given = os.environ.get(HEADERS_VARIABLE), os.environ.get(HEADERS_FILE_VARIABLE)
        if text and given:
            raise InvalidArgument(f"set only one of {HEADERS_VARIABLE} and {HEADERS_FILE_VARIABLE}")
        if not given:
            return TunnelHeaders(_parse(text, HEADERS_VARIABLE)) if text else None
    return TunnelHeaders(Path(os.path.abspath(os.path.expanduser(given))))


def redact(text: str, headers: Pairs) -> str:
    """Remove the values of ``headers`` from a server's answer, which may repeat them."""
    for word in sorted((word for _, value in headers for word in value.split()), key=len, reverse=True):
        if len(word) >= _SECRET_CHARS_MIN:
            text = text.replace(word, "...")
    return text


def _parse(text: str, source: str) -> Pairs:
    _check_size(len(text), source)
    lines = [line.strip() for line in text.splitlines()]
    parts = [line.partition(":") for line in lines if line and not line.startswith("#")]
    if not parts or not all(colon for _, colon, _ in parts):
        raise InvalidArgument(f"{source} must have a line for each header, such as: Authorization: Bearer TOKEN")
    return _checked([(name.rstrip(), value) for name, _, value in parts], source)


def _checked(headers: Iterable[tuple[object, object]], source: str) -> Pairs:
    pairs = []
    for number, (name, value) in enumerate(headers, 1):
        if not isinstance(name, str) or not _NAME.fullmatch(name):
            raise InvalidArgument(f"{source}: the name of header {number} is not valid in HTTP")
        if _RESERVED.fullmatch(name):
            raise InvalidArgument(f"{source}: header {number} is one that the WebSocket handshake controls")
        if not isinstance(value, str) or not _VALUE.fullmatch(value.strip()):
            raise InvalidArgument(f"{source}: the value of header {number} must be one line of printable ASCII")
        pairs.append((name, value.strip()))
    _check_size(sum(len(name) + len(value) for name, value in pairs), source)
    return pairs


def _check_size(size: int, source: str) -> None:
    if size > HEADERS_BYTES_MAX:
        raise InvalidArgument(f"{source}: the headers exceed the limit of {HEADERS_BYTES_MAX} bytes")
