"""A shard's session limits are replicated state (docs/protocol/writes.md, "Session limits")."""

from __future__ import annotations

import pytest

from shardraft.config import HostConfig, Limits
from shardraft.errors import Overloaded
from shardraft.kv.session_limits import session_limits_of
from shardraft.levels import FEATURE_LEVEL, LEVEL_SESSION_LIMITS
from shardraft.raft.entry import EntryKind
from shardraft.requests import ErrorReply, HoldLevelRequest, StatusReply, StatusRequest, TransferRequest, WriteReply
from shardraft.types import LEVEL_NOT_HELD
from tests.host.cluster import Cluster, Process, put_batch, write_request
from tests.host.test_hash_checks import stops
from tests.host.test_host import SHARD, key_of

FORMER_LEVEL = LEVEL_SESSION_LIMITS - 1
FLUSH_SECONDS = 5


def config_with(sessions_max: int) -> HostConfig:
    return HostConfig(limits=Limits(sessions_max=sessions_max, flush_age_ms_max=1000 * FLUSH_SECONDS))


def start(*sessions_max: int, level: int = FEATURE_LEVEL) -> Cluster:
    """Return a cluster that is held at ``level``, whose hosts have the given limits. Host 1 leads."""
    cluster = Cluster(len(sessions_max), shards=1, raised=level)
    for host, limit in enumerate(sessions_max, 1):
        restart(cluster, host, limit, hold=level)
    cluster.run(2)
    assert cluster.leader_of(SHARD).host.host == 1
    return cluster


def restart(cluster: Cluster, host: int, sessions_max: int, hold: int = LEVEL_NOT_HELD) -> None:
    process = cluster.crash(host)
    process.config, process.level_hold = config_with(sessions_max), hold
    process.start(cluster.now_us)
    for other in cluster.processes.keys() - {host}:
        cluster.connect(host, other)


def upgrade(cluster: Cluster) -> None:
    """Release the hold on the level, without an election."""
    for process in cluster.processes.values():
        cluster.send_request(process, HoldLevelRequest(900, LEVEL_NOT_HELD))
    cluster.run(1)


def lead(cluster: Cluster, host: int) -> None:
    cluster.send_request(cluster.leader_of(SHARD), TransferRequest(901, SHARD, 5_000, host))
    cluster.run(0.5)


def write(cluster: Cluster, client: int) -> bool:
    """Put a key in a new session. Returns whether the write was acknowledged, and not refused."""
    leader, batch = (
        cluster.leader_of(SHARD),
        put_batch(0, {key_of(cluster, b"%d" % client): b""}, session=b"%16d" % client),
    )
    cluster.send_request(leader, write_request(client, SHARD, batch))
    cluster.run(0.1)
    reply = cluster.reply_to(leader, client)
    assert isinstance(reply, WriteReply) or (isinstance(reply, ErrorReply) and isinstance(reply.error, Overloaded))
    return isinstance(reply, WriteReply)


def revisions(cluster: Cluster) -> set[int]:
    return {process.host.replicas[SHARD].machine.revision for process in cluster.processes.values()}


def has_flushed(cluster: Cluster, process: Process) -> bool:
    cluster.send_request(process, StatusRequest(902))
    cluster.settle()
    reply = process.replies.pop()
    assert isinstance(reply, StatusReply)
    return reply.shards[0].has_flushed_session_limits


def kinds(cluster: Cluster) -> list[int]:
    log = cluster.leader_of(SHARD).host.voters[SHARD].log
    return [entry.kind for entry in log.entries(log.first_index, log.last_index + 1, 1 << 20)]


def test_all_replicas_use_the_limit_of_the_leader() -> None:
    cluster = start(2, 1, 3)
    cluster.config = config_with(1)
    cluster.add_learner(101, parent=2)
    assert [write(cluster, client) for client in (1, 2, 3)] == [True, True, False]
    lead(cluster, 3)
    assert [write(cluster, client) for client in (4, 5)] == [True, False]
    lead(cluster, 2)
    assert not write(cluster, 6)
    assert revisions(cluster) == {3}
    assert {process.host.replicas[SHARD].machine.session_count for process in cluster.processes.values()} == {3}
    assert not any(stops(process) for process in cluster.processes.values())


@pytest.mark.parametrize("seconds", [0, 2 * FLUSH_SECONDS], ids=["log", "flushed"])
def test_a_restart_with_another_limit_changes_no_outcome(seconds: int) -> None:
    cluster = start(1, 1, 1)
    cluster.run(seconds)
    assert [write(cluster, client) for client in (1, 2)] == [True, False]
    restart(cluster, 2, 100)
    cluster.run(1)
    assert revisions(cluster) == {1}


def test_different_limits_add_no_entry() -> None:
    cluster = start(1, 2, 3)
    lead(cluster, 2)
    cluster.run(60)
    assert kinds(cluster) == [EntryKind.SESSION_LIMITS] * 2


def test_nothing_is_replicated_while_the_former_level_is_held() -> None:
    cluster = start(1, 1, 1, level=FORMER_LEVEL)
    assert [write(cluster, client) for client in (1, 2)] == [True, False]
    cluster.run(2 * FLUSH_SECONDS)
    assert kinds(cluster) == [EntryKind.NOOP, EntryKind.BATCH, EntryKind.BATCH]
    for process in cluster.processes.values():
        assert process.store.recover().shards[0].state.session_limits is None
        assert not has_flushed(cluster, process)


def test_the_status_tells_when_the_limits_are_flushed_after_an_upgrade() -> None:
    cluster = start(1, 1, 1, level=FORMER_LEVEL)
    cluster.run(2 * FLUSH_SECONDS)
    upgrade(cluster)
    assert kinds(cluster) == [EntryKind.NOOP, EntryKind.SESSION_LIMITS]
    assert not any(has_flushed(cluster, process) for process in cluster.processes.values())
    cluster.run(FLUSH_SECONDS)
    restart(cluster, 2, 100)
    for process in cluster.processes.values():
        assert process.store.recover().shards[0].state.session_limits == session_limits_of(config_with(1).limits)
        assert has_flushed(cluster, process)
    assert kinds(cluster) == [EntryKind.NOOP, EntryKind.SESSION_LIMITS], "a log without earlier writes stays whole"


def test_a_new_replica_does_not_apply_the_writes_from_before_an_upgrade_with_its_own_limit() -> None:
    cluster = start(1, 1, 1, level=FORMER_LEVEL)
    assert [write(cluster, client) for client in (1, 2)] == [True, False]
    upgrade(cluster)
    cluster.run(FLUSH_SECONDS)
    cluster.config = config_with(100)
    learner = cluster.add_learner(101, parent=2)
    cluster.run(2)
    assert revisions(cluster) == {1}
    assert has_flushed(cluster, learner)


def test_a_replica_that_has_refused_a_write_is_stopped_by_the_upgrade() -> None:
    cluster = start(2, 2, 1, level=FORMER_LEVEL)
    assert [write(cluster, client) for client in (1, 2)] == [True, True]
    assert revisions(cluster) == {1, 2}
    upgrade(cluster)
    assert [host for host, process in cluster.processes.items() if stops(process)] == [3]
