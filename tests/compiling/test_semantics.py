"""A small package that is compiled like shardraft behaves like Python: operations, tracebacks and imports."""

import subprocess
import sys

import pytest

from compiling.toolchain import why_unusable
from tests.compiling import operations
from tests.rules import ROOT

pytestmark = pytest.mark.slow

VALUES = """\
from __future__ import annotations
from typing import Any
import attrs
from shardraft.errors import Refused

@attrs.frozen(slots=True)
class Size:
    count: int = attrs.field(
        default=0,
    )

    def __attrs_post_init__(self) -> None:
        check(self.count)

def check(count: int) -> None:
    if count < 0:
        raise Refused

def first(items: Any) -> int:
    return items[0]
"""
COMPILED = {
    "values": VALUES,
    "operations": operations.module_source(),
    "late": "from shardraft.values import check\n",
    "slow": "from shardraft import hooks\nhooks.during_import()\nREADY = True\n",
    "after_slow": "from shardraft.slow import READY\n",
}
PLAIN = {
    "__init__": "import shardraft._reimports\n",
    "bases": "class Base(Exception): ...\n",
    "errors": "from shardraft.bases import Base\nclass Refused(Base): ...\n",
    "hooks": "def during_import() -> None: ...\n",
}
BUILD = f"""
from pathlib import Path
from compiling import compiler, tree
modules = {[f"shardraft/{name}.py" for name in COMPILED]}
tree.copy_support_modules(Path.cwd())
tree.rewrite(Path.cwd(), modules)
compiler.compile_in_place(Path.cwd(), modules, [], Path.cwd() / "scratch")
"""


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """A function that runs a program beside the compiled package, and returns its output."""
    if reason := why_unusable():
        pytest.skip(f"needs to compile, but {reason}")
    tree = tmp_path_factory.mktemp("compiled")
    (tree / "shardraft").mkdir()
    for name, source in (COMPILED | PLAIN).items():
        (tree / "shardraft" / f"{name}.py").write_text(source)

    def run(program):
        command = [sys.executable, "-c", f"import sys; sys.path[:0] = {[str(tree), str(ROOT)]}\n{program}"]
        ran = subprocess.run(command, cwd=tree, capture_output=True, text=True, check=False)
        assert (ran.returncode, ran.stderr) == (0, ""), ran.stdout + ran.stderr
        return ran.stdout.strip()

    run(BUILD)
    assert run("from shardraft import values; print(values.__file__)").endswith(".so")
    return run


def test_built_in_operations_give_the_results_of_python(run):
    program = """
from shardraft import operations
from tests.compiling.operations import differences
print(*differences(operations).items(), sep="\\n")
"""
    found = run(program)
    assert not found, found


@pytest.mark.parametrize(
    ("call", "lines"),
    [("Size(-1)", ["class Size:", "check(self.count)", "raise Refused"]), ("first('a')", ["return items[0]"])],
)
def test_a_traceback_names_the_lines_of_the_original_source(run, call, lines):
    program = f"""
import traceback
from shardraft import values
try:
    values.{call}
except Exception as error:
    print(*(frame.lineno for frame in traceback.extract_tb(error.__traceback__)[1:]))
"""
    assert [VALUES.splitlines()[int(number) - 1].strip() for number in run(program).split()] == lines


@pytest.mark.parametrize(("first", "second"), [("slow", "slow"), ("slow", "after_slow"), ("after_slow", "slow")])
def test_a_thread_waits_for_a_module_that_another_thread_is_importing(run, first, second):
    program = f"""
import importlib, threading
from shardraft import hooks
thread = threading.Thread(target=lambda: print(importlib.import_module("shardraft.{second}").READY))
hooks.during_import = lambda: thread.start() or thread.join(0.2)  # The thread ends early only if it does not wait.
import shardraft.{first}
thread.join()
"""
    assert run(program) == "True"


@pytest.mark.parametrize("before", ["", "import shardraft"])
def test_a_second_import_gets_the_classes_that_compiled_code_uses(run, before):
    program = f"""
from unittest import mock
{before}
finders = []
for _ in range(2):
    with mock.patch.dict(sys.modules):
        import shardraft.values, shardraft.hooks as unrelated
        finders.append(len(sys.meta_path))
from shardraft.bases import Base
from shardraft.late import check
import shardraft.hooks
try:
    check(-1)
except Base:
    print(shardraft.hooks is not unrelated, finders[0] == finders[1])
"""
    assert run(program) == "True True"
