"""Earlier versions of shardraft, extracted from this clone's Git history."""

from __future__ import annotations

import io
import subprocess
import tarfile
from pathlib import Path

RELEASES = {
    "before-0.1.0": ("ca600a7c9af13212e0a6a706f9e4006ce8cdc2b2", 0),
    "0.1.0": ("7388d5c131e9f5e5252c19ef96062543df442cff", 1),
    "0.2.0": ("7a4c35419aed54d902cb8b12d9147767ab079631", 2),
    "before-0.3.0": ("4c69c0484887c71b7452e868954761f554e746f1", 3),
    "0.3.0": ("8e4f59a98a6c883bbc03cc5bcf59c4dcb0f95890", 4),
    "0.4.0": ("148ecc370376df52f71972bdfc65cb088a867806", 5),
    "0.5.0": ("5217a091936e767f9242dcc21952c57bbff3b84d", 5),
    "0.6.0": ("374e0b9f48b87d61c14b64af6ecfbc98f97ffb0e", 5),
    "0.7.0": ("6ad524526301ad6c9e4f032d2d869e40d174b393", 5),
    "0.8.0": ("a020388778f5944d4f5a63e6a5ef61026bd37f4d", 5),
    "0.9.0": ("877653e48faa595d48737d10eb8b9cb67d88f02f", 6),
    "0.10.0": ("d32bc8fefbaf8069a385ffd1542bf436ec81ff31", 6),
    "0.11.0": ("8471cb5f42e2648bab937fdb3841876baeb49c55", 7),
}
"""The commit and the feature level of each earlier version, oldest first. Each release adds its own."""
COMMITS = {version: commit for version, (commit, _) in RELEASES.items()}
LEVELS = dict(RELEASES.values())
"""The feature level of each commit."""
OLDEST, *_, LAST = LEVELS

_ROOT = Path(__file__).parents[2]


def unpack(directory: Path, commit: str = OLDEST) -> str:
    """Extract the source tree of ``commit`` into ``directory``.

    Returns "" on success, or the reason for the failure.
    """
    try:
        command = ["git", "-C", str(_ROOT), "archive", commit, "shardraft", "router", "schema"]
        archive = subprocess.run(command, capture_output=True, check=False)
    except FileNotFoundError:
        return "there is no git to take the released program from history with"
    if archive.returncode:
        return f"needs the Git history, for the earlier version {commit[:7]}"
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as tree:
        tree.extractall(directory, filter="data")
    return ""
