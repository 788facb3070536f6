"""How the feature level rises during a rolling upgrade, and which hosts can keep it from rising."""

from __future__ import annotations

import pytest

from shardraft.errors import Conflict
from shardraft.host.events import LevelRaised, LinkFrameReceived, PeerFrameReceived
from shardraft.host.messages import LevelNotice
from shardraft.host.turn import LevelTurn, RaiseLevel
from shardraft.learner.messages import ParentHello
from shardraft.levels import LEVEL_MIN
from shardraft.raft.messages import Heartbeat
from shardraft.requests import (
    ChangeMembersReply,
    ChangeMembersRequest,
    ErrorReply,
    HoldLevelReply,
    HoldLevelRequest,
    LevelStatus,
    StatusReply,
    StatusRequest,
)
from shardraft.sim.store import SimStore
from shardraft.types import LEVEL_NOT_HELD
from tests.host.cluster import CLUSTER_ID, Cluster, Process

OLD, NEW = LEVEL_MIN, LEVEL_MIN + 1
SHARD = 1
RISEN = LevelNotice(able=NEW, agreed=NEW, raised=NEW, in_use=NEW)


def make_cluster(*known: int, hold: int = LEVEL_NOT_HELD) -> Cluster:
    """Return a cluster of connected hosts that support the levels in ``known``. Their directories start at ``OLD``."""
    cluster = Cluster(len(known), shards=1, raised=OLD)
    for host, level in enumerate(known, 1):
        cluster.processes[host].level_hold = hold
        restart(cluster, host, level)
    cluster.run(3)
    return cluster


def restart(cluster: Cluster, host: int, known: int = NEW) -> Process:
    """Restart a host with a version that supports level ``known``, and connect it to every compatible host."""
    process = cluster.crash(host)
    assert process.store.level <= known, "an older version cannot start from a raised directory"
    process.feature_level = known
    process.start(cluster.now_us)
    for other in cluster.processes:
        if other != host:
            cluster.connect(host, other)
    return process


def levels(cluster: Cluster) -> list[tuple[int, int]]:
    """Return, for each host, the level of its data directory and the level in use."""
    return [(process.store.level, process.host.levels.in_use) for process in cluster.processes.values()]


def send_request(
    cluster: Cluster, host: int, request: HoldLevelRequest | StatusRequest | ChangeMembersRequest
) -> object:
    process = cluster.processes[host]
    cluster.send_request(process, request)
    cluster.run(0.5)
    return cluster.reply_to(process, request.request_id)


def status(cluster: Cluster, host: int, request_id: int = 99) -> LevelStatus:
    reply = send_request(cluster, host, StatusRequest(request_id))
    assert isinstance(reply, StatusReply)
    return reply.level


# Which hosts must support a level.


@pytest.mark.parametrize("hosts", [1, 3, 5])
def test_the_level_rises_if_every_host_supports_it(hosts: int) -> None:
    assert levels(make_cluster(*[NEW] * hosts)) == [(NEW, NEW)] * hosts


def test_a_level_comes_into_use_even_if_a_host_does_not_support_the_next() -> None:
    cluster = make_cluster(NEW + 1, NEW + 1, NEW)
    assert levels(cluster) == [(NEW, NEW)] * 3
    restart(cluster, 3, NEW + 1)
    cluster.run(1)
    assert levels(cluster) == [(NEW + 1, NEW + 1)] * 3


def test_the_level_waits_for_the_last_old_host_and_the_status_names_that_host(cluster_of_old: Cluster) -> None:
    cluster = cluster_of_old
    for host in (1, 2):
        restart(cluster, host)
        cluster.run(1)
        assert levels(cluster) == [(OLD, OLD)] * 3
    assert status(cluster, 1) == LevelStatus(NEW, OLD, OLD, LEVEL_NOT_HELD, awaited=(3,))
    restart(cluster, 3)
    cluster.run(1)
    assert levels(cluster) == [(NEW, NEW)] * 3
    assert status(cluster, 1, 100) == LevelStatus(NEW, NEW, NEW, LEVEL_NOT_HELD)


@pytest.fixture
def cluster_of_old() -> Cluster:
    return make_cluster(OLD, OLD, OLD)


def test_a_host_that_is_down_blocks_the_level_until_it_is_removed(cluster_of_old: Cluster) -> None:
    cluster = cluster_of_old
    cluster.crash(3)
    cluster.loses = lambda source, target, message: 3 in (source, target)
    for host in (1, 2):
        cluster.crash(3)
        restart(cluster, host)
        cluster.disconnect(host, 3)
    cluster.run(5)
    assert levels(cluster)[:2] == [(OLD, OLD)] * 2
    assert status(cluster, 1).awaited == (3,)
    leader = cluster.leader_of(SHARD).host.host
    assert isinstance(send_request(cluster, leader, ChangeMembersRequest(7, SHARD, 5_000, 0, 3)), ChangeMembersReply)
    cluster.run(1)
    assert levels(cluster)[:2] == [(NEW, NEW)] * 2


def test_a_stopped_replica_does_not_keep_the_level_waiting_for_a_removed_host() -> None:
    cluster = make_cluster(NEW, NEW, NEW, NEW, OLD)
    cluster.crash(5)
    cluster.loses = lambda source, target, message: 5 in (source, target)
    cluster.run(5)
    leader = cluster.leader_of(SHARD).host.host
    cluster.processes[leader % 4 + 1].host.voters[SHARD].stopped = True
    assert isinstance(send_request(cluster, leader, ChangeMembersRequest(7, SHARD, 5_000, 0, 5)), ChangeMembersReply)
    cluster.run(2)
    assert levels(cluster)[:4] == [(NEW, NEW)] * 4


def test_the_level_also_waits_for_hosts_that_share_a_shard_with_a_peer() -> None:
    """Host 2 reports that a host that shares a shard with it lacks the level. Host 1 has no link to that host."""
    cluster = make_cluster(OLD, OLD, OLD)
    process = restart(cluster, 1)
    for host, agreed in ((2, OLD), (3, NEW)):
        process.host.step(PeerFrameReceived(cluster.now_us, host, (LevelNotice(NEW, agreed, OLD, OLD),)))
    cluster.run(1)
    assert process.store.level == OLD
    process.host.step(PeerFrameReceived(cluster.now_us, 2, (LevelNotice(NEW, NEW, OLD, OLD),)))
    cluster.run(1)
    assert (process.store.level, process.host.levels.in_use) == (NEW, OLD)


def test_a_new_host_without_shards_is_not_raised_before_the_other_hosts() -> None:
    cluster = make_cluster(OLD, OLD, OLD)
    newcomer = Process(4, SimStore(CLUSTER_ID, 4, cluster.shard_map, level=OLD), cluster.config, cluster.now_us, False)
    cluster.processes[4] = newcomer
    cluster.run(1)
    restart(cluster, 4)
    cluster.run(1)
    assert (newcomer.store.level, newcomer.host.levels.in_use) == (OLD, OLD)
    for host in (1, 2, 3):
        restart(cluster, host)
    cluster.run(1)
    assert levels(cluster) == [(NEW, NEW)] * 4


# The level never falls.


def test_the_level_stays_in_use_on_a_host_that_restarts_while_the_others_are_down() -> None:
    cluster = make_cluster(NEW, NEW, NEW)
    for host in (1, 2, 3):
        cluster.crash(host)
    process = cluster.processes[1]
    process.start(cluster.now_us)
    assert process.host.levels.in_use == NEW
    process.host.begin_turn(cluster.now_us)
    assert process.host.levels.in_use == NEW


def test_a_host_adopts_the_level_that_a_peer_reports_as_in_use() -> None:
    """The other hosts may go down before each of them has notified this host that it is raised."""
    cluster = make_cluster(NEW, NEW, OLD)
    process = cluster.processes[1]
    process.host.step(PeerFrameReceived(cluster.now_us, 2, (RISEN,)))
    cluster.run(1)
    assert (process.store.level, process.host.levels.in_use) == (NEW, NEW)


# An operator's hold on the level.


def test_a_hold_on_one_host_blocks_the_level_and_survives_a_restart(cluster_of_old: Cluster) -> None:
    cluster = cluster_of_old
    restart(cluster, 1)
    assert send_request(cluster, 1, HoldLevelRequest(7, OLD)) == HoldLevelReply(7)
    for host in (1, 2, 3):
        restart(cluster, host)
    cluster.run(1)
    assert levels(cluster) == [(OLD, OLD)] * 3
    assert status(cluster, 2).awaited == (1,)
    send_request(cluster, 1, HoldLevelRequest(8, LEVEL_NOT_HELD))
    cluster.run(1)
    assert levels(cluster) == [(NEW, NEW)] * 3


def test_a_process_may_be_started_with_a_hold() -> None:
    cluster = make_cluster(NEW, NEW, NEW, hold=OLD)
    assert levels(cluster) == [(OLD, OLD)] * 3
    for host in (1, 2, 3):
        send_request(cluster, host, HoldLevelRequest(host, LEVEL_NOT_HELD))
    cluster.run(1)
    assert levels(cluster) == [(NEW, NEW)] * 3


def test_a_hold_below_the_lowest_level_means_that_level() -> None:
    cluster = make_cluster(NEW, NEW, NEW, hold=OLD - 1)
    assert levels(cluster) == [(OLD, OLD)] * 3
    assert status(cluster, 1).hold == OLD


def test_a_hold_below_the_raised_level_is_refused() -> None:
    cluster = make_cluster(NEW, NEW, NEW)
    reply = send_request(cluster, 2, HoldLevelRequest(7, OLD))
    assert isinstance(reply, ErrorReply)
    assert isinstance(reply.error, Conflict)
    assert send_request(cluster, 2, HoldLevelRequest(8, NEW)) == HoldLevelReply(8)
    assert levels(cluster) == [(NEW, NEW)] * 3


# Level notices on links.


def test_a_level_comes_into_use_in_the_turn_that_announces_it() -> None:
    process = make_cluster(NEW, NEW, OLD).processes[1]
    process.host.step(PeerFrameReceived(0, 2, (RISEN,)))
    assert process.host.begin_turn(0).levels == LevelTurn(None, (RaiseLevel(NEW),))
    process.host.step(LevelRaised(0, NEW))
    assert process.host.levels.in_use == OLD
    turn = process.host.begin_turn(0)
    assert turn.levels is not None
    assert turn.levels.notice is not None
    assert turn.levels.notice.in_use == process.host.levels.in_use == NEW


def test_a_host_ignores_a_peer_that_uses_a_higher_level_until_it_is_raised_itself() -> None:
    cluster = make_cluster(NEW, NEW, OLD)
    process = cluster.processes[1]
    process.is_raising = False
    raft = process.host.voters[SHARD].raft

    def is_accepted(term: int) -> bool:
        process.host.step(PeerFrameReceived(cluster.now_us, 2, (Heartbeat(SHARD, term, 2, raft.replica, 0, 1),)))
        return raft.term == term

    assert is_accepted(term=50)
    process.host.step(PeerFrameReceived(cluster.now_us, 2, (RISEN,)))
    cluster.turn(process)
    assert not is_accepted(term=51)
    cluster.raise_directory(process)
    assert is_accepted(term=51)


def test_a_notice_of_an_unsupported_level_blocks_its_sender_and_is_not_adopted() -> None:
    cluster = make_cluster(NEW, NEW, OLD)
    process = cluster.processes[1]
    process.host.step(PeerFrameReceived(cluster.now_us, 2, (LevelNotice(9, 9, 9, 9),)))
    cluster.run(1)
    assert process.store.level == NEW
    assert process.host.levels.blocked_until_level == {2: 9}


# Learners.


def test_a_learner_is_raised_with_its_parent_and_waits_until_it_is() -> None:
    cluster = Cluster(1, shards=1)
    learner = cluster.add_learner(101, 1, raised=OLD)
    learner.is_raising = False
    (link,) = learner.links
    learner.host.step(LinkFrameReceived(cluster.now_us, link, (RISEN,)))
    cluster.turn(learner)
    cluster.run(0.1)
    assert learner.host.tree.parent == 0, "the parent's answer waits"
    cluster.raise_directory(learner)
    cluster.run(0.1)
    assert learner.host.tree.parent == 1
    assert learner.host.levels.in_use == NEW


def test_a_parent_closes_the_link_of_a_child_that_sends_a_level_notice() -> None:
    cluster = Cluster(1, shards=1)
    learner = cluster.add_learner(101, 1)
    cluster.run(0.1)
    (link,) = cluster.processes[1].links
    cluster.processes[1].host.step(LinkFrameReceived(cluster.now_us, link, (RISEN,)))
    cluster.run(0.1)
    assert not learner.links
    assert isinstance(learner.host.tree.learner.hello, ParentHello)
