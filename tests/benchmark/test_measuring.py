"""The benchmark's measurements on a simulated clock, and its checks against a store that misbehaves."""

from itertools import count
from types import SimpleNamespace

import pytest
import trio

from shardraft.benchmark.load import PAUSE_AFTER_ERROR_SECONDS, Load, Problems
from shardraft.benchmark.workloads import WORKLOADS, Settings
from shardraft.errors import Unavailable

pytestmark = pytest.mark.trio
SETTINGS = Settings(
    endpoints=(),
    timeout_seconds=1,
    prefix=b"p/",
    in_flight={},
    seconds=1,
    keys=10,
    value_bytes=16,
    processes=1,
    rate=None,
)


async def measure(clock, rate, stall_at):
    """Measure calls of 10 ms for four seconds, with a stall of one second."""
    stall_at += trio.current_time()

    async def call():
        clock.jump(0.01)
        if stall_at <= trio.current_time() < stall_at + 1:
            clock.jump(stall_at + 1 - trio.current_time())

    return await Load(1, rate, trio.current_time).run(call, 4, Problems())


async def test_at_full_speed_a_stall_delays_only_the_calls_in_flight(autojump_clock):
    result = await measure(autojump_clock, None, stall_at=1)
    assert result.calls == pytest.approx(300, abs=2)
    assert [result.percentile_ms(each) for each in (50, 99, 100)] == pytest.approx([10, 10, 1000], rel=0.02)


@pytest.mark.parametrize(("stall_at", "unsent_calls"), [(1, 0), (3.5, 24)])
async def test_with_a_rate_a_stall_delays_all_calls_that_were_due(stall_at, unsent_calls, autojump_clock):
    result = await measure(autojump_clock, 50, stall_at)
    assert (result.calls, result.unsent_calls) == (200 - unsent_calls, unsent_calls)
    assert result.percentile_ms(50) == pytest.approx(10, rel=0.01)
    assert 900 < result.percentile_ms(99) < 1000


async def test_failed_calls_are_counted_and_paced(autojump_clock):
    async def call():
        raise Unavailable("no leader")

    result = await Load(1, None, trio.current_time).run(call, 9.5 * PAUSE_AFTER_ERROR_SECONDS, Problems())
    assert (result.calls, result.problems.errors, result.percentile_ms(50)) == (0, 10, None)
    assert "no leader" in result.problems.first_error


class ForgetfulRouter:
    """Acknowledges every write, but keeps only those of ``put_many``."""

    revisions = count(1)

    async def put_many(self, items):
        self.items = items

    async def put(self, key, value):
        return next(self.revisions)

    async def transact(self, function):
        await function(SimpleNamespace(get_many=self.get_many, put=lambda key, value: None))

    async def get_many(self, keys):
        return self.items

    async def get(self, key):
        return self.items[key]

    async def read(self, key, policy):
        return SimpleNamespace(value=self.items[key])

    async def scan(self, start, end):
        for item in self.items.items():
            yield item


async def prepared(name):
    workload = WORKLOADS[name](ForgetfulRouter(), SETTINGS, 0)
    await workload.create_keys(range(10))
    return workload


@pytest.mark.parametrize("name", ["get", "stale-get", "list"])
async def test_the_value_of_another_key_is_wrong(name):
    workload = await prepared(name)
    await workload.call()
    assert workload.problems == Problems()
    await workload.router.put_many(dict(zip(workload.keys, reversed(workload.router.items.values()), strict=True)))
    await workload.call()
    assert workload.problems.wrong_values == 1


@pytest.mark.parametrize(("name", "wrong_values"), [("put", 1), ("transfer", 2)])
async def test_a_lost_write_is_found(name, wrong_values):
    workload = await prepared(name)
    await workload.call()
    await workload.check_keys(range(10))
    assert workload.problems.wrong_values == wrong_values


async def test_a_change_that_no_watch_delivers_fails_its_call(autojump_clock):
    workload = await prepared("watch")
    workload.awaited = {}
    with pytest.raises(TimeoutError, match="did not deliver"):
        await workload.call()
