"""Releases of an application, on this version and on 0.2.0, share a state machine in separate processes."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from shardraft import testing
from shardraft_router.blocking import Diverged, TooLarge, open_router
from tests.upgrade import machine_program
from tests.upgrade.conftest import in_tiers
from tests.upgrade.machine_program import First, Second
from tests.upgrade.released import LEVELS

pytestmark = pytest.mark.slow
WITH_0_2_0 = pytest.mark.parametrize("commit", [each for each, level in LEVELS.items() if level == 2], ids=["0.2.0"])


class Program:
    """A process that runs ``machine_program``."""

    def __init__(self, stack, target, release, tree=None):
        self.process = stack.enter_context(
            subprocess.Popen(
                [sys.executable, "-P", "-W", "always::RuntimeWarning", machine_program.__file__, str(target), release],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                env=os.environ | ({"PYTHONPATH": f"{tree}:{tree / 'router'}"} if tree else {}),
            )
        )
        assert self.run("source").startswith(str(tree or ""))

    def attempt(self, expression):
        print(expression, file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline())

    def run(self, expression):
        result = self.attempt(expression)
        assert not (isinstance(result, dict) and "error" in result), result
        return result

    def open(self):
        self.run("machine.open()")
        return self

    def stop(self):
        self.process.stdin.close()
        assert self.process.wait(60) == 0


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


@pytest.fixture
def router():
    with testing.cluster(hosts=1) as cluster, open_router(cluster.endpoints, timeout_seconds=60) as opened:
        opened.endpoint = cluster.endpoint
        yield opened


def place_until_snapshot(router, machine, cls):
    before = router.get("orders/.machine{orders}/manifest")
    while router.get("orders/.machine{orders}/manifest") == before:
        machine.do(cls.place, "x" * 200)


def test_three_releases_and_a_rollback_over_a_live_local_store_lose_no_command(tmp_path, stack, capfd):
    placed, urgent = [], ["by position", "by keyword"]

    def deploy(release):
        return Program(stack, tmp_path / "store", release).open()

    def serve(*programs):
        """Let the programs write at the same time, and then let each one store a snapshot."""
        orders = [[f"{len(placed)}-{index}-{number}" for number in range(10)] for index in range(len(programs))]
        expressions = [f"[machine.do(cls.place, order) for order in {each}]" for each in orders]
        with ThreadPoolExecutor() as pool:
            list(pool.map(Program.run, programs, expressions))
        placed.extend(order for each in orders for order in each)
        for program in programs:
            program.run("machine.snapshot()")

    first = deploy("First")
    serve(first)
    second = deploy("Second")
    serve(first, second)
    first.stop()
    third = deploy("Third")
    third.run("machine.do(cls.place, 'by position', True), machine.do(cls.place, 'by keyword', urgent=True)")
    serve(second, third)
    second.stop()
    third.run("machine.do(cls.annotate, 'order', note='fragile')")
    too_early = Program(stack, tmp_path / "store", "Second")
    assert too_early.attempt("machine.open()")["error"] == "Outdated"

    third.run("machine.snapshot()")
    rolled_back = deploy("Second")
    serve(third, rolled_back)
    third.stop()
    serve(rolled_back)
    rolled_back.stop()
    too_early.stop()

    state = deploy("Third").run("state()")
    assert sorted(state["orders"]) == sorted(placed + urgent)
    assert (state["urgent"], state["notes"]) == (urgent, {"order": "fragile"})
    assert "RuntimeWarning" not in capfd.readouterr().err


@WITH_0_2_0
def test_a_class_gains_an_attribute_beside_a_copy_of_0_2_0(released, router, stack, caplog):
    old = Program(stack, router.endpoint, "First", released).open()
    with router.machine("orders", Second) as new:
        for name in ("a", "b"):
            place_until_snapshot(router, new, Second)
            old.run(f"place_until_snapshot({name!r})")
        assert old.run("state()")["orders"] == new.query(Second.snapshot)["orders"]
        assert "machine 'orders'" not in caplog.text

        old.run("machine.query(lambda state: state.orders.append('modified by a query'))")
        old.run("place_until_snapshot('c')")
        with pytest.raises(Diverged, match="differs between copies"):
            new.do(Second.place, "refused")


@WITH_0_2_0
def test_calls_that_fit_are_shared_with_0_2_0_in_both_directions(released, router, stack):
    old = Program(stack, router.endpoint, "Second", released).open()
    with router.machine("orders", Second) as new:
        new.do(Second.place, "new", True)
        old.run("machine.do(cls.place, 'old', True)")
        assert old.attempt("machine.do(cls.place)")["error"] == "TypeError"
        new.do(Second.place, "last")
        expected = {"orders": ["new", "old", "last"], "urgent": ["new", "old"]}
        assert old.run("state()") == new.query(Second.snapshot) == expected


@WITH_0_2_0
@pytest.mark.parametrize(
    ("release", "arguments", "keywords", "error"),
    [("First", (True,), {}, "Diverged"), ("Second", (), {"urgent": True}, "Outdated")],
)
def test_0_2_0_stops_at_a_call_that_it_cannot_run(released, router, stack, release, arguments, keywords, error):
    live, late = (Program(stack, router.endpoint, release, released) for _ in range(2))
    live.open()
    with router.machine("orders", Second) as new:
        new.do(Second.place, "paid", *arguments, **keywords)
    assert live.attempt("state()")["error"] == error
    assert live.attempt("place_until_snapshot('erasing')")["error"] == error
    assert late.attempt("machine.open()")["error"] == error
    with router.machine("orders", Second) as new:
        assert new.query(Second.snapshot) == {"orders": ["paid"], "urgent": ["paid"]}


@pytest.mark.parametrize(
    "commit", in_tiers([each for each, level in LEVELS.items() if level >= 2]), ids=lambda each: each[:7]
)
def test_a_machine_of_an_earlier_version_opens_and_its_copies_run_beside_new_ones(released, router, stack, caplog):
    old = Program(stack, router.endpoint, "First", released).open()
    placed = old.run("place_until_snapshot('before')")
    with router.machine("orders", First) as new:
        assert new.query(First.snapshot) == {"orders": placed}
        with router.machine("orders", First, state_bytes_max=1) as refused, pytest.raises(TooLarge):
            refused.snapshot()  # This leaves a checkpoint and a confirmation with stamps in the log.
        late = Program(stack, router.endpoint, "First", released).open()
        for name, program in enumerate((late, old)):
            placed += [*program.run(f"place_until_snapshot({name})"), "new"]
            new.do(First.place, "new")
            new.snapshot()
        last = Program(stack, router.endpoint, "First", released).open()
        assert old.run("state()") == last.run("state()") == new.query(First.snapshot) == {"orders": placed}
    assert "machine 'orders'" not in caplog.text
