"""The files that a service reads only when it starts: its unit and its options. A failed start puts the former back."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from shardraft import __version__
from shardraft.deploy.files import PRIVATE, write_file
from shardraft.deploy.installing import installed_files as installed
from shardraft.deploy.installing.machine_directories import Place
from shardraft.deploy.installing.program import installation_stamp
from shardraft.deploy.installing.system import System
from shardraft.deploy.installing.units import file_name, program_of, unit_text, with_program

RunStep = Callable[[str, Callable[[], object]], None]
"""Reports a step, and performs it unless the run is a dry run."""


class ServiceFiles:
    """Replaces the installed files of ``unit`` by ``options``, which are given by relative path.

    The former files are saved beside the unit until a start has been seen, so a rollback survives an interruption.
    ``has_started`` says whether the service is up with the installed files, which makes any saved ones obsolete.
    """

    def __init__(
        self,
        system: System,
        unit: str,
        program: tuple[str, ...],
        place: Place,
        options: Mapping[Path, bytes],
        *,
        has_started: bool,
    ) -> None:
        self.unit, self.options = unit, options
        self.unit_text = unit_text(unit, program, place.location)
        self._config_dir, self._unit_path = system.config_dir, system.unit_dir / file_name(unit)
        self._saved_path = system.unit_dir / f"{unit}.former"
        wanted = {self._path(name): data for name, data in options.items()} | {self._unit_path: self.unit_text.encode()}
        present = {path: path.read_bytes() if path.is_file() else None for path in wanted}
        self.are_changed = present != wanted
        is_installed = any(present[self._path(name)] is not None for name in options)
        self._former = present | (self._read_saved() if is_installed and not has_started else {})
        """The former content by path, or None for a file that did not exist."""
        self.former_options = {name: data for name in options if (data := self._former[self._path(name)]) is not None}
        self._program, self._wanted, self._has_moved = program, wanted, place.has_moved
        inputs = [__version__, installation_stamp(), self.unit_text, [(str(name), options[name]) for name in options]]
        self.digest = hashlib.sha256(repr(inputs).encode()).hexdigest()
        """A digest of everything that the service reads only when it starts, including the program."""

    @property
    def _former_unit(self) -> bytes:
        return self._former[self._unit_path] or b""

    @property
    def former_program(self) -> tuple[str, ...]:
        """The command that runs shardraft after ``restore``."""
        return program_of(self._former_unit.decode(errors="replace")) or self._program

    @property
    def changes_program(self) -> bool:
        return self.former_program != self._program

    @property
    def can_restore(self) -> bool:
        differs = any(self._former[path] != data for path, data in self._wanted.items())
        return differs and bool(self._former_unit and self.former_options) and not self._has_moved

    def keep_new_program(self) -> None:
        """Exclude the program from ``restore``, also in later installations."""
        if self.changes_program:
            text = with_program(self._former_unit.decode(errors="replace"), self._program)
            self._former[self._unit_path] = text.encode()
            self.save_former()

    def _path(self, name: Path) -> Path:
        return self._config_dir / name

    def _read_saved(self) -> dict[Path, bytes | None]:
        if not self._saved_path.exists():
            return {}
        try:
            saved = json.loads(self._saved_path.read_bytes())
            return {Path(path): None if text is None else bytes.fromhex(text) for path, text in saved.items()}
        except (PermissionError, ValueError, TypeError, AttributeError):
            return {}  # A dry run may lack the right to read it, and a damaged copy must not prevent an installation.

    def save_former(self) -> None:
        if not self.can_restore:
            self.discard_former()
            return
        saved = {str(path): None if data is None else data.hex() for path, data in self._former.items()}
        write_file(self._saved_path, json.dumps(saved).encode(), PRIVATE)

    def discard_former(self) -> None:
        self._saved_path.unlink(missing_ok=True)

    def write(self, step: RunStep, group: int) -> None:
        self._write(self.options, self.unit_text.encode(), step, group)

    def restore(self, step: RunStep, group: int) -> None:
        self._write(self.former_options, self._former_unit, step, group)
        for name in sorted(self.options.keys() - self.former_options.keys()):
            step(f"delete {self._path(name)}", self._path(name).unlink)
        self.discard_former()

    def _write(self, options: Mapping[Path, bytes], unit: bytes, step: RunStep, group: int) -> None:
        # An environment file comes last. After an interruption, it must not name a file that is still missing.
        for name in sorted(options, key=lambda name: name.suffix == ".env"):
            if not installed.is_current(path := self._path(name), options[name], group):
                step(installed.writing(path), partial(installed.copy_file, path, options[name], group))
        if not self._unit_path.is_file() or self._unit_path.read_bytes() != unit:
            step(f"write {self._unit_path}", partial(write_file, self._unit_path, unit))
