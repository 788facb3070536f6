"""Splits a stream into JSON values and parses each within limits on its size and depth."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from itertools import accumulate
from typing import Any, Final, TextIO

from shardraft.bulk import records
from shardraft.bulk.records import ENCODING_ADVICE, UNDECODABLE, BadRecord, ImportWarnings, UnreadableSource

PIECE_CHARACTERS: Final = 64 << 10
JSON_DEPTH_MAX: Final = 256
_LOOKAHEAD_CHARACTERS: Final = 1024
_STRING: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"?')
_TOKEN: Final = re.compile(r'"(?:[^"\\\n]++|\\.)*+"|["\[\]{},]|//(?<![^\s,\[{]//)[^\r\n]*|/\*(?:[^*]++|\*(?!/))*+')
"""Matches a string, a quote that is not closed, punctuation, or a comment, whose quotes and brackets do not count."""
_COMMENT: Final = re.compile(r"#|//")
_REST_OF_LINE: Final = re.compile(r"[^\r\n]*")
_NOT_SPACE: Final = re.compile(r"[^\s\ufeff\x1a]")


class _Number(str):
    """A JSON number kept as its source text, so that 1.10 and 20-digit integers are stored unchanged."""

    __slots__ = ()


# Objects are decoded as tuples of pairs, so that duplicate member names can be detected.
_DECODER: Final = json.JSONDecoder(
    object_pairs_hook=tuple, parse_int=_Number, parse_float=_Number, parse_constant=_Number
)


class JsonScanner:
    """Splits a stream into JSON values by matching brackets, so that a syntax error affects only one value."""

    def __init__(self, start: str, rest: TextIO, warnings: ImportWarnings) -> None:
        self._warnings = warnings
        self._text = start
        self._rest = rest
        self._at = 0
        self._line = 1

    def _read_more(self) -> bool:
        kept = self._text[self._at :]
        if len(kept) > records.RECORD_CHARACTERS_MAX:
            raise records.too_long(self._line)
        if len(kept) > records.RECORD_PARTS_MAX and (problem := _exceeded_limit(kept)):
            raise UnreadableSource(f"line {self._line}: {problem}")
        more = self._rest.read(max(PIECE_CHARACTERS, len(kept)))
        self._text, self._at = kept + more, 0
        return bool(more)

    def advance(self, count: int) -> None:
        self._line += self._text.count("\n", self._at, self._at + count)
        self._at += count

    def peek(self) -> str:
        """Skip whitespace and comments, and return the next character without consuming it, or "" at the end."""
        while (char := self._skip_whitespace()) in ("#", "/") and self.take(_COMMENT):
            self._warnings.add("left out: comments", f"line {self._line}")
            while self.take(_REST_OF_LINE):  # One match is limited to _LOOKAHEAD_CHARACTERS.
                pass
        return char

    def _skip_whitespace(self) -> str:
        while (found := _NOT_SPACE.search(self._text, self._at)) is None:
            if not self._read_more():
                return ""
        self.advance(found.start() - self._at)
        return found[0]

    def take(self, pattern: re.Pattern[str]) -> str:
        """Consume and return a short match at the current position, or return ""."""
        if len(self._text) - self._at < _LOOKAHEAD_CHARACTERS:
            self._read_more()
        found = pattern.match(self._text, self._at, self._at + _LOOKAHEAD_CHARACTERS)
        text = found[0] if found else ""
        self.advance(len(text))
        return text

    def elements(self) -> Iterator[tuple[int, Any]]:
        self.advance(1)
        while (char := self.peek()) != "]":
            if not char:
                raise UnreadableSource(f"line {self._line}: the file ends inside its array; was it cut short?")
            if char == ",":
                self.advance(1)
            else:
                yield self.take_value()
        self.advance(1)

    def take_value(self) -> tuple[int, Any]:
        while (end := self._end_of_value()) is None:
            if not self._read_more():
                problem = _exceeded_limit(self._text) or "what begins here is not JSON, or is cut short"
                raise UnreadableSource(f"line {self._line}: {problem}")
        line, text = self._line, self._text[self._at : end]
        self.advance(len(text))
        return line, parse_json(text, line)

    def _end_of_value(self) -> int | None:
        depth = 0
        for token in _TOKEN.finditer(self._text, self._at):
            char = token[0]
            if char == '"':
                if self._text.find("\n", token.end()) < 0:
                    return None
                self.advance(token.start() - self._at)
                raise UnreadableSource(f"line {self._line}: a quote is not closed")
            if char in "[{":
                depth += 1
            elif char in "]}," and depth == 0:
                return max(token.start(), self._at + 1)
            elif char in "]}" and (depth := depth - 1) == 0:
                return token.end()
        return None


def parse_json(text: str, line: int) -> Any:
    """Parse one JSON value, with objects as tuples of pairs. Returns a ``BadRecord`` if it is invalid or too large."""
    if problem := _exceeded_limit(text):
        return BadRecord(line, problem)
    try:
        return _DECODER.decode(text)
    except json.JSONDecodeError as error:
        return BadRecord(line + error.lineno - 1, _why_not_json(error))


def _why_not_json(error: json.JSONDecodeError) -> str:
    if error.doc.startswith(("//", "/*", "#"), error.pos):
        return "not JSON, which allows no comments: remove them"
    if UNDECODABLE in error.doc:  # In some encodings, the second byte of a character looks like a backslash.
        return f"it cannot be decoded: {ENCODING_ADVICE}"
    return f"not JSON ({error.msg.removesuffix(' at').lower()})"


def _exceeded_limit(text: str) -> str | None:
    """Return an error message if ``text`` has too many elements or nests too deeply, otherwise None.

    This is checked before parsing, because parsed JSON can take 50 times the memory of its text.
    """
    if len(text) <= records.RECORD_PARTS_MAX and text.count("[") + text.count("{") <= JSON_DEPTH_MAX:
        return None
    structure = _STRING.sub("", text)
    if max(structure.count(","), structure.count("[") + structure.count("{")) > records.RECORD_PARTS_MAX:
        return f"the JSON value exceeds the limit of {records.RECORD_PARTS_MAX} elements: split it into JSON lines"
    depths = accumulate(1 if found[0] in "[{" else -1 for found in re.finditer(r"[][{}]", structure))
    if any(depth > JSON_DEPTH_MAX for depth in depths):
        return f"the JSON value exceeds the limit of {JSON_DEPTH_MAX} nesting levels"
    return None


def json_text(value: object) -> str:
    if isinstance(value, tuple):
        return "{" + ",".join(f"{json_text(name)}:{json_text(each)}" for name, each in value) + "}"
    if isinstance(value, list):
        return "[" + ",".join(map(json_text, value)) + "]"
    return value if isinstance(value, _Number) else json.dumps(value, ensure_ascii=False)
