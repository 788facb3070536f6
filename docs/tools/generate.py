"""Generates the references of the manual from the code: ``python -m docs.tools.generate``.

The references are committed, so that they can be read in the repository. The beginning of each page is written by hand,
and everything after ``MARKER`` is replaced.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import attrs

from docs.tools.api import api_index, api_page, attribute_docstrings, markdown
from docs.tools.api_pages import API_FOLDER, API_PAGES
from docs.tools.command_reference import command_reference
from docs.tools.finding_reference import finding_reference
from docs.tools.log_reference import log_reference
from docs.tools.metric_reference import metric_reference
from docs.tools.setting_topics import COMMON, LIMIT_TOPICS, topic_of
from shardraft.config import HostConfig

COMMAND: Final = "python -m docs.tools.generate"
MARKER: Final = f"<!-- The rest of this page is generated from the code. To update it, run: {COMMAND} -->\n"
_DOCS: Final = Path(__file__).parents[1]
_UNITS: Final = {
    "bytes": ((1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")),
    "ms": ((3_600_000, "h"), (60_000, "min"), (1_000, "s")),
}


def reference(name: str) -> str:
    """Return the text that the page ``name`` of ``REFERENCES`` should have."""
    beginning, _ = (_DOCS / name).read_text(encoding="utf-8").split(MARKER)
    return _page_text(beginning, REFERENCES[name]())


def api_references() -> dict[str, str]:
    """Return the text of each page of the Python API, by its path. These pages have no handwritten part."""
    return {page.path: _page_text(f"# {page.title}\n\n", api_page(page)) for page in API_PAGES}


def _page_text(beginning: str, generated: Iterator[str]) -> str:
    text = "\n".join([beginning + MARKER, *generated])
    return "\n".join(line.rstrip() for line in text.rstrip().splitlines()) + "\n"


def _settings() -> Iterator[str]:
    tables = attrs.asdict(HostConfig(), recurse=False)
    yield "## Common settings\n\n| to | change | in | default |\n|---|---|---|---|"
    for setting, purpose in COMMON.items():
        table, name = setting.split(".")
        yield f"| {purpose} | `{name}` | `[{table}]` | {_amount(name, getattr(tables[table], name))} |"
    yield ""
    for table, defaults in tables.items():
        yield f"## `[{table}]`\n\n{markdown(inspect.getdoc(defaults))}\n"
        names = list(attrs.asdict(defaults))
        if table == "limits":
            for topic in LIMIT_TOPICS:
                yield f"### {topic}\n"
                yield from _setting_rows(table, defaults, [name for name in names if topic_of(name) == topic])
        else:
            yield from _setting_rows(table, defaults, names)


def _setting_rows(table: str, defaults: object, names: list[str]) -> Iterator[str]:
    descriptions = attribute_docstrings(type(defaults))
    yield "| setting | default | meaning |\n|---|---|---|"
    for name in names:
        if name not in descriptions:
            raise ValueError(f"the setting {table}.{name} has no description: add a docstring below it")
        yield f"| `{name}` | {_amount(name, getattr(defaults, name))} | {descriptions[name]} |"
    yield ""


def _amount(name: str, value: int) -> str:
    """The value as TOML, and in a larger unit if it is a whole multiple of one."""
    units = [unit for word in name.split("_") for unit in _UNITS.get(word, ())]
    rounded = [f" ({value // size} {unit})" for size, unit in units if value and value % size == 0]
    return f"{value:_}{rounded[0] if rounded else ''}"


REFERENCES: Final[dict[str, Callable[[], Iterator[str]]]] = {
    "reference/commands.md": command_reference,
    "reference/settings.md": _settings,
    "reference/all-metrics.md": metric_reference,
    "troubleshooting/findings.md": finding_reference,
    "reference/log-events.md": log_reference,
    "reference/python-api.md": api_index,
}


def main() -> None:
    pages = {name: reference(name) for name in REFERENCES} | api_references()
    for former in (_DOCS / API_FOLDER).glob("*.md"):
        former.unlink()
    (_DOCS / API_FOLDER).mkdir(exist_ok=True)
    for name, text in pages.items():
        (_DOCS / name).write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
