"""The project's coding rules. Each is checked on the whole tree, and shown to fail on a bad sample.

See docs/internals/architecture.md, "Packages".
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests import rules
from tests.rules import ROOT, Module

PRODUCT = rules.product()
MODULES = {module.name: module for module in PRODUCT}
TEXTS = {
    str(path.relative_to(ROOT)): path.read_text()
    for folder in ("shardraft", "router", "tests", "examples", "bench", "compiling")
    for path in sorted((ROOT / folder).rglob("*.py"))
}

TOO_LONG: dict[str, str] = {}
"""The files and functions (``file:function``) that may exceed the length limits, each with the reason."""

MAY_SLEEP = {
    "tests/containers/api.py": "paces the imitated kubelet's probes and polls in real time",
    "tests/eventually.py": "waits for other processes, whose progress nothing here can be woken by",
    "tests/process/churn.py": "limits the rate of the soak's load",
    "tests/stages/leaks/test_leaks.py": "samples the resources of processes over real time",
    "tests/system/clock.py": "paces the faults and the operator's steps in real time",
    "tests/system/programs/runtimes.py": "paces the programs' calls in real time",
    "tests/upgrade/load.py": "is a client that leaves a machine with few cores time to start hosts",
}


@pytest.fixture(scope="module", autouse=True)
def syntax_trees():
    """Free the cached syntax trees afterwards. Their million objects would slow garbage collection in later tests."""
    yield
    rules._parse.cache_clear()


def test_imports_only_point_down() -> None:
    assert [problem for module in PRODUCT for problem in rules.upward_imports(module)] == []


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("shardraft.raft.log", "from shardraft.kv.commands import Batch"),
        ("shardraft.host.host", "import shardraft.wire.client"),
        ("shardraft.storage.store", "from shardraft.transport import listener"),
        ("shardraft.kv.state_machine", "def f():\n    from shardraft.learner import feed"),
        ("shardraft.sim.world", "from shardraft_router import open_router"),
        ("shardraft_router.core.routing.route", "from shardraft.wire import framing"),
        ("shardraft_router.client", "from shardraft.host.events import Tick"),
        ("shardraft.learner.feed", "from ..host import events"),
    ],
)
def test_an_import_that_points_up_or_sideways_is_found(name: str, text: str) -> None:
    assert len(rules.upward_imports(Module(name, text))) >= 1


def test_every_package_is_in_the_import_table() -> None:
    assert {module.package for module in PRODUCT} - {"", "__main__"} <= set(rules.ALLOWED_IMPORTS)


def test_no_two_packages_may_import_each_other() -> None:
    for package, below in rules.ALLOWED_IMPORTS.items():
        for other in below - {package}:
            assert package not in rules.ALLOWED_IMPORTS[other] - {other}, f"{package} and {other} may import each other"


def test_the_core_has_no_clock_entropy_thread_log_or_io() -> None:
    pure = [module for module in PRODUCT if module.package in rules.PURE]
    assert [problem for module in pure for problem in rules.impurities(module)] == []


@pytest.mark.parametrize(
    "text",
    [
        "import time",
        "import logging.handlers",
        "from random import choice",
        "import random\nrandom.shuffle([])",
        "async def f() -> None: ...",
        "open('x')",
        "def f():\n    import trio",
        "from os import urandom",
    ],
)
def test_an_impurity_is_found(text: str) -> None:
    assert len(rules.impurities(Module("shardraft.raft.log", text))) >= 1


def test_a_seeded_generator_is_pure() -> None:
    text = "import random\nfrom random import Random\ndef f(r: random.Random) -> Random: return random.Random(1)"
    assert rules.impurities(Module("shardraft.raft.log", text)) == []


def test_the_simulator_reaches_no_trio_lmdb_or_capnp() -> None:
    starts = [module.name for module in PRODUCT if module.package == "sim"]
    assert starts
    forbidden = {"trio", "lmdb", "capnp", "anyio", "asyncio", "threading"}
    importers = rules.reachable(starts, MODULES)
    assert set(starts) <= set(importers)
    assert {name: importers[name] for name in forbidden & set(importers)} == {}


def test_imports_are_followed_transitively() -> None:
    modules = {
        "shardraft": Module("shardraft", "", True),
        "shardraft.sim": Module("shardraft.sim", "from shardraft.host import host", True),
        "shardraft.host": Module("shardraft.host", "", True),
        "shardraft.host.host": Module("shardraft.host.host", "import trio.abc"),
    }
    assert rules.reachable(["shardraft.sim"], modules)["trio"] == "shardraft.host.host"


def test_the_router_reaches_only_the_packages_that_a_client_needs() -> None:
    starts = [module.name for module in PRODUCT if module.package in ("router", "router.core")]
    reached = rules.reachable(starts, MODULES)
    assert "shardraft_router.core.core" in reached
    packages = {rules.package_of(name) for name in reached if name in MODULES}
    base = {"", "types", "levels", "errors", "config", "octets", "reporting", "text_files", "platform", "tunnel"}
    clients = {"shards", "kv", "requests", "placement", "admin", "wire", "access", "tls", "router", "router.core"}
    assert packages <= base | clients
    assert "lmdb" not in reached
    assert "shardraft.tls.authority" not in reached


def test_each_package_lists_exactly_its_modules_and_packages() -> None:
    starts = [path for path in TEXTS if path.startswith(("shardraft/", "router/shardraft_router/", "bench/"))]
    packages = [(ROOT / path).parent for path in starts if path.endswith("/__init__.py")]
    assert ROOT / "shardraft/host" in packages
    assert [problem for package in packages for problem in rules.list_mismatches(package)] == []


def test_an_omitted_module_and_a_listed_one_that_does_not_exist_are_found(tmp_path: Path) -> None:
    (tmp_path / "inner").mkdir()
    for name in ("first.py", "native.c", "mentioned.py", "inner/__init__.py", "notes.txt"):
        (tmp_path / name).touch()
    (tmp_path / "__init__.py").write_text('"""Text.\n\n- ``first``, ``gone``,\n  ``native``: use ``mentioned``.\n"""')
    problems = [problem.removeprefix(f"{tmp_path}/__init__.py ") for problem in rules.list_mismatches(tmp_path)]
    assert problems == ["omits inner", "omits mentioned", "lists gone, which does not exist"]


def test_files_and_functions_are_small() -> None:
    found = {name: lines for path, text in TEXTS.items() for name, lines in rules.too_long(path, text)}
    assert {name: lines for name, lines in found.items() if name not in TOO_LONG} == {}
    assert set(TOO_LONG) <= set(found), "an exception that is needed no more"


def test_a_long_file_and_a_long_function_are_found() -> None:
    body = "\n".join("    x = 1" for _ in range(60))
    text = f"class A:\n  def f(self):\n{body}\n" + "y = 2\n" * 700
    assert rules.too_long("a.py", text) == [("a.py", 762), ("a.py:A.f", 61)]


def test_comments_and_docstrings_do_not_count_towards_the_length() -> None:
    docstring = '    """' + "text\n" * 800 + '    """\n'
    text = "def f():\n" + docstring + "    # why\n\n    x = 1\n" * 59
    assert rules.too_long("a.py", text) == []


def test_no_test_sleeps() -> None:
    tests = {path: text for path, text in TEXTS.items() if path.startswith("tests/") and path not in MAY_SLEEP}
    assert [problem for path, text in tests.items() for problem in rules.sleeps(path, text)] == []


def test_a_sleep_is_found() -> None:
    assert rules.sleeps("a", "time.sleep(1)\nwaiting = trio.sleep(0.1)\nsleep(2)") == ["a:1", "a:2", "a:3"]


def run_python(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *arguments], capture_output=True, text=True, timeout=60, check=False, cwd=ROOT
    )


def test_the_router_is_importable_where_lmdb_is_not_installed() -> None:
    use = "from shardraft_router import *; open_router('127.0.0.1:1')"
    ran = run_python("-c", f"import sys; sys.modules['lmdb'] = None; {use}")
    assert (ran.returncode, ran.stderr) == (0, "")


def test_setting_a_module_to_none_in_sys_modules_blocks_its_import() -> None:
    ran = run_python("-c", "import sys; sys.modules['lmdb'] = None; import lmdb")
    assert "ModuleNotFoundError" in ran.stderr


def test_importing_shardraft_loads_no_event_loop_disk_or_wire() -> None:
    ran = run_python("-c", "import sys, shardraft; print({'trio', 'lmdb', 'capnp'} & set(sys.modules))")
    assert ran.stdout == "set()\n"
