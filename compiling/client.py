"""``python -m compiling.client DIR`` builds the wheel ``shardraft-client``, with only the modules a router imports."""

from __future__ import annotations

import ast
import shutil
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from hatchling.builders.wheel import WheelBuilder

from compiling.metadata import BUILD_INFO, build_info, source_version
from compiling.modules import PACKAGES, SCHEMA

NEEDED: Final = ("anyio", "attrs", "cryptography", "pycapnp", "websockets")
"""The project's dependencies that the client needs. The router imports trio only in an application that runs trio."""
FOR_TRIO: Final = ("anyio", "outcome", "trio")
"""The dependencies of the extra ``shardraft-client[trio]``."""
_SHARED: Final = ("requires-python", "license", "license-files", "keywords")
_PYINSTALLER_GROUP: Final = "pyinstaller40"


def make_wheel(root: Path, into: Path) -> Path:
    """Build the wheel from the source tree at ``root``."""
    full_project = tomllib.loads((root / "pyproject.toml").read_text())["project"]
    project: dict[str, Any] = {name: full_project[name] for name in _SHARED} | {
        "name": "shardraft-client",
        "version": source_version(root),
        "description": "The client of shardraft, a Raft-replicated, sharded key-value store. shardraft includes it.",
        "dependencies": [
            line.replace("[trio]", "") for line in full_project["dependencies"] if line.startswith(NEEDED)
        ],
        "entry-points": {_PYINSTALLER_GROUP: full_project["entry-points"][_PYINSTALLER_GROUP]},
        "optional-dependencies": {
            **full_project["optional-dependencies"],
            "trio": [line for line in full_project["dependencies"] if line.startswith(FOR_TRIO)],
        },
    }
    config = {"project": project, "tool": {"hatch": {"build": {"packages": list(PACKAGES)}}}}
    with tempfile.TemporaryDirectory() as scratch:
        files = _imported_files(root)
        for package, source in PACKAGES.items():
            for path in [root / source / "py.typed", *files]:
                if path.is_relative_to(root / source):
                    target = Path(scratch, package, path.relative_to(root / source))
                    target.parent.mkdir(parents=True, exist_ok=True)
                    shutil.copy(path, target)
        shutil.copytree(root / SCHEMA, Path(scratch, "shardraft", "schema"))
        Path(scratch, BUILD_INFO).write_text(build_info(project["version"], "the client wheel is not compiled"))
        shutil.copy(root / "LICENSE", scratch)
        (wheel,) = WheelBuilder(scratch, config=config).build(directory=str(into.absolute()), versions=["standard"])
    return Path(wheel)


def _imported_files(root: Path) -> set[Path]:
    # Its imports are not followed, because it imports ``testing`` for type checkers.
    found = {root / "shardraft" / "__init__.py"}
    waiting = [*(root / PACKAGES["shardraft_router"]).rglob("*.py"), *(root / "shardraft" / "freezing").glob("*.py")]
    while waiting:
        path = waiting.pop()
        if path.exists() and path not in found:
            found.add(path)
            for package, *parts in (name.split(".") for name in _imports_of(path)):
                for count in range(1, len(parts) + 1 if package in PACKAGES else 0):
                    source = root.joinpath(PACKAGES[package], *parts[:count])
                    waiting += [source / "__init__.py", source.with_suffix(".py"), source.with_suffix(".pyi")]
    return found


def _imports_of(path: Path) -> Iterator[str]:
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


if __name__ == "__main__":
    print(make_wheel(Path(__file__).resolve().parent.parent, Path(sys.argv[1])))
