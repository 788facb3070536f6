"""A learner that is cut off from its parents and the voters replicates from a sibling."""

import attrs
import pytest

from shardraft.config import HostConfig, Limits
from shardraft.learner.parents import ADDRESSES_MAX, SIBLINGS_MAX
from shardraft.learner.siblings import DEPARTED_US_MAX
from shardraft.learner.sources import _RETURN_VOTERS_MAX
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


def learner_of(cluster, node):
    return cluster.host(node).tree.learner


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


def test_the_outage_of_one_shard_does_not_make_learners_follow_each_other():
    cluster = tree(2, hosts=5, spares=2)
    for leaving in cluster.members(2)[3:]:
        cluster.change_members(remove=leaving, shard=2)
    cluster.settle()
    cluster.crash(*cluster.members(2))
    cluster.run(seconds=10)
    for _ in range(40):
        cluster.run(seconds=0.25)
        assert not (parents(cluster, 101) | parents(cluster, 102)) & {101, 102}


def test_a_learner_without_readers_leaves_a_voter_without_a_majority_and_does_not_return():
    cluster = tree(2)
    (voter,) = parents(cluster, 102)
    cluster.crash(*VOTERS - {voter})  # A simulated cut alone leaves the links between voters open.
    cluster.run(seconds=0.1)
    cut(cluster, [102, voter], VOTERS - {voter})
    cut(cluster, [101], [voter])
    cluster.restart(*VOTERS - {voter})
    cluster.run_until(lambda: parents(cluster, 102) == {101}, seconds_max=25)
    for _ in range(60):
        cluster.run(seconds=0.25)
        assert parents(cluster, 102) == {101}
        assert not any(each.trial and each.trial.link for each in learner_of(cluster, 102)._shards.values())


def test_a_learner_at_a_substitute_prefers_its_own_ancestors_and_a_few_voters():
    cluster = tree(1, 2, hosts=5, spares=2)
    learner = learner_of(cluster, 103)
    own = [*learner._parents.configured, *learner._parents.ancestors]
    cut(cluster, [103], [101, *range(1, 8)])
    cluster.run_until(lambda: parents(cluster, 103) == {102} and learner.is_following, seconds_max=30)
    followed = learner._shards[1]
    preferred = learner._sources._preferred_endpoints(followed, followed.source, 0)
    assert preferred[:-_RETURN_VOTERS_MAX] == own


def test_a_learner_that_loses_its_substitute_tries_the_voters_at_once():
    cluster = tree(2)
    cut(cluster, [102])
    await_current(cluster, 5)
    candidates = learner_of(cluster, 102)._parents
    candidates.configured = candidates.configured[:1]
    others = {node for node in VOTERS if cluster.process(node).endpoint not in candidates.configured}
    cluster.run(seconds=1)
    cluster.world.uncut(both_ways([102], others))
    cluster.crash(101)
    cluster.run_until(lambda: parents(cluster, 102) <= others, seconds_max=Limits().parent_search_ms_max / 2000)


def test_a_search_does_not_reuse_the_link_to_a_substitute_that_is_cut_off():
    cluster = tree(2)
    cut(cluster, [102])
    await_current(cluster, 5)
    learner = learner_of(cluster, 102)
    followed = learner._shards[1]
    link, followed.source = followed.source, None
    link.hello = attrs.evolve(link.hello, upstream=Upstream.CUT_OFF)
    learner._sources._search(followed, cluster.process(102).clock.now_us())
    assert followed.source is None


def test_a_learner_whose_disk_fails_needs_no_substitute():
    cluster = tree(2, shards=1)
    cut(cluster, [102])
    learner = learner_of(cluster, 102)
    cluster.run_until(lambda: learner._sources.lacks_path)
    learner.set_storage_failure(1, "no space")
    assert not learner._sources.lacks_path


def test_a_guest_link_does_not_keep_a_learner_from_reporting_its_failed_disk_to_a_parent():
    cluster = tree(1, shards=1)
    learner, now_us = learner_of(cluster, 101), cluster.process(101).clock.now_us()
    (link,) = learner._links.values()
    link.is_guest, learner._parents.configured = True, ("parent:1",)
    learner.set_storage_failure(1, "no space")
    learner._sources._keep_reporting(learner._shards[1], now_us)
    assert learner._parents.dials == ["parent:1"]


def test_a_learner_closes_the_link_to_a_current_learner_that_it_does_not_need_yet():
    cluster = tree(1, 2)
    cut(cluster, [103], [101, *VOTERS])
    learner = learner_of(cluster, 103)
    cluster.run_until(lambda: learner._parents.siblings)
    assert not any(link.hello for link in learner._links.values())


def test_a_guest_does_not_wait_for_a_dead_host_once_it_knows_a_substitute():
    candidates = learner_of(tree(1), 101)._parents
    candidates.failed("dead:1", 0)
    candidates.failed("dead:1", 0)
    assert candidates.reach(["dead:1"], set(), 1000, 10**9, True).is_pending
    candidates.add_siblings(("substitute:1",))
    assert not candidates.reach(["dead:1"], set(), 1000, 10**9, True).is_pending


def test_a_learner_logs_that_it_has_attached_to_a_substitute():
    lines = []
    cluster = tree(2, listener=lines.append)
    cut(cluster, [102])
    await_current(cluster, 5)
    assert any("to a substitute parent" in line for line in lines)
