"""How a host handles the requests of ``backup`` and ``recover``, including those that it must refuse."""

from __future__ import annotations

from typing import Any

import attrs
import pytest

from shardraft.admin.recover import can_elect
from shardraft.errors import Conflict, InvalidArgument, Overloaded, Unavailable
from shardraft.host.control.backups import (
    APPLY_US_MAX,
    DROP_REASONS_MAX,
    FETCH_IDLE_US_MAX,
    FETCHES_MAX,
    PINNED_BYTES_MIN,
    SPOOLING_BYTES_MAX,
)
from shardraft.host.disk.free_space import FreeSpace
from shardraft.host.events import ConnectionClosed, DiskSpace, HostsFenced, RequestReceived
from shardraft.host.turn import DiskUsage
from shardraft.requests import ClientRequest, ErrorReply
from shardraft.requests.recovery import (
    RESUME_US_MAX,
    FenceRequest,
    FetchRequest,
    ForceRecoverRequest,
    InventoryRequest,
    PauseRequest,
    PinRequest,
    RecoveryReply,
    ReplicaInfo,
    StageRequest,
)
from shardraft.requests.table import REQUEST_KINDS
from shardraft.shards.lineage import NUMBERS_GAP, NUMBERS_PER_SECOND, first_number
from shardraft.types import TERM_MAX, Member, Membership
from tests.host.cluster import Cluster, put_batch, write_request

KEY, VALUE = b"\0\0key", b"value" * 2000
FORCE_RECOVER = ForceRecoverRequest(1, 1, lineage=0, start=NUMBERS_GAP, term=1000, last_replica=1000)
NOW_US = 1_800_000_000_000_000


@pytest.fixture
def cluster() -> Cluster:
    """A cluster with one key written, of which only host 1 has survived."""
    hosts = Cluster(shards=1)
    hosts.run(3)
    hosts.send_request(hosts.leader_of(1), write_request(99, 1, put_batch(1, {KEY: VALUE})))
    hosts.run(1)
    del hosts.processes[2], hosts.processes[3]
    return hosts


def send_request(cluster: Cluster, request: ClientRequest, connection: int = 1, seconds: float = 0.2) -> Any:
    """Send a request to host 1, and return the reply, or the class of the error if it was refused."""
    process = cluster.processes[1]
    process.replies.clear()
    process.host.step(RequestReceived(cluster.now_us, connection, request))
    cluster.run(seconds)
    (reply,) = process.replies
    return type(reply.error) if isinstance(reply, ErrorReply) else reply


def test_backup_snapshots_are_limited_and_dropped_on_disconnect_or_idle_timeout(cluster: Cluster) -> None:
    process, first = cluster.processes[1], FetchRequest(1, 1, 0, index_min=2)
    for connection in range(1, FETCHES_MAX + 1):
        assert send_request(cluster, first, connection).chunks > 1
    assert send_request(cluster, first, 9) is Overloaded
    process.host.step(ConnectionClosed(cluster.now_us, 1))
    assert send_request(cluster, first, 9).index == 2
    cluster.now_us += FETCH_IDLE_US_MAX
    cluster.run(1)
    assert not process.store._spooled
    assert send_request(cluster, FetchRequest(1, 1, 1), 9) is Conflict


RESUMABLE = FetchRequest(1, 1, 0, index_min=2, is_resumable=True)


def drop_reason(cluster: Cluster, fetch_id: int) -> str:
    assert send_request(cluster, PauseRequest(1, fetch_id=fetch_id), 99) is Conflict
    return str(cluster.processes[1].replies[0].error)


@pytest.mark.parametrize("has_noticed", [False, True])
def test_even_the_last_chunk_can_be_fetched_again_on_a_new_connection(cluster: Cluster, has_noticed: bool) -> None:
    first = send_request(cluster, RESUMABLE)
    last = FetchRequest(1, 1, first.chunks - 1, fetch_id=first.fetch_id)
    data = send_request(cluster, last).data
    if has_noticed:
        cluster.processes[1].host.step(ConnectionClosed(cluster.now_us, 1))
    assert send_request(cluster, last, 2).data == data
    cluster.now_us += 2 * RESUME_US_MAX
    cluster.run(0.2)
    assert send_request(cluster, last, 2).data == data


def test_a_delayed_request_on_the_former_connection_does_not_disturb_a_resumed_backup() -> None:
    hosts = Cluster(shards=2)
    hosts.run(3)
    fetch_id = send_request(hosts, PinRequest(1, ((1, 0), (2, 0)), is_resumable=True)).fetch_id
    for shard in (1, 2):
        chunks = send_request(hosts, FetchRequest(1, shard, 0, fetch_id=fetch_id), 2).chunks
        send_request(hosts, FetchRequest(1, shard, chunks - 1, fetch_id=fetch_id), 2)
    assert send_request(hosts, FetchRequest(1, 1, 1, fetch_id=fetch_id), 1) is Conflict
    assert send_request(hosts, FetchRequest(1, 2, 0, fetch_id=fetch_id), 2).fetch_id == fetch_id


@pytest.mark.parametrize("is_resumable", [False, True])
def test_only_a_resumable_snapshot_outlives_its_connection_and_not_for_long(cluster: Cluster, is_resumable) -> None:
    process = cluster.processes[1]
    first = send_request(cluster, attrs.evolve(RESUMABLE, is_resumable=is_resumable))
    process.host.step(ConnectionClosed(cluster.now_us, 1))
    cluster.now_us += RESUME_US_MAX - 1_000_000
    cluster.run(0.5)
    assert bool(process.store._spooled) == is_resumable
    cluster.run(2)
    assert not process.store._spooled
    if is_resumable:
        assert drop_reason(cluster, first.fetch_id) == "the connection was broken for 30 s"


@pytest.mark.parametrize("lacks", ["a place", "disk space"])
def test_a_new_backup_evicts_a_disconnected_one_only_if_it_lacks_room(cluster: Cluster, lacks: str) -> None:
    host = cluster.processes[1].host
    first = send_request(cluster, RESUMABLE)
    host.step(ConnectionClosed(cluster.now_us, 1))
    for connection in range(2, FETCHES_MAX + 1 if lacks == "a place" else 3):
        send_request(cluster, RESUMABLE, connection)
    assert 1 in host.backups.fetches
    if lacks == "disk space":
        host.step(DiskSpace(cluster.now_us, DiskUsage(host.config.limits.disk_free_bytes_min // 2, state_bytes=1000)))
    assert send_request(cluster, RESUMABLE, 9).chunks
    assert "another backup evicted" in drop_reason(cluster, first.fetch_id)


def test_a_host_remembers_only_the_latest_reasons_for_dropping_snapshots(cluster: Cluster) -> None:
    ids = [
        send_request(cluster, PinRequest(1, ((1, 2),), is_resumable=True)).fetch_id for _ in range(DROP_REASONS_MAX + 2)
    ]
    assert "no longer has" in drop_reason(cluster, ids[0])
    assert "another backup" in drop_reason(cluster, ids[1])


def test_all_pinned_snapshots_are_spooled_ahead_of_the_client() -> None:
    hosts = Cluster(shards=70)
    store = hosts.processes[1].store
    del hosts.processes[2], hosts.processes[3]
    send_request(hosts, PinRequest(1, tuple((shard, 0) for shard in store.states)), seconds=1)
    assert (len(store._spooled), len(store._pinned)) == (70, 0)
    send_request(hosts, PinRequest(1))
    assert store._spooled == store._pinned == {}


@pytest.mark.parametrize("at_once", [1, 2, 4])
def test_small_snapshots_are_spooled_several_at_once(at_once) -> None:
    hosts = Cluster(shards=5)
    host = hosts.processes[1].host
    host.step(DiskSpace(hosts.now_us, DiskUsage(1 << 40, state_bytes=5 * SPOOLING_BYTES_MAX // at_once)))
    host.backups.pin(1, PinRequest(1, tuple((shard, 0) for shard in host.replicas)), hosts.now_us)
    host.backups.turn(hosts.now_us)
    assert len(host.outbox.snapshots) == at_once


def test_a_pin_stays_while_it_is_kept_alive_and_disk_space_lasts(cluster: Cluster) -> None:
    host, store = cluster.processes[1].host, cluster.processes[1].store
    reserve = host.config.limits.disk_free_bytes_min // 2
    host.step(DiskSpace(cluster.now_us, DiskUsage(reserve + 1000, state_bytes=1000)))
    send_request(cluster, PinRequest(1, ((1, 2),)))
    for _ in range(3):
        cluster.now_us += FETCH_IDLE_US_MAX // 2
        send_request(cluster, PauseRequest(1))
    assert (len(store._spooled), len(store._pinned)) == (0, 1)
    assert send_request(cluster, FetchRequest(1, 1, 0, index_min=2)).index == 2
    send_request(cluster, PinRequest(1, ((1, 2),)))
    host.step(DiskSpace(cluster.now_us, DiskUsage(reserve)))
    cluster.run(0.1)
    assert store._spooled == store._pinned == {}


@pytest.mark.parametrize(("state_bytes", "allowed"), [(1000, PINNED_BYTES_MIN), (1 << 30, 1 << 29)])
def test_a_pin_that_waits_for_its_client_is_dropped_if_it_inflates_the_state_file(cluster, state_bytes, allowed):
    host, store = cluster.processes[1].host, cluster.processes[1].store

    def is_pinned_at(unused_bytes):
        reserve = FreeSpace(DiskUsage(0, unused_bytes, state_bytes), host.config.limits).outside_bytes_min
        usage = DiskUsage(reserve + state_bytes, unused_bytes, state_bytes)
        host.step(DiskSpace(cluster.now_us, usage))
        cluster.run(0.1)
        return bool(store._pinned)

    assert not is_pinned_at(0)
    for unused_bytes in (allowed, allowed + 1):  # The second attempt may reuse the free pages, but not add more.
        send_request(cluster, PinRequest(1, ((1, 2),)))
        assert is_pinned_at(unused_bytes)
        assert not is_pinned_at(unused_bytes + 1)


def test_a_snapshot_that_cannot_be_made_is_refused(cluster: Cluster) -> None:
    assert send_request(cluster, FetchRequest(1, 7, 0)) is Unavailable
    assert send_request(cluster, FetchRequest(1, 1, 0, index_min=500), seconds=APPLY_US_MAX / 1e6 + 3) is Unavailable
    cluster.processes[1].store.snapshot_space_bytes = 0
    assert send_request(cluster, FetchRequest(1, 1, 0)) is Overloaded


@pytest.mark.parametrize(
    "mistake",
    [{"shard": 7}, {"start": 1}, {"start": TERM_MAX}, {"term": 0}, {"last_replica": 0}, {"others": (Member(9, 1),)}],
)
def test_an_invalid_force_recover_request_changes_nothing(cluster: Cluster, mistake: dict[str, Any]) -> None:
    before = send_request(cluster, InventoryRequest(1))
    assert send_request(cluster, attrs.evolve(FORCE_RECOVER, **mistake)) is InvalidArgument
    assert send_request(cluster, InventoryRequest(1)) == before


def test_a_bad_snapshot_loses_no_data_and_a_competing_recovery_is_refused(cluster: Cluster) -> None:
    send_request(cluster, StageRequest(1, 1, 0, b"no chunk"))
    assert send_request(cluster, attrs.evolve(FORCE_RECOVER, staged_index=5, staged_term=1)) is Conflict
    assert [held.last_index for held in send_request(cluster, InventoryRequest(1)).holdings] == [2]
    assert send_request(cluster, FORCE_RECOVER) == RecoveryReply(1)
    assert send_request(cluster, attrs.evolve(FORCE_RECOVER, start=2 * NUMBERS_GAP, term=2000)) is Conflict
    stored = cluster.leader_of(1).host.voters[1].machine.get(KEY)
    assert stored is not None
    assert (stored.revision, stored.value) == (1, VALUE)


def test_a_host_without_a_replica_accepts_the_retry_of_a_recovery_whose_snapshot_was_rejected() -> None:
    hosts = Cluster(hosts=2, shards=2, voters_max=1)
    hosts.run(3)
    (shard,) = hosts.processes.pop(2).host.replicas
    request = attrs.evolve(FORCE_RECOVER, shard=shard)
    assert send_request(hosts, attrs.evolve(request, staged_index=5, staged_term=1)) is Conflict
    assert send_request(hosts, request) == RecoveryReply(1)
    voter = hosts.leader_of(shard).host.voters[shard]
    assert voter.raft.replica == voter.machine.last_replica == request.last_replica + 1


def test_a_joint_configuration_needs_a_majority_of_each_half() -> None:
    joint = Membership(tuple(Member(each, each) for each in range(1, 6)), (1, 2, 3), (3, 4, 5))
    held = {each: ReplicaInfo(each, 1, 0, 1, 9, 9, 0, 5, each, joint, may_stand=True) for each in range(1, 6)}
    assert not can_elect([held[1], held[2], held[3]])
    assert can_elect([held[2], held[3], held[4]])


def test_each_recovery_epoch_starts_above_all_earlier_ones_whichever_it_derives_from() -> None:
    starts = [5000]
    for minute, parent in enumerate([0, 0, 1, 1, 3, 0]):
        starts.append(first_number(starts[parent] + 1000, NOW_US + minute * 60_000_000))
        assert starts[-1] >= starts[-2] + 60 * NUMBERS_PER_SECOND
    assert starts[-1] < 2**53


@pytest.mark.parametrize("highest", [5000, first_number(0, NOW_US)])
def test_a_recovery_epoch_starts_above_the_old_counters_even_if_the_clock_is_far_behind(highest: int) -> None:
    assert first_number(highest, 20_000_000) > first_number(highest, 10_000_000) >= highest + NUMBERS_GAP


def test_every_declared_request_has_a_handler(cluster):
    assert set(cluster.processes[1].host.clients._dispatch) == set(REQUEST_KINDS)


def test_fencing_refuses_connected_hosts_and_replies_only_when_it_is_durable(cluster):
    host = cluster.processes[1].host
    host.fencing.is_connected = lambda peer: peer == 2
    for hosts in ((1,), (3, 2)):
        assert send_request(cluster, FenceRequest(1, hosts)) is Conflict
    assert send_request(cluster, FenceRequest(1, (3,), is_trial=True)) == RecoveryReply(1)

    host.step(RequestReceived(cluster.now_us, 1, FenceRequest(2, (3,))))
    turn = host.begin_turn(cluster.now_us)
    assert ([each.hosts for each in turn.fences], turn.replies) == ([(3,)], ())
    host.step(HostsFenced(cluster.now_us, turn.fences[0]))
    assert host.begin_turn(cluster.now_us).replies == ((1, (RecoveryReply(2),)),)


def test_a_refused_fence_suggests_the_clients_network_before_stopping_a_working_host(cluster):
    host = cluster.processes[1].host
    host.fencing.is_connected = lambda peer: True
    host.step(RequestReceived(cluster.now_us, 1, FenceRequest(1, (2,), is_trial=True)))
    ((_, (reply,)),) = host.begin_turn(cluster.now_us).replies
    text = str(reply.error)
    assert text.index("is not lost") < text.index("this client's network") < text.index("permanently")
