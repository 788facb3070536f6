"""Escapes control characters on their way to a terminal, which would execute them. Pipes and files are untouched.

The standard streams are wrapped once, so that no command can forget to escape its output. Only ``terminal.SafeConsole``
bypasses the wrapper.
"""

from __future__ import annotations

from typing import IO, Any, TypeVar, cast

from shardraft.reporting import escape_controls as escape_controls

Stream = TypeVar("Stream", bound=IO[Any])


class EscapingStream:
    """A wrapper around a text or binary stream that escapes control characters in everything written to it."""

    def __init__(self, unescaped: Any) -> None:
        self.unescaped = unescaped

    def write(self, data: str | bytes) -> int:
        if isinstance(data, str):
            self.unescaped.write(escape_controls(data))
        else:
            self.unescaped.write(escape_controls(str(data, "utf-8", "backslashreplace")).encode())
        return len(data)

    @property
    def buffer(self) -> EscapingStream:
        return EscapingStream(self.unescaped.buffer)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.unescaped, name)


def escape_if_terminal(stream: Stream) -> Stream:
    return cast(Stream, EscapingStream(stream)) if stream is not None and stream.isatty() else stream
