"""Runs mypyc and the C compiler over a tree that is laid out like a wheel."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir
from pathlib import Path
from typing import Any, Final

from mypy.version import __version__ as mypy_version
from mypyc.build import mypycify

from compiling.corrections import correct
from compiling.lines import original_numbers, restore_numbers
from compiling.modules import HOT_MODULES
from compiling.progress import report
from compiling.toolchain import compiler_command, link_flags
from compiling.weak_references import add_weak_references

OPTIMIZATION: Final = "g"
"""The C compiler's optimization level for most modules."""
HOT_OPTIMIZATION: Final = "1"
"""The level for ``HOT_MODULES``. It takes a third longer to compile, and its code needs an eighth less CPU time.

Level 2 takes two thirds longer again, and is not measurably faster.
"""

FILES_PER_REPORT: Final = 10

_MODULES_HEADER: Final = """\
#define inline inline __attribute__((always_inline))
#include <Python.h>
#include <CPy.h>
#pragma GCC visibility push(hidden)
#include "__native_shardraft.h"
#include "__native_internal_shardraft.h"
#pragma GCC visibility pop
"""
"""The headers of all modules.

Without the macro, ``-Og`` would call a function for each addition of integers. Without the pragma, each use of a class
or constant would first load its address from a table.
"""

GROUP: Final = "shardraft"
"""The name of the one library that holds all modules, so that calls between them are C calls."""

MYPY_CONFIG: Final = """
[mypy]
ignore_missing_imports = True
# mypy cannot follow attrs.evolve in the rewritten classes. The original source passes mypy --strict.
disable_error_code = misc, arg-type, no-any-return, attr-defined

# pip's build environment lacks these. Skipping them everywhere means that users get the code that was tested.
[mypy-anyio.*,capnp.*,click.*,cryptography.*,httptools.*,lmdb.*,outcome.*,pytest.*,rich.*,trio.*,websockets.*]
follow_imports = skip
follow_imports_for_stubs = True

# Only imported for type checkers, and they would pull in modules that are not compiled.
[mypy-shardraft.embedding.*,shardraft.testing.*]
follow_imports = skip
"""


def compile_in_place(tree: Path, modules: list[str], in_c: Sequence[str], scratch: Path, strict: bool = False) -> None:
    """Put a compiled module beside each of ``modules`` and ``in_c``, which are relative to ``tree``.

    ``scratch`` caches object files for the next run. With ``strict``, a warning about our own C files is an error.
    On failure this prints the errors and raises ``SystemExit``.
    """
    cc = compiler_command()
    settings = sys.version, mypy_version, cc, OPTIMIZATION, HOT_OPTIMIZATION, HOT_MODULES, _MODULES_HEADER
    scratch /= hashlib.sha256(repr(settings).encode()).hexdigest()[:12]
    report(f"generating C for {len(modules)} modules")
    library, *shims = _generate_c(tree, modules, scratch)
    line_numbers = {module: original_numbers((tree / module).read_text()) for module in modules}
    _edit_c(scratch / "generated", scratch / "c", line_numbers)
    sources = [scratch / "c" / Path(source).name for source in library.sources]
    # A newer compiler's warnings about generated code must not fail an install.
    generated = [*cc, *library.extra_compile_args, "-w", *(f"-I{path}" for path in library.include_dirs)]
    headers = list((scratch / "c").glob("*.h"))
    # Parsing the headers once saves doing so for each of some 300 files.
    for_modules = _precompile(generated, scratch / "modules.h", _MODULES_HEADER)
    for_hot_modules = _precompile([*generated, f"-O{HOT_OPTIMIZATION}"], scratch / "hot_modules.h", _MODULES_HEADER)
    hot = {f"__native_{module.removesuffix('.py').replace('/', '___')}.c" for module in HOT_MODULES}
    for_shims = _precompile(generated, scratch / "shims.h", "#include <Python.h>\n")

    def output(name: str) -> list[str]:
        return [*link_flags(), "-o", f"{tree.joinpath(*name.split('.'))}{sysconfig.get_config_var('EXT_SUFFIX')}"]

    jobs = []
    for source in sorted(sources, key=lambda path: -path.stat().st_size):
        if not _is_newer(Path(f"{source}.o"), [source, *headers]):
            command = for_hot_modules if source.name in hot else for_modules
            if not source.name.startswith("__native"):  # mypyc's run-time library is small, and all modules call it.
                command = [*generated, "-O2"]
            jobs.append([*command, "-c", str(source), "-o", f"{source}.o"])
    for name in in_c:
        warnings = ["-Wall", "-Wsign-compare", "-Werror"] if strict else []
        jobs.append([*cc, "-O3", *warnings, str(tree / name), *output(name.removesuffix(".c"))])
    jobs += [[*for_shims, *map(str, shim.sources), *output(shim.name)] for shim in shims]
    _run_all(jobs)
    report("linking")
    _run([*cc, *(f"{source}.o" for source in sources), *output(library.name)])


def _generate_c(tree: Path, modules: list[str], scratch: Path) -> list[Any]:
    """Run mypyc, and return its extensions: the library with all code, then one shim per module that loads it."""
    scratch.mkdir(parents=True, exist_ok=True)
    shutil.rmtree(scratch / "generated", ignore_errors=True)
    config = scratch / "mypy.ini"
    config.write_text(MYPY_CONFIG)
    with chdir(tree):
        return mypycify(
            [f"--config-file={config}", f"--cache-dir={os.devnull}", *modules],
            opt_level=OPTIMIZATION,
            debug_level="0",
            multi_file=True,
            group_name=GROUP,
            target_dir=str(scratch / "generated"),
        )


def _edit_c(generated: Path, edited: Path, line_numbers: Mapping[str, Sequence[int]]) -> None:
    """Write the edited C files of the library. An unchanged file keeps its time, so its object file stays valid."""
    edited.mkdir(exist_ok=True)
    for path in edited.glob("*.[ch]"):
        if not (generated / path.name).exists():
            path.unlink()
    for path in generated.glob("*.[ch]"):
        source = correct(path.name, add_weak_references(restore_numbers(path.read_text("utf-8"), line_numbers)))
        target = edited / path.name
        if not target.exists() or target.read_text("utf-8") != source:
            target.write_text(source, "utf-8")


def _precompile(command: list[str], header: Path, text: str) -> list[str]:
    """Make a precompiled header, and return ``command`` with the flags that use it."""
    header.write_text(text)
    _run([*command, "-c", "-x", "c-header", str(header), "-o", f"{header}.gch"])
    return [*command, "-include", str(header)]


def _is_newer(target: Path, sources: list[Path]) -> bool:
    return target.exists() and target.stat().st_mtime > max(path.stat().st_mtime for path in sources)


def _run_all(jobs: list[list[str]]) -> None:
    with ThreadPoolExecutor(len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else 1) as pool:
        for done, _ in enumerate(pool.map(_run, jobs), 1):
            if done % FILES_PER_REPORT == 0 or done == len(jobs):
                report(f"compiled {done} of {len(jobs)} C files")


def _run(command: list[str]) -> None:
    if code := subprocess.call(command):
        raise SystemExit(f"error: {command[0]} exited with code {code} while building {Path(command[-1]).name}")
