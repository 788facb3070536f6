"""``make test-sanitizers``: runs pytest with the hand-written C modules under ASan and UBSan. It needs GCC.

The Python modules stay plain, so the build takes only seconds. The command-line arguments are passed to pytest.
"""

import os
import shutil
import subprocess
import sys
import sysconfig

from compiling.modules import PACKAGES, SCHEMA, WRITTEN_IN_C
from compiling.toolchain import compiler_command, link_flags, why_unusable
from tests.rules import ROOT

TREE = ROOT / "build" / "sanitized"
FLAGS = ("-O1", "-g", "-UNDEBUG", "-fno-omit-frame-pointer", "-fsanitize=address,undefined", "-fno-sanitize-recover")


def build():
    shutil.rmtree(TREE, ignore_errors=True)
    for name, directory in {**PACKAGES, "shardraft/schema": SCHEMA}.items():
        shutil.copytree(ROOT / directory, TREE / name)
    for name in WRITTEN_IN_C:
        module = (TREE / name).with_suffix(sysconfig.get_config_var("EXT_SUFFIX"))
        subprocess.run([*compiler_command(), *FLAGS, ROOT / name, *link_flags(), "-o", module], check=True)


def environment():
    # The interpreter is not linked with ASan. ASan can intercept pycapnp's exceptions only if libstdc++ is loaded too.
    libraries = [
        subprocess.check_output([*compiler_command(), f"-print-file-name={name}"], text=True).strip()
        for name in ("libasan.so", "libstdc++.so.6")
    ]
    return os.environ | {
        "LD_PRELOAD": " ".join(libraries),
        "PYTHONMALLOC": "malloc",  # Python's own allocator would hide the bounds of small objects.
        "PYTHONSAFEPATH": "1",
        "PYTHONPATH": f"{TREE}:{ROOT}",
        # CPython does not free all memory at exit. Reports go to files, since tests discard their children's output.
        "ASAN_OPTIONS": f"detect_leaks=0:log_path={TREE}/report",
        "UBSAN_OPTIONS": f"print_stacktrace=1:log_path={TREE}/report",
    }


def main():
    if reason := why_unusable():
        return f"error: {reason}"
    build()
    # The packages fall back to Python without a C module, and the tests would then prove nothing.
    modules = ", ".join(name.removesuffix(".c").replace("/", ".") for name in WRITTEN_IN_C)
    probe = f"import {modules}"
    command = [sys.executable, "-m", "pytest", "-o", "pythonpath=", "--capture=sys", *sys.argv[1:]]
    variables = environment()
    code = subprocess.call([sys.executable, "-c", probe], env=variables) or subprocess.call(command, env=variables)
    return "".join(path.read_text() for path in sorted(TREE.glob("report.*"))) or code


if __name__ == "__main__":
    sys.exit(main())
