"""The files that a service reads only when it starts: its unit and its options. A failed start puts the former back."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from shardraft import __version__
from shardraft.deploy import installed_files as installed
from shardraft.deploy.files import write_file
from shardraft.deploy.machine_directories import Place
from shardraft.deploy.program import installation_stamp
from shardraft.deploy.system import System
from shardraft.deploy.units import file_name, unit_text

RunStep = Callable[[str, Callable[[], object]], None]
"""Reports a step, and performs it unless the run is a dry run."""


class ServiceFiles:
    """Remembers the installed files of ``unit`` that ``options``, by relative path, will replace."""

    def __init__(
        self, system: System, unit: str, program: tuple[str, ...], place: Place, options: Mapping[Path, bytes]
    ) -> None:
        self.unit, self.options = unit, options
        self.unit_text = unit_text(unit, program, place.location)
        self._config_dir, self._unit_path = system.config_dir, system.unit_dir / file_name(unit)
        self.former_options = {name: path.read_bytes() for name in options if (path := self._path(name)).is_file()}
        self._former_unit = self._unit_path.read_bytes() if self._unit_path.is_file() else b""
        self.are_changed = self.former_options != options or self._former_unit != self.unit_text.encode()
        self.can_restore = self.are_changed and bool(self._former_unit and self.former_options) and not place.has_moved
        inputs = [__version__, installation_stamp(), self.unit_text, [(str(name), options[name]) for name in options]]
        self.digest = hashlib.sha256(repr(inputs).encode()).hexdigest()
        """A digest of everything that the service reads only when it starts, including the program."""

    def _path(self, name: Path) -> Path:
        return self._config_dir / name

    def write(self, step: RunStep, group: int) -> None:
        self._write(self.options, self.unit_text.encode(), step, group)

    def restore(self, step: RunStep, group: int) -> None:
        self._write(self.former_options, self._former_unit, step, group)
        for name in sorted(self.options.keys() - self.former_options.keys()):
            step(f"delete {self._path(name)}", self._path(name).unlink)

    def _write(self, options: Mapping[Path, bytes], unit: bytes, step: RunStep, group: int) -> None:
        # An environment file comes last. After an interruption, it must not name a file that is still missing.
        for name in sorted(options, key=lambda name: name.suffix == ".env"):
            if not installed.is_current(path := self._path(name), options[name], group):
                step(installed.writing(path), partial(installed.copy_file, path, options[name], group))
        if not self._unit_path.is_file() or self._unit_path.read_bytes() != unit:
            step(f"write {self._unit_path}", partial(write_file, self._unit_path, unit))
