"""A learner that is cut off from its parents and the voters replicates from a sibling."""

import attrs
import pytest

from shardraft.config import HostConfig, Limits
from shardraft.learner.parents import ADDRESSES_MAX, SIBLINGS_MAX
from shardraft.learner.siblings import DEPARTED_US_MAX
from shardraft.sim.faults.parents import read_at, sources_of
from shardraft.sim.network import both_ways
from shardraft.types import Upstream
from tests.sim.cluster import Cluster

pytestmark = pytest.mark.heavy

VOTERS = {1, 2, 3}


def tree(*learners, **options):
    cluster = Cluster(learners=learners, **{"shards": 2, **options})
    cluster.settle()
    cluster.run(seconds=1)
    return cluster


def parents(cluster, node):
    return set(sources_of(cluster.process(node)).values())


def cut(cluster, nodes, others=VOTERS):
    cluster.world.cut(both_ways(nodes, others))


def write_to_all_shards(cluster):
    for shard in cluster.world.shard_map.shards:
        cluster.write(cluster.world.probe_key(shard.shard), b"value")


def await_current(cluster, seconds_max):
    write_to_all_shards(cluster)
    cluster.settle(seconds_max=seconds_max)


def test_a_cut_off_learner_follows_a_sibling_without_any_client_and_returns_to_its_parent():
    cluster = tree(2)
    before = parents(cluster, 102)
    cut(cluster, [102])
    await_current(cluster, 5)
    assert parents(cluster, 102) == {101}
    cluster.run_until(lambda: read_at(cluster.process(102), 500_000), seconds_max=1)
    cluster.heal()
    cluster.run_until(lambda: parents(cluster, 102) == before, seconds_max=60)


def test_a_reachable_voter_comes_before_a_sibling():
    cluster = tree(1, 2)
    cut(cluster, [103], [101])
    await_current(cluster, 15)
    assert parents(cluster, 103) <= VOTERS


def test_a_child_leaves_its_cut_off_parent_for_a_sibling_and_then_feeds_that_parent():
    cluster = tree(1, 2)
    cut(cluster, [101, 103])
    cut(cluster, [101], [102])
    await_current(cluster, 45)
    assert (parents(cluster, 101), parents(cluster, 103)) == ({103}, {102})
    cluster.heal()
    cluster.run_until(lambda: parents(cluster, 102) == parents(cluster, 103) == {101}, seconds_max=130)


def test_a_learner_with_readers_leaves_a_voter_without_a_majority_for_a_sibling():
    cluster = tree(2)
    (voter,) = parents(cluster, 102)
    cut(cluster, [102, voter], VOTERS - {voter})
    cut(cluster, [101], [voter])
    for _ in range(40):
        read_at(cluster.process(102), 500_000)
        cluster.run(seconds=0.5)
    assert parents(cluster, 102) == {101}


@pytest.mark.parametrize("learner", [101, 102, 103])
def test_learners_with_different_numbers_of_parts_feed_each_other(learner):
    cluster = tree(3, shards=3, parts=3)
    cut(cluster, [node for node in cluster.learners() if node % 1000 == learner])
    await_current(cluster, 8)


def test_a_full_sibling_passes_learners_on_to_its_children():
    cluster = tree(5, config=HostConfig(limits=Limits(children_max=2)))
    current = next(node for node in cluster.learners() if parents(cluster, node) <= VOTERS)
    cut(cluster, set(cluster.learners()) - {current})
    await_current(cluster, 30)
    followed = [parent for node in cluster.learners() for parent in parents(cluster, node)]
    assert max(map(followed.count, followed)) <= 2


@pytest.mark.parametrize("fault", ["crash", "isolate"])
def test_an_outage_of_all_voters_does_not_change_the_tree(fault):
    cluster = tree(3, 2)
    before = {node: parents(cluster, node) - VOTERS or {0} for node in cluster.learners()}
    for voter in VOTERS:
        getattr(cluster, fault)(voter)
    cluster.run(seconds=25)
    assert {node: parents(cluster, node) for node in cluster.learners()} == before


def test_a_chain_of_siblings_forms_no_loop_when_its_root_is_cut_off_too():
    cluster = tree(3)
    cut(cluster, [102, 103])
    await_current(cluster, 10)
    cut(cluster, [101])
    cluster.run(seconds=30)
    assert parents(cluster, 101) == {0}
    assert {cluster.host(node).tree.learner.upstream.value for node in cluster.learners()} == {Upstream.CUT_OFF}
    cluster.world.uncut(both_ways([103], VOTERS))
    await_current(cluster, 40)


def test_a_sibling_that_was_current_is_not_followed_once_it_is_stranded():
    cluster = tree(1, 2)
    cut(cluster, [103], [101, *VOTERS])
    cluster.run_until(lambda: cluster.host(103).tree.learner._parents.siblings)
    cut(cluster, [102], [101, *VOTERS])
    cluster.run(seconds=1.5)
    sibling = cluster.host(102).tree.learner
    sibling.unreachable("restored:7000", cluster.process(102).clock.now_us(), is_restored=True)
    cluster.run(seconds=20)
    assert (sibling.upstream.value, parents(cluster, 103)) == (Upstream.STRANDED, {0})


def test_a_sibling_of_another_cluster_is_not_followed():
    cluster = tree(2)
    cut(cluster, [102])
    learner = cluster.host(102).tree.learner
    cluster.run(seconds=2)
    learner.adopt_map(attrs.evolve(learner.shard_map, cluster_id=bytes(16)))
    cluster.run(seconds=10)
    assert parents(cluster, 102) == {0}


@pytest.mark.parametrize("seconds", [1, DEPARTED_US_MAX / 1e6 + 1])
def test_a_learner_that_left_long_ago_is_no_sibling(seconds):
    cluster = tree(2)
    cluster.crash(101)
    cluster.run(seconds=seconds)
    cut(cluster, [102])
    cluster.restart(101)
    cluster.run(seconds=10)
    assert parents(cluster, 102) == ({101} if seconds == 1 else {0})


def test_a_learner_leaves_a_sibling_for_a_voter_although_its_parent_is_gone():
    cluster = tree(1, 2)
    cluster.crash(101)
    cut(cluster, [103])
    cluster.run_until(lambda: parents(cluster, 103) == {102}, seconds_max=20)
    cluster.world.uncut(both_ways([103], VOTERS))
    cluster.run_until(lambda: parents(cluster, 103) <= VOTERS, seconds_max=60)


def test_a_paused_sibling_does_not_make_a_learner_look_current():
    cluster = tree(2)
    cluster.host(101).tree.learner.stuck = frozenset({1, 2})
    cut(cluster, [102])
    cluster.run(seconds=3)
    for _ in range(50):
        cluster.run(seconds=0.2)
        assert cluster.host(102).tree.learner.upstream.value is Upstream.CUT_OFF


def test_a_refusal_at_the_address_of_a_sibling_does_not_make_a_learner_unready():
    cluster = tree(2)
    cluster.isolate(102)
    cluster.run(seconds=5)
    readiness = cluster.host(102).readiness
    for node, is_ready in ((101, True), (1, False)):
        readiness.refusals[cluster.process(node).endpoint] = "another cluster"
        assert readiness.status(cluster.process(102).clock.now_us()).ready == is_ready


def test_a_learner_keeps_only_the_most_recent_siblings_as_candidates():
    candidates = tree(1).host(101).tree.learner._parents
    endpoints = [f"sibling:{port}" for port in range(SIBLINGS_MAX + 1)]
    for endpoint in endpoints:
        candidates.add_siblings((endpoint,))
    assert list(candidates.siblings) == endpoints[:0:-1]


def test_a_learner_forgets_the_oldest_unused_addresses():
    candidates = tree(1).host(101).tree.learner._parents
    for port in range(ADDRESSES_MAX):
        candidates.failed(f"departed:{port}", 0)
    assert len(candidates._addresses) == ADDRESSES_MAX
    assert "departed:0" not in candidates._addresses
    assert candidates.configured[0] in candidates._addresses
