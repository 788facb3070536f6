"""Creates directories for private keys, which Git must not stage if they are inside a checkout."""

from __future__ import annotations

from pathlib import Path
from typing import Final

GITIGNORE: Final = ".gitignore"
_IGNORE_ALL: Final = "# This directory has private keys. Keep it out of Git, and include it in your backups.\n*\n"


def create_key_directory(folder: Path, mode: int = 0o777) -> None:
    """Create ``folder`` and its parents, with a ``.gitignore`` that covers all of it. Raises ``OSError``.

    An existing directory is left unchanged, because it may have files that its owner wants in Git.
    """
    if not folder.is_dir():
        folder.mkdir(mode, parents=True, exist_ok=True)
        (folder / GITIGNORE).write_text(_IGNORE_ALL, encoding="utf-8")
