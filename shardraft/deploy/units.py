"""The systemd units. Their only source is the directory unit_files, to which examples/deploy links."""

from __future__ import annotations

import re
from collections.abc import Sequence
from importlib.resources import files
from typing import Final

from shardraft.deploy.manifest import Manifest

EXAMPLE_PROGRAM: Final = "/opt/shardraft/bin/shardraft"
ARCHIVE_UNIT: Final = "shardraft-archive.service"


def main_unit(manifest: Manifest) -> str:
    """Return the name of the unit that runs the machine's host or learner."""
    return f"shardraft-{manifest.role}@{manifest.id}.service"


def file_name(unit: str) -> str:
    """Return the name of the file that defines ``unit``. All instances of a template share one file."""
    return re.sub(r"@\d+", "@", unit)


def unit_text(unit: str, program: Sequence[str]) -> str:
    """Return the definition of ``unit``, with ``program`` as the command that runs shardraft."""
    text = (files("shardraft.deploy") / "unit_files" / file_name(unit)).read_text()
    return text.replace(f"ExecStart={EXAMPLE_PROGRAM}", f"ExecStart={' '.join(map(_quoted, program))}")


def _quoted(word: str) -> str:
    # systemd expands specifiers in the program's path, but no variables. It rejects quotes and backslashes there.
    word = word.replace("%", "%%")
    return word if re.fullmatch(r"[\w/.%+-]+", word, re.ASCII) else f'"{word}"'
