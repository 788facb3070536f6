"""Decodes a file to text. Compression and encoding are detected from the content, not from the file name."""

from __future__ import annotations

import codecs
import gzip
import io
import re
import zlib
from collections.abc import Iterable
from functools import partial
from typing import Any, Final, TextIO

from shardraft.bulk.records import RECORD_CHARACTERS_MAX, UNDECODABLE, ImportWarnings, UnreadableSource

GZIP_ERRORS: Final = (EOFError, zlib.error, gzip.BadGzipFile)
"""The exceptions raised when reading a corrupt or truncated gzip file."""

_MARKS: Final = (
    (codecs.BOM_UTF32_LE, "UTF-32"),
    (codecs.BOM_UTF32_BE, "UTF-32"),
    (codecs.BOM_UTF16_LE, "UTF-16"),
    (codecs.BOM_UTF16_BE, "UTF-16"),
    (codecs.BOM_UTF8, "UTF-8"),
)
_BY_ZEROS: Final = {(1, 3): "UTF-16LE", (0, 2): "UTF-16BE", (1, 2, 3): "UTF-32LE", (0, 1, 2): "UTF-32BE"}
"""Maps the positions of the zero bytes among a file's first four bytes to its encoding, if it has no byte order
mark.
"""
_NO_TEXT: Final = {
    b"PK\x03\x04": "a workbook or a zip archive: save the sheet as CSV, or unpack it",
    b"\xd0\xcf\x11\xe0": "an Excel workbook: save the sheet as CSV",
    b"\xfd7zX": "compressed with xz: unpack it first",
    b"BZh9": "compressed with bzip2: unpack it first",
    b"\x28\xb5\x2f\xfd": "compressed with zstd: unpack it first",
}
_BACKUP: Final = re.compile(rb"shardraft backup.\x00{3}", re.DOTALL)
"""Matches the magic and the format version at the start of a backup file."""
_START_BYTES: Final = 20
"""How many bytes are read to recognize the kind of a file."""

# The letters of Western European languages, as the contents of a regex character class. ``_ODD`` uses them to match
# text that is implausible in Windows-1252. A file with such text is not accepted as Windows-1252.
_LETTER: Final = "A-Za-zÀ-ÖØ-öø-ÿœ"
_ODD: Final = re.compile(
    # Common letters of other code pages (DOS, Mac, Turkish, Czech) become these characters if read as Windows-1252.
    "[\ufffdŠšŽžŸƒ†‡\u02c6\u02dc\u201aðþýÐÞÝ]"
    "|[a-z][À-ÖØ-Þ]"
    f"|[{_LETTER}][^\\x00-\\x7f{_LETTER}\xa0\u2019\u2013\u2014][{_LETTER}]"  # A symbol inside a word.
    f"|[À-ÿ]{{4}}|(?<![{_LETTER}])(?![àèé]\\b)[À-ÖØ-öø-ÿ]+(?![{_LETTER}])"  # Words of another script.
    r"|[A-Za-z][aeiou]\u2013[aeo][lrsz]?\b|[a-z]\u2014n\b"  # Mac ñ and ó read as dashes: España, León.
    r"|[A-Za-z]{2}[bcdfgmnrtv]\u2019([ao]s?\b|[cgnz][aeiou])"  # Mac í reads as an apostrophe: García, Martínez.
    r"|aáe|[Gg]roá(e|\b)|[HhWw]eiá"  # DOS ß reads as á: Straße, groß, weiß.
)
_ONLY_WESTERN: Final = re.compile(r"£ ?\d|[a-z]à\b|[a-z] à [A-Za-z]|ão\b|ções\b|ñ[aeiou]|[^\Waeiouy]è[cglmrsv]+e")
"""Matches Western European spellings that would be nonsense in Windows-1250 (Central European).

A match shows that a file which could be in either encoding is in Windows-1252.
"""
_NON_ASCII_WORD: Final = re.compile(rb"[A-Za-z]{0,20}+[\x80-\xff][A-Za-z\x80-\xff]{0,20}")
_CANDIDATES: Final = ("cp1252", "mac_roman", "cp850", "cp1250", "cp1257", "cp1251")
_GUESSED: Final = "warning: guessed the encoding Windows-1252; pass --encoding if these samples look wrong"

codecs.register_error("shardraft.mark", lambda error: (UNDECODABLE, getattr(error, "end", 0)))


class _Rewound(io.RawIOBase):
    """A stream that returns the already consumed bytes ``start``, then ``rest``. Unlike a seek, this works on pipes."""

    def __init__(self, start: bytes, rest: io.BufferedIOBase) -> None:
        self._start = io.BytesIO(start)
        self._rest = rest

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._start.read(len(buffer)) or self._rest.read1(len(buffer))
        buffer[: len(data)] = data
        return len(data)


def open_text(
    file: io.BufferedIOBase, encoding: str | None, warnings: ImportWarnings | None = None
) -> tuple[TextIO, str]:
    """Return ``file`` as a text stream, and a description of its encoding and compression.

    Bytes that are invalid in the encoding are replaced with ``UNDECODABLE``.
    """
    offset = file.tell() if file.seekable() else None
    data, start, packing = _unpacked(file)
    if _BACKUP.match(start):
        raise UnreadableSource(
            "this is a backup: use shardraft restore, or shardraft export --from FILE to get keys for an import"
        )
    start = start[:4]
    if start in _NO_TEXT:
        raise UnreadableSource(f"this is {_NO_TEXT[start]}")
    marked = next((name for mark, name in _MARKS if start.startswith(mark)), None)
    encoding = marked or encoding or _BY_ZEROS.get(tuple(index for index, byte in enumerate(start) if not byte))
    if encoding is None and offset is not None:
        if _is_western(iter(partial(data.readline, RECORD_CHARACTERS_MAX), b""), warnings or ImportWarnings()):
            encoding = "Windows-1252"
        file.seek(offset)
        data, _, _ = _unpacked(file)
    encoding = encoding or "UTF-8"
    text = io.TextIOWrapper(data, "utf-8-sig" if encoding == "UTF-8" else encoding, "shardraft.mark", newline="")
    return text, f"{encoding}{' with BOM' if marked else ''}{packing}"


def _unpacked(file: io.BufferedIOBase) -> tuple[io.BufferedReader[_Rewound], bytes, str]:
    start, packing = file.read(_START_BYTES), ""
    if start.startswith(b"\x1f\x8b"):
        file = gzip.GzipFile(fileobj=io.BufferedReader(_Rewound(start, file)), mode="rb")
        start, packing = file.read(_START_BYTES), ", gzip"
    return io.BufferedReader(_Rewound(start, file)), start, packing


def _is_western(lines: Iterable[bytes], warnings: ImportWarnings) -> bool:
    """Returns whether the text is plausible as Windows-1252.

    This is only a guess, so sample words are added to ``warnings`` for the user to check.
    """
    is_ambiguous = is_settled = False
    samples: list[bytes] = []
    sampled = bytes(range(128))
    for line in lines:
        if line.isascii():
            continue
        if line.decode("utf-8", "ignore").encode() == line:
            return False
        # Collect one example word for each distinct non-ASCII byte, so that the warning shows a wrongly decoded letter
        # even among many correct ones.
        while new := line.translate(None, sampled):
            at = line.index(new[0])
            words = _NON_ASCII_WORD.findall(line, max(0, at - 20), at + 20)
            samples.append(next(word for word in words if new[0] in word))
            sampled += samples[-1]
        text = line.decode("cp1252", "replace")
        if _ODD.search(text):
            break
        is_ambiguous |= text != line.decode("cp1250", "replace")
        is_settled |= _ONLY_WESTERN.search(text) is not None
    else:
        if is_settled or not is_ambiguous:
            for word in samples:
                warnings.add(_GUESSED, word.decode("cp1252"), len(samples))
            return bool(samples)
    for name in _CANDIDATES:
        sample = b" ".join(samples[-2:]).decode(name, "replace")
        warnings.add("note: the file is not UTF-8; candidates for --encoding", f'{name} "{sample}"')
    return False
