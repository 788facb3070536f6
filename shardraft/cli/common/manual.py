"""Reads the pages of the manual that commands name, such as ``docs/operate/backup.md#restoring-a-cluster``."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from shardraft.errors import InvalidArgument

_PACKAGE: Final = Path(__file__).parents[2]
_FOLDERS: Final = (_PACKAGE / "docs", _PACKAGE.parent / "docs")
"""A wheel has the pages inside the package, and a source tree has them beside it."""
_LINK: Final = re.compile(r"docs/((?:[\w-]+/)*[\w-]+\.md)(?:#(.*))?")
_FENCE_OR_HEADING: Final = re.compile(r"^```.*?^```|^(#+) ([^\n]+)", re.DOTALL | re.MULTILINE)


def text_of(link: str) -> str:
    """Return the Markdown of a page, or of the section that the link's anchor names."""
    found = _LINK.fullmatch(link)
    paths = [folder / found[1] for folder in _FOLDERS if (folder / found[1]).is_file()] if found else []
    if found is None or not paths:
        raise InvalidArgument(f"the manual has no page {link}; shardraft help docs/index.md lists the pages")
    text, whole_page = paths[0].read_text(encoding="utf-8"), f"shardraft help docs/{found[1]}"
    if not found[2]:
        return text
    if section := _section(text, found[2]):
        return f"{section.rstrip()}\n\nFor the whole page, with any prerequisites, run: {whole_page}\n"
    raise InvalidArgument(f"that page has no section {found[2]}; to read all of it, run {whole_page}")


def _section(text: str, anchor: str) -> str:
    """Return the section with its subsections, or an empty string if no heading has that anchor."""
    headings = [each for each in _FENCE_OR_HEADING.finditer(text) if each[1]]
    for index, heading in enumerate(headings):
        if re.sub(r"[^\w -]", "", heading[2].lower()).replace(" ", "-") == anchor:
            ends = (each.start() for each in headings[index + 1 :] if len(each[1]) <= len(heading[1]))
            return text[heading.start() : next(ends, len(text))]
    return ""
