"""Finds the C compiler, and checks that it can build an extension module. Needs only the standard library."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path


def compiler_command() -> list[str]:
    """Return the compiler command with the flags for extension modules, or an empty list if there is no compiler."""
    # A downloaded Python names the compiler of the machine that built it, which may not exist here.
    chosen = os.environ.get("CC", "").strip()
    for candidate in [chosen] if chosen else [sysconfig.get_config_var("CC") or "cc", "cc", "gcc", "clang"]:
        command = shlex.split(candidate)
        if shutil.which(command[0]):
            includes = [f"-I{sysconfig.get_path(name)}" for name in ("include", "platinclude")]
            # With visible symbols, calls between our modules go through a jump table: a tenth of a host's CPU time.
            flags = ["-fPIC", "-fvisibility=hidden", "-fno-plt", "-fwrapv", "-pthread", "-DNDEBUG"]
            return [*command, *flags, *includes, *shlex.split(os.environ.get("CFLAGS", ""))]
    return []


def link_flags() -> list[str]:
    return ["-shared", *shlex.split(os.environ.get("LDFLAGS", ""))]


def why_unusable() -> str:
    """Return why this machine cannot compile shardraft, or an empty string if it can."""
    if sys.platform != "linux":
        return "the compiled build needs Linux"
    if sys.implementation.name != "cpython" or sysconfig.get_config_var("Py_GIL_DISABLED"):
        return "the compiled build needs CPython with the GIL"
    command = compiler_command()
    if not command:
        return "no C compiler was found"
    if not Path(sysconfig.get_path("include"), "Python.h").exists():
        return "Python's C headers were not found"
    with tempfile.TemporaryDirectory() as directory:
        source = Path(directory, "probe.c")
        source.write_text("#include <Python.h>\n")
        error = error_of([*command, str(source), *link_flags(), "-o", f"{source}.so"])
    return f"the C compiler {command[0]} does not work: {error}" if error else ""


def error_of(command: list[str]) -> str:
    """Run a command, and print its output as it arrives. Returns the most useful line if it fails, else ""."""
    lines: list[str] = []
    try:
        with subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace"
        ) as child:
            for line in child.stdout or ():
                print(line, end="", file=sys.stderr, flush=True)
                lines += line.strip().splitlines()
    except OSError as error:
        return str(error)
    if child.returncode == 0:
        return ""
    if child.returncode < 0:  # The last line is then only the progress at which, for example, memory ran out.
        lines.append(f"killed by signal {-child.returncode}")
    lines = lines or [f"exit code {child.returncode}"]
    return next((line for line in lines if "error:" in line), lines[-1])[-300:]
