"""Puts compiled modules into a wheel when ``HATCH_BUILD_HOOKS_ENABLE`` is 1 (``make wheel``).

See docs/architecture.md, "The compiled core".
"""

from __future__ import annotations

import hashlib
import os
import runpy
import sys
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


def wheel_version() -> str:
    """pip takes a wheel of the version that it has for installed already, so a compiled one names its sources."""
    root = Path(__file__).parent
    version: str = runpy.run_path(str(root / "shardraft" / "__init__.py"))["__version__"]
    if os.environ.get("HATCH_BUILD_HOOKS_ENABLE") not in ("1", "true"):
        return version
    digest = hashlib.sha256()
    for folder in ("shardraft", "router", "schema", "compiling"):
        for path in sorted((root / folder).rglob("*")):
            if path.suffix in (".py", ".c", ".capnp"):
                digest.update(path.read_bytes())
    return f"{version}+compiled.s{digest.hexdigest()[:8]}"


class CompilingHook(BuildHookInterface):  # type: ignore[type-arg]  # Hatchling's own examples leave the argument out.
    """Compiles before a wheel is packed; an editable install stays plain Python, so that it follows the source."""

    PLUGIN_NAME = "custom"

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":
            return
        root = Path(self.root)
        sys.path.insert(0, str(root))
        from compiling.tree import bring_up_to_date

        tree = root / "build" / "compiled"
        for path in bring_up_to_date(root, tree, root / "build" / "compiling"):
            build_data["force_include"][str(tree / path)] = str(path)
        build_data["pure_python"] = False
        build_data["infer_tag"] = True
