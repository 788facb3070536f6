"""The systemd units. Their only source is the directory unit_files, to which examples/deploy links."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from importlib.resources import files
from pathlib import Path
from typing import Final

from shardraft.deploy.locations import ARCHIVE_DIR, DATA_ROOT
from shardraft.deploy.manifest import Manifest

EXAMPLE_PROGRAM: Final = "/opt/shardraft/bin/shardraft"
ARCHIVE_UNIT: Final = "shardraft-archive.service"
STOP_SECONDS_MAX: Final = 75
"""The time that a supervisor must allow for a stop, including the gateway's drain. No unit allows more."""
_PROGRAM: Final = re.compile(r'^ExecStart=("[^"]*"|\S+)((?: -m shardraft)?)', re.M)


def main_unit(manifest: Manifest) -> str:
    """Return the name of the unit that runs the machine's host or learner."""
    return f"shardraft-{manifest.role}@{manifest.id}.service"


def file_name(unit: str) -> str:
    """Return the name of the file that defines ``unit``. All instances of a template share one file."""
    return re.sub(r"@\d+", "@", unit)


def unit_text(unit: str, program: Sequence[str], location: Path | None = None) -> str:
    """Return the definition of ``unit``, with ``program`` as the command that runs shardraft.

    ``location`` replaces the default directory of the archive, or the default parent of the data directories.
    """
    text = (files("shardraft.deploy.installing") / "unit_files" / file_name(unit)).read_text()
    default, suffix = (ARCHIVE_DIR, "") if unit == ARCHIVE_UNIT else (DATA_ROOT, "/%i")
    if location not in (None, default):
        path = f"{location}{suffix}"
        text = text.replace(f" {default}{suffix}", f" {path}").replace(
            "[Unit]\n", f"[Unit]\nRequiresMountsFor={path}\n"
        )
        # StateDirectory works only in /var/lib. With the dash, the service itself explains a missing directory.
        text = re.sub(r"StateDirectory=.*\nStateDirectoryMode=.*", f"ReadWritePaths=-{path}", text)
    return text.replace(f"ExecStart={EXAMPLE_PROGRAM}", f"ExecStart={' '.join(map(_quoted, program))}")


def _quoted(word: str) -> str:
    # systemd expands specifiers in the program's path, but no variables. It rejects quotes and backslashes there.
    word = word.replace("%", "%%")
    return word if re.fullmatch(r"[\w/.%+-]+", word, re.ASCII) else f'"{word}"'


def program_of(text: str) -> tuple[str, ...]:
    """Return the command with which a unit's text runs shardraft, or () if it has none."""
    match = _PROGRAM.search(text)
    return (match[1].strip('"').replace("%%", "%"), *match[2].split()) if match else ()


def with_program(text: str, program: Sequence[str]) -> str:
    """Return a unit's text with ``program`` as the command that runs shardraft."""
    return _PROGRAM.sub(lambda _: f"ExecStart={' '.join(map(_quoted, program))}", text)


def installed_location(unit_dir: Path, unit: str) -> Path | None:
    """Return the ``location`` with which ``unit`` was installed, or None if that is the default."""
    path = unit_dir / file_name(unit)
    match = path.is_file() and re.search(r"^ReadWritePaths=-(\S+?)(?:/%i)?$", path.read_text(errors="replace"), re.M)
    return Path(match[1]) if match else None


def read_overrides(unit_dir: Path, unit: str) -> list[str]:
    """Return the texts that the operator has added to ``unit`` with ``systemctl edit``, in systemd's order."""
    names = ("shardraft-.service", file_name(unit), unit)
    paths = {path.name: path for name in names for path in (unit_dir / f"{name}.d").glob("*.conf") if path.is_file()}
    return [paths[name].read_text(errors="replace") for name in sorted(paths)]


def settings_of(texts: Iterable[str], instance: int) -> list[tuple[str, str]]:
    """Return the name and the value of each setting in a unit's files. ``instance`` replaces the specifier %i."""
    joined = "\n".join(texts).replace("\r\n", "\n").replace("\\\n", " ")
    found = re.findall(r"^[ \t]*(\w+)[ \t]*=(.*)$", joined, re.M)
    return [(name, value.strip().replace("%i", str(instance))) for name, value in found]
