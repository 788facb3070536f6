"""The compiled core behaves like its Python source, and a compiled wheel works.

``make test-builds`` runs this file, after recompiling what changed. ``make test`` skips it, and so needs no C
compiler.
"""

from __future__ import annotations

import json
import os
import pickle
import re
import subprocess
import sys
import zipfile
from collections.abc import Sequence
from pathlib import Path

import attrs
import pytest

from compiling.acyclic import ACYCLIC_CLASSES
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from tests.compiling import atomicity, public_classes
from tests.compiling.borrowed import functions_that_use_released_objects
from tests.rules import ROOT

TREE = Path(os.environ.get("SHARDRAFT_BUILD_CACHE") or ROOT / "build").resolve() / "compiled"
SCRATCH = TREE.with_name("compiling")
COMPILE_SECONDS_MAX = 3000
WORLDS = (
    SimulationOptions(seed=1, seconds=6),
    SimulationOptions(seed=2, seconds=6, hosts=5, shards=5, spares=1),
    SimulationOptions(seed=3, seconds=6, shards=2, learners=(1, 2), spares=2),
)
"""The worlds that run both compiled and plain: three hosts, five hosts with membership changes, and a read tree."""

HASHES = """
import json, sys
from shardraft import build
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
assert build() == "compiled"
worlds = [SimulationOptions(**{**world, "learners": tuple(world["learners"])}) for world in json.load(sys.stdin)]
print(json.dumps([simulate(world).trace_hash for world in worlds]))
"""
FROZEN = """
from shardraft.raft.messages import Heartbeat
message = Heartbeat(1, 2, 3, 4, 5, 6)
try:
    message.term = 9
except AttributeError:
    print(message.term)
"""
PICKLED = """
import pickle
from shardraft.sim.options import SimulationOptions
world = SimulationOptions(seed=3, learners=(2, 1))
print(pickle.loads(pickle.dumps(world)) == world)
"""
PICKLED_AGAIN = """
import pickle
print(pickle.dumps(pickle.loads(bytes.fromhex(input()))).hex())
"""
OVERLAPPING = """
import importlib, pkgutil
import shardraft, shardraft_router
for package in (shardraft, shardraft_router):
    for module in pkgutil.walk_packages(package.__path__, package.__name__ + "."):
        if not module.name.endswith("__main__") and ".adapters." not in module.name:  # Adapters need their extras.
            importlib.import_module(module.name)
found, new = set(), [object]
while new:
    kind = new.pop()
    if kind not in found:
        found.add(kind)
        new += type.__subclasses__(kind)
ours = [kind for kind in found if str(kind.__module__).startswith("shardraft")]
print(len(ours) > 100, [kind for kind in ours if 0 < kind.__dictoffset__ == kind.__weakrefoffset__])
"""
BORROWING = """
from typing import Callable, Final
class Owner:
    def __init__(self, field: object) -> None:
        self.field: Final = field
def use(field: object, numbers: dict[int, int]) -> None:
    print("used")
def run(make: Callable[[], object], numbers: list[int]) -> None:
    owner = Owner(make())
    use(owner.field, {number: number for number in numbers})
"""


def run(arguments: Sequence[str], given: str = "") -> subprocess.CompletedProcess[str]:
    """Run Python with the compiled packages ahead of the source tree on the import path."""
    environment = {**os.environ, "PYTHONSAFEPATH": "1", "PYTHONPATH": os.pathsep.join((str(TREE), str(ROOT)))}
    return subprocess.run(
        [sys.executable, *arguments],
        input=given,
        env=environment,
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
        timeout=COMPILE_SECONDS_MAX,
    )


@pytest.fixture(scope="module", autouse=True)
def _compiled() -> None:
    """Recompile what changed. If several processes do so at once, one compiles and the others wait."""
    made = subprocess.run(
        [sys.executable, "-m", "compiling", str(TREE), "--scratch", str(SCRATCH)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
        timeout=COMPILE_SECONDS_MAX,
    )
    assert made.returncode == 0, made.stdout + made.stderr


@pytest.mark.slow
def test_compiled_and_plain_simulations_have_the_same_trace_hashes() -> None:
    worlds = [
        {"seed": world.seed, "seconds": world.seconds, "hosts": world.hosts, "shards": world.shards}
        | {"learners": world.learners, "spares": world.spares}
        for world in WORLDS
    ]
    ran = run(["-c", HASHES], json.dumps(worlds))
    assert ran.returncode == 0, ran.stderr
    assert json.loads(ran.stdout) == [simulate(world).trace_hash for world in WORLDS]
    other = simulate(attrs.evolve(WORLDS[0], seed=99)).trace_hash
    assert other not in json.loads(ran.stdout)


def test_the_blocking_client_has_the_fast_path() -> None:
    """tests/blocking/test_fast_path.py is skipped unless the fast path is compiled."""
    assert run(["-c", "from shardraft_router.blocking.handover import IS_ATOMIC; print(IS_ATOMIC)"]).stdout == "True\n"


def test_frozen_values_stay_frozen() -> None:
    assert run(["-c", FROZEN]).stdout == "2\n"


def test_a_frozen_field_outlives_a_comprehension_in_the_same_call(tmp_path: Path) -> None:
    """mypyc 2.5 frees the field before the call, which crashed hosts."""
    (tmp_path / "borrowing.py").write_text(BORROWING)
    subprocess.run([sys.executable, "-m", "mypyc", "borrowing.py"], cwd=tmp_path, check=True, capture_output=True)
    program = "import borrowing; borrowing.run(type('Field', (), {'__del__': lambda _: print('freed')}), [1])"
    assert subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path).split() == [b"used", b"freed"]


@pytest.mark.parametrize("name", ACYCLIC_CLASSES)
def test_the_garbage_collector_does_not_track(name: str) -> None:
    module, cls = name.replace("/", ".").split(".py:")
    has_gc = 1 << 14
    assert run(["-c", f"import {module}; print({module}.{cls}.__flags__ & {has_gc})"]).stdout == "0\n"


def test_compiled_attrs_classes_can_be_pickled() -> None:
    assert run(["-c", PICKLED]).stdout == "True\n"


def test_public_classes_behave_alike_in_both_builds() -> None:
    ran = run(["-m", "tests.compiling.public_classes"])
    assert ran.returncode == 0, ran.stderr
    assert json.loads(ran.stdout) == public_classes.observations()


def test_each_build_loads_the_pickles_of_the_other() -> None:
    """The compiled build loads the pickles of the plain build, and pickles the results again."""
    results = public_classes.results()
    ran = run(["-c", PICKLED_AGAIN], pickle.dumps(results).hex())
    assert ran.returncode == 0, ran.stderr
    assert repr(pickle.loads(bytes.fromhex(ran.stdout))) == repr(results)


def test_no_class_has_its_dict_and_weakref_at_the_same_offset() -> None:
    """Such a class crashes the garbage collector.

    mypyc 2.5 generates this layout for a compiled exception whose base class is not compiled.
    """
    ran = run(["-c", OVERLAPPING])
    assert ran.stdout == "True []\n", ran.stdout + ran.stderr


@pytest.mark.slow
def test_a_soak_runs_compiled() -> None:
    ran = run(["-m", "tests.sim.soak", "--minutes", "0.02", "--processes", "2", "--first", "1"])
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert re.search(r" [1-9]\d* seeds, 0 failed", ran.stdout), ran.stdout


@pytest.mark.slow
def test_a_compiled_wheel_is_for_this_platform_and_works(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", str(tmp_path), str(ROOT)]
    environment = {**os.environ, "SHARDRAFT_REQUIRE_COMPILED": "1", "SHARDRAFT_BUILD_CACHE": str(TREE.parent)}
    subprocess.run(command, env=environment, check=True, capture_output=True, timeout=COMPILE_SECONDS_MAX)
    (wheel,) = tmp_path.glob("*.whl")
    assert f"cp{sys.version_info.major}{sys.version_info.minor}-" in wheel.name
    site = tmp_path / "site"
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(site)
    static = "shardraft/gateway/ui/static"
    assert set(os.listdir(site / static)) == set(os.listdir(ROOT / static))
    assert _installed(site, "--version").endswith(", compiled\n")
    assert "seed 1" in _installed(site, "sim", "--seed", "1", "--seconds", "2")


def _installed(site: Path, *arguments: str) -> str:
    """Run the ``shardraft`` command as if it were installed in ``site``, and return its output."""
    program = f"import sys; sys.path.insert(0, {str(site)!r}); from shardraft.cli.main import main; main()"
    command = [sys.executable, "-I", "-c", program, *arguments]
    ran = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout


def test_the_library_exports_no_internal_function():
    (library,) = TREE.glob("shardraft__mypyc.*.so")
    exported = subprocess.run(["nm", "--dynamic", library], capture_output=True, text=True, check=True).stdout
    assert "PyInit_" in exported
    assert "CPyDef_" not in exported, "calls to exported functions are indirect, and slower"


def test_the_generated_code_uses_no_object_after_releasing_it() -> None:
    assert functions_that_use_released_objects(_generated_lines()) == set()


def test_the_atomic_methods_of_the_fast_path_can_run_no_other_code() -> None:
    functions, methods = atomicity.functions_in(_generated_lines()), atomicity.atomic_methods()
    assert len(methods) >= 8
    assert atomicity.unsafe_calls(functions, methods) == set()
    assert atomicity.unsafe_calls(functions, ["CPyDef_fast_path___FastPath____perform"]), "the check finds nothing"


def _generated_lines() -> list[str]:
    newest = max(SCRATCH.glob("*/c"), key=lambda path: path.stat().st_mtime)
    lines = [line for path in newest.glob("*.c") for line in path.read_text().splitlines()]
    assert lines
    return lines
