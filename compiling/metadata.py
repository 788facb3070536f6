"""The requested kind of wheel, and the version that identifies its sources. Needs only the standard library."""

from __future__ import annotations

import hashlib
import os
import re
from pathlib import Path
from typing import Final

from compiling.toolchain import why_unusable

BUILD_INFO: Final = "shardraft/_build_info.py"
_SOURCE_DIRECTORIES: Final = ("shardraft", "router", "schema", "compiling")
_SOURCE_FILES: Final = ("pyproject.toml", "hatch_build.py")


def must_compile() -> bool:
    """Returns whether to fail rather than fall back to plain Python."""
    return _is_set("SHARDRAFT_REQUIRE_COMPILED")


def why_not_compile() -> str:
    """Return the reason not to attempt compilation, or an empty string if there is none."""
    return "SHARDRAFT_PLAIN was set" if _is_set("SHARDRAFT_PLAIN") else why_unusable()


def _is_set(variable: str) -> bool:
    return os.environ.get(variable, "").lower() not in ("", "0", "false", "no")


def source_digest(root: Path) -> str:
    """A hash of all sources, which is the same for a checkout, a clone and an sdist."""
    paths = [path for name in _SOURCE_DIRECTORIES for path in (root / name).rglob("*") if path.is_file()]
    digest = hashlib.sha256()
    for name in sorted([*_SOURCE_FILES, *(path.relative_to(root).as_posix() for path in paths)]):
        if "/__pycache__/" not in name and "/." not in name:
            digest.update(os.fsencode(name) + hashlib.sha256((root / name).read_bytes()).digest())
    return digest.hexdigest()


def source_version(root: Path) -> str:
    """Return the release number plus a hash of the sources.

    The hash is needed because pip skips a git URL or wheel whose version is already installed.
    """
    (release,) = re.findall(r'(?m)^RELEASE = "(.+)"$', (root / "shardraft" / "__init__.py").read_text("utf-8"))
    return f"{release}+s{source_digest(root)[:8]}"  # Without the letter, leading zeros could be normalized away.


def build_info(version: str, why_plain: str) -> str:
    """The text of the module ``BUILD_INFO``."""
    return f'"""Generated when this wheel was built."""\n\nVERSION = {version!a}\nWHY_PLAIN = {why_plain!a}\n'
