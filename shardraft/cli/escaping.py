"""Escapes control characters on their way to a terminal, which would execute them. Pipes and files are untouched.

The standard streams are wrapped once, so that no command can forget to escape its output. Only ``terminal.SafeConsole``
bypasses the wrapper.
"""

from __future__ import annotations

import re
from typing import IO, Any, Final, TypeVar, cast

Stream = TypeVar("Stream", bound=IO[Any])

# Matches the characters to escape: the C0 controls other than tabs and line endings, DEL, the C1 controls, and the
# Unicode controls that change the direction of text.
_CONTROL: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]|\r(?!\n)")


def escape_controls(text: str) -> str:
    """Replace the control characters in ``text`` with backslash escapes.

    JSON stays valid: it never contains raw C0 characters, and all other controls are escaped in JSON's own syntax.
    """
    return _CONTROL.sub(lambda found: repr(found[0])[1:-1] if found[0] < " " else f"\\u{ord(found[0]):04x}", text)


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
