"""Builds the site's navigation from the manual's tables of pages, so that no page needs Sphinx syntax.

In the repository, ``index.md`` ends with the contents. The site has a sidebar instead, which can collapse only below a
page. So each section of the contents becomes a page of its own when the site is built.
"""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from typing import Final

CONTENTS_MARKER: Final = "<!-- On the site, the sections below become the sidebar (docs/tools/navigation.py). -->\n"
_SECTIONS_FOLDER: Final = "sections"
_NESTING_PAGES: Final = ("internals/protocol", "reference/python-api")
_LISTED_PAGE: Final = re.compile(r"^\| \[[^]]+\]\(([\w./-]+)\.md\) \|", re.MULTILINE)


def section_pages(index: str) -> dict[str, str]:
    """Return the text of a page for each section of the contents, by the page's path without its suffix."""
    _, contents = index.split(CONTENTS_MARKER)
    return {
        f"{_SECTIONS_FOLDER}/{section.splitlines()[0].lower()}": "# " + section.replace("](", "](../")
        for section in contents.split("\n## ")[1:]
    }


def write_section_pages(docs: Path) -> None:
    """Write the pages of the sections, because Sphinx reads only files. Git ignores them."""
    shutil.rmtree(docs / _SECTIONS_FOLDER, ignore_errors=True)
    (docs / _SECTIONS_FOLDER).mkdir()
    for name, text in section_pages((docs / "index.md").read_text(encoding="utf-8")).items():
        (docs / f"{name}.md").write_text(text, encoding="utf-8")


def children(name: str, text: str) -> list[str]:
    """Return the pages that the sidebar shows below the page ``name``, relative to that page."""
    if name == "index":
        return list(section_pages(text))
    if name in _NESTING_PAGES or name.startswith(f"{_SECTIONS_FOLDER}/"):
        return _LISTED_PAGE.findall(text)
    return []


def site_source(name: str, text: str) -> str:
    """Return a page as Sphinx should read it: without the contents, and with a hidden toctree of its children."""
    if name.startswith("protocol/"):  # These pages have the same titles as those of the guide, which readers look for.
        return f"---\nnosearch: true\n---\n\n{text}"
    if not (pages := children(name, text)):
        return text
    return "\n".join([text.partition(CONTENTS_MARKER)[0], "```{toctree}", ":hidden:", "", *pages, "```\n"])
