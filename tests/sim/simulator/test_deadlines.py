"""The simulator notices a call that is in none of the core's queues, whoever waits for it."""

import pytest

from shardraft.kv.commands import ANY_REVISION, PUT
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.options import SimulationOptions
from shardraft.sim.world import World
from shardraft_router.core.calls import WriteCall


@pytest.fixture
def world():
    """A world whose hosts never start."""
    return World(SimulationOptions(seed=0, faults=False))


def lost_call(client):
    return WriteCall(PUT, b"key", b"", ANY_REVISION, client.clock.now_us() + 1_000_000)


def test_a_lost_call_fails_the_run_although_its_deadline_is_after_the_end(world):
    client = world.clients[0]
    client.track(lost_call(client))
    world.run(0.5)
    with pytest.raises(SimulationFailure, match="outlived its deadline"):
        world.await_calls()


def test_a_call_is_recorded_in_a_task_that_another_task_has_spawned(world):
    client = world.clients[0]

    def child():
        yield lost_call(client)

    def parent():
        yield client.core.tasks.timer(client.clock.now_us() + 1_000)
        client.core.tasks.spawn(child())

    client.core.tasks.spawn(parent())
    client.pump()
    with pytest.raises(SimulationFailure, match="outlived its deadline"):
        world.run(2)


def test_a_call_may_time_out_be_cancelled_or_die_with_its_process(world):
    client, killed = world.clients[:2]
    timed_out = client.track(client.core.write(PUT, b"key", b"", ANY_REVISION, client.clock.now_us() + 1_000_000))
    client.core.cancel(client.track(lost_call(client)))
    client.pump()
    killed.track(lost_call(killed))
    killed.kill()
    world.run(2)
    assert timed_out.error is not None
