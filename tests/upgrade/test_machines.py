"""Releases of an application, on this version and on earlier ones, share a state machine in separate processes."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from shardraft import testing
from shardraft_router.blocking import TooLarge, open_router
from tests.upgrade import machine_program
from tests.upgrade.conftest import ROLLING, since, versions
from tests.upgrade.machine_program import First

pytestmark = pytest.mark.slow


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


@versions(*since("0.2.0"))
def test_a_closed_local_store_opens_with_its_keys_and_its_machine(tmp_path, released, stack, capfd):
    old = Program(stack, tmp_path / "store", "First", released).open()
    placed = [*old.run("place_until_snapshot('saved')"), "only in the log"]
    old.run("machine.do(cls.place, 'only in the log')")
    old.run("router.put(b'kept', b'1'), router.put(b'expiring', b'2', ttl_seconds=3600)")
    old.stop()
    capfd.readouterr()

    for _ in range(2):
        new = Program(stack, tmp_path / "store", "First").open()
        assert new.run("state()") == {"orders": placed}
        assert new.run("[int(router.get(key)) for key in ('kept', 'expiring')]") == [1, 2]
        assert 0 < new.run("router.read('expiring').ttl_seconds") <= 3600
        placed += new.run("place_until_snapshot('new')")
        new.stop()
    assert "Warning" not in capfd.readouterr().err


@versions(*ROLLING)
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
