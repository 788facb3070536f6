"""Runs mypyc and the C compiler over a tree that is laid out like a wheel."""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
import sys
import sysconfig
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir
from pathlib import Path
from typing import Any, Final

from mypy.version import __version__ as mypy_version
from mypyc.build import mypycify

from compiling.toolchain import compiler_command, link_flags
from compiling.weak_references import add_weak_references

OPTIMIZATION: Final = "1"
"""The C compiler's optimization level. Level 2 takes two thirds longer to compile and is not measurably faster."""

GROUP: Final = "shardraft"
"""The name of the one library that holds all modules, so that calls between them are C calls."""

MYPY_CONFIG: Final = """
[mypy]
ignore_missing_imports = True
# mypy cannot follow attrs.evolve in the rewritten classes. The original source passes mypy --strict.
disable_error_code = misc, arg-type, no-any-return, attr-defined

# pip's build environment lacks these. Skipping them everywhere means that users get the code that was tested.
[mypy-anyio.*,capnp.*,click.*,cryptography.*,httptools.*,lmdb.*,outcome.*,pytest.*,rich.*,trio.*,uvicorn.*,websockets.*]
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
    scratch /= hashlib.sha256(f"{sys.version} {mypy_version} {OPTIMIZATION} {cc}".encode()).hexdigest()[:12]
    library, *shims = _generate_c(tree, modules, scratch)
    # A newer compiler's warnings about generated code must not fail an install.
    generated = [*cc, *library.extra_compile_args, "-w", *(f"-I{path}" for path in library.include_dirs)]
    headers = sorted((scratch / "c").glob("__native*.h"), key=lambda path: "internal" in path.name)
    # Parsing the headers once saves doing so for each of some 300 files.
    for_modules = _precompile(generated, scratch / "modules.h", _common_header(headers))
    for_shims = _precompile(generated, scratch / "shims.h", "#include <Python.h>\n")

    def output(name: str) -> list[str]:
        return [*link_flags(), "-o", f"{tree.joinpath(*name.split('.'))}{sysconfig.get_config_var('EXT_SUFFIX')}"]

    jobs = []
    for source in sorted(map(Path, library.sources), key=lambda path: -path.stat().st_size):
        if not _is_newer(Path(f"{source}.o"), [source, *headers]):
            command = for_modules if source.read_bytes().startswith(b'#include "__native') else generated
            jobs.append([*command, "-c", str(source), "-o", f"{source}.o"])
    for name in in_c:
        warnings = ["-Wall", "-Wsign-compare", "-Werror"] if strict else []
        jobs.append([*cc, "-O3", *warnings, str(tree / name), *output(name.removesuffix(".c"))])
    jobs += [[*for_shims, *map(str, shim.sources), *output(shim.name)] for shim in shims]
    with ThreadPoolExecutor(len(os.sched_getaffinity(0)) if sys.platform == "linux" else 1) as pool:
        list(pool.map(_run, jobs))
    _run([*cc, *(f"{source}.o" for source in library.sources), *output(library.name)])


def _generate_c(tree: Path, modules: list[str], scratch: Path) -> list[Any]:
    """Run mypyc, and return its extensions: the library with all code, then one shim per module that loads it."""
    scratch.mkdir(parents=True, exist_ok=True)
    config = scratch / "mypy.ini"
    config.write_text(MYPY_CONFIG)
    with chdir(tree):
        extensions = mypycify(
            [f"--config-file={config}", f"--cache-dir={os.devnull}", *modules],
            opt_level=OPTIMIZATION,
            debug_level="0",
            multi_file=True,
            group_name=GROUP,
            target_dir=str(scratch / "c"),
        )
        for path in map(Path, extensions[0].sources):
            generated = path.read_bytes().decode()
            if (edited := add_weak_references(generated)) != generated:
                path.write_bytes(edited.encode())
    return extensions


def _common_header(headers: list[Path]) -> str:
    """Return the text of a header that includes ``headers``.

    The header also turns optimization off for module-level code, which is huge and runs only once.
    """
    run_once = re.findall(r"\w+__top_level__(?=\(void\))", "".join(path.read_text() for path in headers))
    lines = [f'#include "{path}"\n' for path in headers]
    return "".join([*lines, *(f'__attribute__((optimize("O0"))) char {name}(void);\n' for name in run_once)])


def _precompile(command: list[str], header: Path, text: str) -> list[str]:
    """Make a precompiled header, and return ``command`` with the flags that use it."""
    header.write_text(text)
    _run([*command, "-c", "-x", "c-header", str(header), "-o", f"{header}.gch"])
    return [*command, "-include", str(header)]


def _is_newer(target: Path, sources: list[Path]) -> bool:
    return target.exists() and target.stat().st_mtime > max(path.stat().st_mtime for path in sources)


def _run(command: list[str]) -> None:
    if code := subprocess.call(command):
        raise SystemExit(f"error: {command[0]} exited with code {code} while building {Path(command[-1]).name}")
