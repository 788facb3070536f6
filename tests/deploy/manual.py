"""Reads the procedures of the manual, so that tests run their commands as printed.

Commands for real machines are indented blocks. A test unpacks all blocks of a section, and names those that it runs::

    spare, restart, finish = blocks("operate/maintenance.md", "Rolling restarts")

``tests/deploy/test_procedures.py`` finds these assignments, and fails for a block that no test runs.
"""

import re
import textwrap

from tests.rules import ROOT

_FENCED = re.compile(r"^```.*?^```", re.DOTALL | re.MULTILINE)
_INDENTED = re.compile(r"(?<=\n\n)(?:    .*\n)+")


def text_of(page, heading=None):
    """Return a page, or its text from ``heading`` to the next heading."""
    text = (ROOT / "docs" / page).read_text()
    return text if heading is None else re.split(r"(?m)^##+ ", text.split(f"# {heading}\n")[1])[0]


def sections(page):
    """Return the indented blocks of a page by their nearest heading."""
    _, *parts = re.split(r"^#+ (.+)$", _FENCED.sub("", text_of(page)), flags=re.MULTILINE)
    texts = dict(zip(parts[::2], parts[1::2], strict=True))
    assert 2 * len(texts) == len(parts), f"{page} repeats a heading"
    return {heading: [textwrap.dedent(block) for block in _INDENTED.findall(text)] for heading, text in texts.items()}


def blocks(page, heading):
    return sections(page)[heading]


def fenced_lines(page, start, heading=None):
    """Return the lines of a page's fenced blocks that begin with ``start``. A continued command is one line."""
    fenced = "\n".join(_FENCED.findall(text_of(page, heading)))
    return [line for line in re.sub(r"\\\n *", "", fenced).splitlines() if line.startswith(start)]
