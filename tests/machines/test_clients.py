"""The trio, asyncio and blocking interfaces against a real host."""

import logging
import signal
from concurrent.futures import ThreadPoolExecutor

import anyio
import pytest

from shardraft import testing
from shardraft.shards.internal_keys import MACHINE_NAME_BYTES_MAX
from shardraft_router import (
    AtLeast,
    Bounded,
    DeadlineExceeded,
    InvalidArgument,
    Linearizable,
    Stale,
    Unavailable,
    blocking,
    command,
    open_router,
)
from shardraft_router.core.machines.trials import TRIALS_MAX
from tests.blocking.conftest import paused
from tests.blocking.test_router import TimeLimit, handling, raise_time_limit
from tests.eventually import eventually
from tests.machines.simulated import Table


class Awkward(Table):
    @command
    def return_object(self):
        return object()

    @command
    def take_next(self):
        return next(iter(self.rows))

    @command
    def get_signalled(self):
        signal.raise_signal(signal.SIGUSR1)
        self.writes += 1


@pytest.fixture(scope="module")
def cluster():
    with testing.cluster(hosts=1) as started:
        yield started


@pytest.fixture
def router(cluster):
    with blocking.open_router(cluster.endpoints, timeout_seconds=60) as opened:
        yield opened


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_tasks_share_a_machine(cluster, backend):
    async def main():
        async with (
            open_router(cluster.endpoints, timeout_seconds=60, in_flight_max=16) as router,
            router.machine(backend, Table) as first,
            router.machine(backend.encode(), Table) as second,
        ):
            async with anyio.create_task_group() as tasks:
                for number in range(200):
                    tasks.start_soon((first, second)[number % 2].do, Table.set, number, 0)
            for policy in (AtLeast(router.causal().token), router.causal(), Linearizable(), Bounded(1), Stale()):
                assert await second.query(lambda table: (table.writes, len(table.rows)), policy) == (200, 200)
            for copy in (first, second):
                with pytest.raises(KeyError, match="absent"):
                    await copy.do(Table.pop, "absent", call_id="fails")
            with paused(cluster), anyio.move_on_after(0.01):
                await first.do(Table.set, 0, 0, call_id="cancelled")
            assert await first.do(Table.set, 0, 0, call_id="cancelled") == 201

    anyio.run(main, backend=backend)


def test_threads_share_a_machine_and_an_idle_copy_follows(cluster, router):
    name = "n" * MACHINE_NAME_BYTES_MAX
    with (
        blocking.open_router(cluster.endpoints, timeout_seconds=60) as other,
        other.machine(name, Table) as idle,
        router.machine(name, Table) as table,
        ThreadPoolExecutor(8) as pool,
    ):
        assert sorted(pool.map(lambda n: table.do(Table.set, n, {n}), range(100))) == list(range(1, 101))
        eventually(lambda: idle._find()[1]._local.state.instance.writes == 100)
        with paused(cluster):
            idle.query(lambda state: state.rows, Stale()).clear()
            assert idle.query(lambda state: state.rows[7], Stale()) == {7}


def test_misuse_raises_clear_errors_and_leaves_the_machine_usable(router):
    table = router.machine("mistakes", Awkward)
    with pytest.raises(RuntimeError, match="not open"):
        table.do(Table.pop, 1)
    with table:
        for misuse, message in [
            (lambda: table.do(Table.set, 1, object()), "argument of Awkward.set cannot be encoded"),
            (lambda: table.do(Awkward.return_object), "was applied, but its result"),
            (lambda: table.do(Table.set, 1), "does not fit the signature of Awkward.set: missing .* 'value'"),
            (lambda: table.do(Table.set, 1, 1, colour=1), "unexpected keyword argument 'colour'"),
            (lambda: table.wait_for(Awkward.return_object), "pass it to do"),
            (lambda: table.do("set", 1, 1), "not a command"),
            (lambda: table.query(Awkward.return_object), "pass it to do"),
            (lambda: table.query(lambda state: state.rows.keys()), "cannot be copied"),
            (lambda: router.machine("other", Table()), "needs a class"),
            (lambda: command(anyio.connect_tcp), "plain method"),
        ]:
            with pytest.raises(TypeError, match=message):
                misuse()
        with pytest.raises(RuntimeError, match="StopIteration"):
            table.do(Awkward.take_next)
        assert table.do(Table.set, 1, 1) == 1
    with pytest.raises(RuntimeError, match="is closed"):
        table.query(vars, Stale())


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_tasks_wait_for_a_predicate_without_polling_or_taking_call_slots(cluster, backend):
    found, states = [], []

    def has_job(table):
        states.append(table.writes)
        return table.rows.get("job")

    async def work(table):
        found.append(await table.wait_for(has_job))

    async def main():
        async with (
            open_router(cluster.endpoints, timeout_seconds=60, in_flight_max=2) as router,
            router.machine(f"waiting-{backend}", Table) as table,
        ):
            async with anyio.create_task_group() as tasks:
                for _ in range(3):
                    tasks.start_soon(work, table)
                while len(states) < 3:
                    await table.query(vars)
                await table.do(Table.set, key="job", value=[1], call_id="job", timeout_seconds=60)
            assert (found, states) == ([[1]] * 3, [0, 0, 0, 1, 1, 1])
            found[0].clear()
            assert await table.wait_for(has_job, timeout_seconds=0) == [1]

    anyio.run(main, backend=backend)


def test_a_waiting_thread_is_woken_by_another_copy_a_timeout_or_a_close(cluster, router):
    with (
        blocking.open_router(cluster.endpoints, timeout_seconds=60) as other,
        other.machine("threads", Table) as writer,
        ThreadPoolExecutor(2) as pool,
        router.machine("threads", Table) as table,
    ):
        woken, closed = (pool.submit(table.wait_for, lambda state, key=key: state.rows.get(key)) for key in (1, 2))
        writer.do(Table.set, 1, value="done")
        assert woken.result(60) == "done"
        for policy in (Stale(), Linearizable()):
            with paused(cluster), pytest.raises(DeadlineExceeded):
                table.wait_for(lambda state: False, policy, timeout_seconds=0.01)
        with pytest.raises(InvalidArgument, match="timeout_seconds"):
            table.wait_for(vars, timeout_seconds=-1)
        eventually(lambda: table._find()[1]._changed._signals)
        table.close()
        assert isinstance(closed.exception(60), Unavailable)


def test_a_warning_is_logged_and_is_also_issued_if_logging_is_not_configured(router, caplog, monkeypatch):
    class Forgetful(Table):
        def snapshot(self):
            return {"writes": self.writes}

        def restore(self, data):
            self.writes = data["writes"]

    def write(name):
        with router.machine(name, Forgetful) as table:
            for _ in range(2):
                table.do(Table.set, 1, "x" * 2000)
            with pytest.raises(InvalidArgument, match="no snapshot was stored"):
                table.snapshot()

    write("logged")
    eventually(lambda: "machine 'logged': snapshot() and restore() do not reproduce Forgetful.rows" in caplog.text)
    with monkeypatch.context() as patch:
        patch.setattr(logging.getLogger(), "handlers", [])
        with pytest.warns(RuntimeWarning, match="Forgetful.rows"):
            write("warned")


def test_a_keyword_that_both_do_and_the_command_take_is_refused(router):
    class Holds:
        @command
        def hold(self, call_id="none", timeout_seconds=600):
            return call_id, timeout_seconds

    with router.machine("holds", Holds) as holds:
        for arguments, keywords in ((), {"call_id": "a"}), (("a",), {"timeout_seconds": 30}):
            with pytest.raises(TypeError, match=r"both do\(\) and Holds.hold.*by position"):
                holds.do(Holds.hold, *arguments, **keywords)
        assert holds.do(Holds.hold, "a", 30, call_id="b", timeout_seconds=60) == ("a", 30)
        assert holds.do(Holds.hold) == ("none", 600)


def test_emptying_a_bucket_keeps_the_machine_of_that_name(router):
    photos = router.bucket("stock/")
    with router.machine("stock", Table) as stock:
        stock.do(Table.set, 1, 1)
        photos.put("tea", "tea.jpg")
        with pytest.raises(InvalidArgument, match="a state machine") as raised:
            photos.delete_prefix("")
        assert (photos.get("tea"), stock.do(Table.set, 2, 2)) == (None, 2)
        router.delete_prefix(str(raised.value).split("'")[1])
        with pytest.raises(InvalidArgument, match="open it again"):
            stock.do(Table.set, 3, 3)
    with router.machine("stock", Table) as stock:
        assert stock.do(Table.set, 4, 4) == 1


def test_a_command_inside_a_transaction_needs_a_call_id(router):
    with router.machine("beside", Table) as table:
        with pytest.raises(RuntimeError, match="transact"):
            router.transact(lambda _: table.do(Table.set, 1, 1))
        assert router.transact(lambda _: table.do(Table.set, 1, 1, call_id="once")) == 1


def test_a_machine_opens_without_a_with_statement(router):
    table = router.machine("global", Table).open()
    with pytest.raises(RuntimeError, match="only once"):
        table.open()
    assert table.do(Table.set, 1, 1) == 1
    table.close()


def test_using_the_router_in_a_query_names_the_cause(router):
    with router.machine("nested", Table) as table, pytest.raises(RuntimeError, match="command or query"):
        table.query(lambda _: router.get("key"))


def test_an_exception_from_a_signal_handler_does_not_become_a_result(router):
    with router.machine("signalled", Awkward) as table:
        with handling(raise_time_limit), pytest.raises(TimeLimit):
            table.do(Awkward.get_signalled)
        assert table.query(lambda state: state.writes) == 1


@pytest.mark.parametrize("closed", ["machine", "router"])
def test_closing_fails_a_command_in_flight(cluster, closed):
    async def expect_failure(table):
        with pytest.raises(Unavailable, match="closed") as raised:
            await table.do(Table.set, 1, 1)
        assert raised.value.applied == "unknown"

    async def main():
        opening = open_router(cluster.endpoints, timeout_seconds=60)
        async with opening as router, router.machine(closed, Table) as table:
            for _ in range(TRIALS_MAX):  # A call that is still being tried has not been sent.
                await table.do(Table.set, 0, 0)
            with paused(cluster):
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(expect_failure, table)
                    await anyio.wait_all_tasks_blocked()
                    await (table.aclose() if closed == "machine" else table._driver.close())

    anyio.run(main, backend="trio")
