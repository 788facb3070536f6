"""The parts of the core that splits rely on, without hosts. ``tests/sim/splits`` has full scenarios."""

from itertools import product

import pytest

from shardraft.shards.keyspace import Partitioning, prefix_range
from shardraft.shards.splits import outside_tags
from shardraft_router.core.freshness import UNKNOWN_INDEX, Demand, Frontier, decode_token, encode_token
from shardraft_router.core.machines.format import MachineKeys
from tests.router.cluster import FakeCluster, World, at

MIDDLE = b"\x00\x08"


@pytest.mark.parametrize("name", [b"a", b"{a}", b"a{b}c", b"{a}{b}", b"{{a}}", b"\xff{\xff}\xff"])
def test_no_boundary_divides_a_lock_or_a_machine(name):
    locks = World(FakeCluster(shards=1, partitioning=Partitioning.RANGE)).ready().core.locks
    claim = locks.fresh_key(locks.tagged(name))
    machine = MachineKeys(b"machine")
    for key, keys in [(claim, prefix_range(claim[:-32])), (machine.head, prefix_range(machine.prefix))]:
        for length, last in product(range(len(key) + 1), (b"", b"\0", b"}", b"\xff")):
            assert not keys.start < outside_tags(key[:length] + last) < keys.end


@pytest.mark.parametrize("indexes", [{0: 77, 3: 5}, {3: 5}, {}])
def test_adding_an_epoch_to_a_token_preserves_its_indexes(indexes):
    demand = decode_token(encode_token(b"abcd", indexes, epoch=9))
    assert (demand.epoch, demand.indexes) == (9, {0: 0} | indexes)
    assert decode_token(encode_token(b"abcd", indexes)).epoch == 0


@pytest.mark.parametrize(
    ("is_reshaping", "token", "expected"),
    [
        (False, Demand(indexes={1: 5}), 5),
        (True, Demand(indexes={1: 5}), UNKNOWN_INDEX),
        (False, Demand(indexes={1: 5, 2: 6}), UNKNOWN_INDEX),
        (True, Demand(indexes={1: 5}, epoch=1), 5),
        (False, Demand(indexes={1: 5}, epoch=2), UNKNOWN_INDEX),
        (True, Demand(age_us_max=7), 0),
        (True, Demand(is_causal=True), 0),
        (True, decode_token(encode_token(b"", {})), UNKNOWN_INDEX),
        (False, decode_token(encode_token(b"", {})), 0),
    ],
)
def test_the_index_in_a_token_is_valid_only_for_the_same_shard_ranges(is_reshaping, token, expected):
    frontier = Frontier()
    frontier.follow_map(None, FakeCluster(shards=1).shard_map, is_reshaping, 0)
    assert frontier.index_for(token, 1) == expected


def test_a_router_that_has_seen_nothing_makes_a_token_that_any_replica_satisfies():
    frontier, shard_map = Frontier(), FakeCluster(shards=1).shard_map
    frontier.follow_map(None, shard_map, True, 0)
    token = decode_token(frontier.token(Demand(is_causal=True), shard_map, None))
    assert frontier.index_for(token, 1) == 0


@pytest.mark.parametrize(("has_crossed_shards", "expected"), [(False, 0), (True, UNKNOWN_INDEX)])
def test_a_transaction_may_have_written_to_a_child_that_was_not_known(has_crossed_shards, expected):
    cluster, frontier = FakeCluster(shards=1), Frontier()
    former = cluster.shard_map
    frontier.follow_map(None, former, True, 0)
    frontier.has_crossed_shards = has_crossed_shards
    cluster.split(1, 2, MIDDLE)
    frontier.follow_map(former, cluster.shard_map, True, 1)
    assert frontier.index_for(Demand(is_causal=True), 2) == expected


def test_another_host_is_asked_for_the_map_if_the_one_that_refuses_has_the_old_one():
    class Lagging(FakeCluster):
        def answer(self, endpoint, request):
            present = self.shard_map
            self.shard_map = former if endpoint == at(1) else present
            reply = super().answer(endpoint, request)
            self.shard_map = present
            return reply

    cluster = Lagging(shards=1, partitioning=Partitioning.RANGE)
    former = cluster.shard_map
    world = World(cluster).ready()
    cluster.split(1, 2, b"m")
    call = world.put(b"z")
    world.pass_time(0.3)
    assert (call.done, call.error) == (True, None)
