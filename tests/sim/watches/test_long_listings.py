"""The listing of a whole stream reads its shards side by side, because a distant router waits long for each page."""

import pytest

from shardraft.config import HostConfig, Limits
from shardraft.kv.commands import ANY_REVISION, DELETE, PUT
from shardraft.requests import Consistency
from shardraft.sim.network import LinkQuality
from shardraft_router.core import RouterLimits
from shardraft_router.core.watches.cut_listing import LISTING_STREAMS_MAX
from shardraft_router.core.watches.local_replica import ReplicaOptions
from tests.sim.watches.test_whole_streams import Scene

ROUND_TRIP_US = 100_000
PAGE_ENTRIES = 4


def scene_with(keys_of_shards, **options):
    """Return a scene with one host that is distant from a second client, that client, and the keys."""
    scene = Scene(len(keys_of_shards), hosts=1, **options)
    keys = [scene.key(1 + number) for number, count in enumerate(keys_of_shards) for _ in range(count)]
    scene.write(*keys)
    client = scene.cluster.world.add_client(
        RouterLimits(page_entries_max=PAGE_ENTRIES, whole_rows_max=2), lambda _: None
    )
    scene.cluster.world.network.special[client.node, 1] = LinkQuality(delay_us=ROUND_TRIP_US)
    return scene, client, keys


def begin_load(client, prefix):
    replica = client.core.open_replica(ReplicaOptions(prefix, Consistency.LINEARIZABLE, 1_000_000), lambda: None)
    client.pump()
    return replica


@pytest.mark.parametrize("prefix", [b"w/", b""])
def test_a_distant_replica_gets_a_page_of_each_shard_in_a_round_trip(prefix):
    pages = 5
    scene, client, keys = scene_with([pages * PAGE_ENTRIES] * 8)
    replica, began_ms = begin_load(client, prefix), scene.cluster.now_ms
    scene.cluster.run_until(lambda: replica.is_loaded)
    assert replica.store.values.keys() - {b"other"} == set(keys)
    assert 1000 * (scene.cluster.now_ms - began_ms) < (pages + 7) * ROUND_TRIP_US


def test_a_listing_has_a_limited_number_of_pages_in_flight():
    scene, client, keys = scene_with([4 * PAGE_ENTRIES] * (2 * LISTING_STREAMS_MAX))
    replica, steps = begin_load(client, b"w/"), set()

    def is_loaded():
        steps.add(sum(len(shard.staged) for shard in replica.shards.values()))
        return replica.is_loaded

    scene.cluster.run_until(is_loaded)
    assert replica.store.values.keys() == set(keys)
    assert PAGE_ENTRIES * (1 + LISTING_STREAMS_MAX) in steps


def test_a_listing_on_a_narrow_link_transfers_no_page_twice():
    scene, client, keys = scene_with([3 * PAGE_ENTRIES] * LISTING_STREAMS_MAX)
    cluster, writer, value, bytes_per_second = scene.cluster, scene.cluster.client(), bytes(1000), 5000
    writes = [(PUT, key, value, ANY_REVISION) for key in keys]
    call = writer.track(writer.core.write_atomic(writes, writer.clock.now_us() + 50_000_000))
    writer.pump()
    cluster.wait(call)
    cluster.world.network.bandwidths[client.node] = bytes_per_second
    replica = begin_load(client, b"w/")
    cluster.run(seconds=1.25 * len(keys) * len(value) / bytes_per_second)
    assert replica.store.values == dict.fromkeys(keys, value)


def test_writes_to_a_shard_that_has_been_read_do_not_overflow_the_pins_of_the_others():
    limits = Limits(past_bytes_max=1000, pins_bytes_max=20_000)
    scene, client, keys = scene_with([20 * PAGE_ENTRIES, 1], config=HostConfig(limits=limits))
    cluster, replica, states = scene.cluster, begin_load(client, b"w/"), []
    replica.on_update = lambda: replica.is_loaded and states.append(set(replica.store.values))
    cluster.run_until(lambda: sum(len(shard.staged) for shard in replica.shards.values()) > 4 * PAGE_ENTRIES)
    last = max(keys[:-1])
    scene.write(last)
    scene.cluster.wait(scene.begin(last, kind=DELETE))
    for _ in range(10):
        scene.write(*[scene.key(2, b"w/z") for _ in range(20)])
    cluster.run_until(lambda: replica.is_loaded)
    assert (states[0], replica.load_error) == (set(keys), None)
