"""Adds the manual and the compiled modules to a wheel, or records why it is plain Python.

See docs/internals/compiled.md.

Compiling takes about four minutes on two cores. ``SHARDRAFT_PLAIN=1`` skips it. With ``SHARDRAFT_REQUIRE_COMPILED=1``,
which ``make wheel`` sets, the build fails instead of falling back to plain Python. ``SHARDRAFT_BUILD_CACHE=DIR`` keeps
the build in that directory, so that the same sources are compiled only once. ``CC``, ``CFLAGS`` and ``LDFLAGS`` choose
the compiler and additional flags.

At the top of a checkout, ``python -m shardraft``, the REPL and scripts import the plain sources there, whereas
``python -P`` and the ``shardraft`` command use the installed build. Child processes, such as the hosts of
``shardraft dev``, run the same code as their parent.
"""

from __future__ import annotations

import os
import sys
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

sys.path.insert(0, str(Path(__file__).parent))  # Hatchling loads this file by its path.

from compiling.metadata import BUILD_INFO, build_info, must_compile, source_version, why_not_compile
from compiling.modules import generated_files
from compiling.progress import heartbeat
from compiling.toolchain import error_of


def wheel_version() -> str:
    """Return the wheel's version.

    A wheel from ``make wheel`` gets a suffix, so that pip installs it over a plain build of the same sources.
    """
    return source_version(Path(__file__).parent) + (".compiled" if must_compile() else "")


class CompilingHook(BuildHookInterface):  # type: ignore[type-arg]  # Hatchling's own examples leave the argument out.
    """Compiles before a wheel is packed. An editable install stays plain Python, so that it follows the source."""

    PLUGIN_NAME = "custom"

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._temporary = tempfile.TemporaryDirectory(prefix="shardraft-build-")  # The sources may be read-only.
        if version == "editable":
            return
        why_plain = why_not_compile() or self._compile(build_data)
        if why_plain and must_compile():
            raise SystemExit(f"error: cannot build the compiled shardraft wheel: {why_plain}")
        if why_plain:
            print(f"warning: building shardraft as plain Python, which is slower: {why_plain}", file=sys.stderr)
        info = Path(self._temporary.name, "build_info.py")
        info.write_text(build_info(self.metadata.version, why_plain and f"at installation, {why_plain}"))
        build_data["force_include"][str(info)] = BUILD_INFO
        # Messages name pages of the manual, which ``shardraft help`` prints. The site's build generates "sections".
        for page in Path(self.root).glob("docs/**/*.md"):
            if page.parent.name != "sections":
                build_data["force_include"][str(page)] = f"shardraft/{page.relative_to(self.root).as_posix()}"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._temporary.cleanup()

    def _compile(self, build_data: dict[str, Any]) -> str:
        """Compile the modules and add them to the wheel. Returns the error, or an empty string on success.

        Compilation runs in a child process, so that the build can fall back to plain Python even if memory runs out.
        """
        cache = Path(os.environ.get("SHARDRAFT_BUILD_CACHE") or self._temporary.name).absolute()
        tree = cache / "compiled"
        program = "import sys; sys.path.insert(0, sys.argv.pop(1)); from compiling.__main__ import main; main()"
        arguments = [self.root, str(tree), "--scratch", str(cache / "compiling"), "--for-wheel"]
        with heartbeat():
            error = error_of([sys.executable, "-P", "-c", program, *arguments])
        if error:
            return f"compilation failed (pip install --verbose shows the output): {error}"
        for path in generated_files(tree):
            build_data["force_include"][str(tree / path)] = str(path)
        build_data["pure_python"] = False
        build_data["infer_tag"] = True
        return ""
