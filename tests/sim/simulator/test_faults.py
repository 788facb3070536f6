"""Each kind of fault has its intended effect, and the simulator detects a host that mishandles it."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

import pytest

from shardraft.config import HostConfig, Limits
from shardraft.errors import StorageError
from shardraft.host.identity.incarnations import KnownIncarnations, Start
from shardraft.raft.core import Raft
from shardraft.raft.entry import EntryKind, decode_entry, encode_entry
from shardraft.raft.leader import HUNG_TIMEOUTS, LAST_RESORT_TIMEOUTS, Leader
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.faults.crash_points import SNAPSHOT_POINTS, CrashPoint, Point
from shardraft.sim.report import REFUSED, STOPPED
from shardraft.sim.store import COPY_NONCES, SimStore
from shardraft.types import HostId, ShardId
from shardraft_router.core import RouterLimits
from tests.sim.cluster import Cluster
from tests.sim.disks.test_full_disks import limit_free_space

SMALL_LOG = HostConfig(limits=Limits(log_bytes_max=3_000, log_held_bytes_max=6_000, flush_age_ms_max=100))

Make: TypeAlias = Callable[[Cluster, HostId], SimStore]


def fill(cluster: Cluster, count: int) -> None:
    for number in range(count):
        call = cluster.put(b"filler-%d" % number, b"." * 100)
        cluster.wait(call)
        assert call.error is None


def crashes(cluster: Cluster, point: Point) -> int:
    return cluster.world.effect_counts.get(point.crash, 0)


# Crashes.


@pytest.mark.parametrize("point", [point for point in Point if point not in SNAPSHOT_POINTS])
@pytest.mark.parametrize("times", [1, 3])
@pytest.mark.sweep
def test_a_process_recovers_from_a_crash_at_any_crash_point(point: Point, times: int) -> None:
    cluster = Cluster(config=SMALL_LOG)
    leader = cluster.elect()
    # ``RELEASED`` needs a message that waits for a log write, such as the acknowledgement of a follower.
    host = cluster.followers()[0] if point is Point.RELEASED else leader
    cluster.process(host).crash_point = CrashPoint(point, times, 700_000)
    fill(cluster, 30)
    cluster.run(seconds=1)
    assert crashes(cluster, point) == 1
    assert cluster.process(host).is_up
    cluster.settle()
    assert cluster.get_everywhere(b"filler-29") == b"." * 100


def test_the_restart_after_a_crash_point_does_not_end_a_later_outage() -> None:
    cluster = Cluster()
    world, process = cluster.world, cluster.process(cluster.elect())
    world.crash_point_reached(process, CrashPoint(Point.RELEASED, 1, 700_000))
    world.heal()
    world.crash(process.node)
    cluster.run(seconds=1)
    assert not process.is_up


@pytest.mark.sweep
@pytest.mark.parametrize("point", SNAPSHOT_POINTS)
def test_a_process_recovers_from_a_crash_during_a_snapshot_transfer(point: Point) -> None:
    cluster = Cluster(config=SMALL_LOG)
    cluster.elect()
    behind = cluster.followers()[0]
    cluster.isolate(behind)
    fill(cluster, 80)
    # The leader delegates the snapshot transfer to this follower.
    source = next(host for host in cluster.followers() if host != behind)
    host = source if point is Point.SPOOLED else behind
    cluster.process(host).crash_point = CrashPoint(point, 1, 700_000)
    cluster.world.uncut(list(cluster.world.network.cut))
    cluster.run_until(lambda: crashes(cluster, point) == 1)
    cluster.settle()
    assert cluster.get_everywhere(b"filler-79") == b"." * 100


# Disks that hang.


def hang(cluster: Cluster, host: HostId) -> None:
    cluster.process(host).disk.hang(log=True, state=True)


def test_a_leader_whose_disk_hangs_is_replaced_and_follows_again_when_it_is_released() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    hang(cluster, leader)
    call = cluster.put(b"k", b"v")
    cluster.run(seconds=1.2)
    assert not cluster.leads(leader)
    assert cluster.elect_other_than(leader)
    cluster.wait(call)
    assert call.error is None
    cluster.run(seconds=5)
    assert cluster.world.invariants.counts.hangs > 0
    cluster.heal()
    cluster.settle()
    assert cluster.get_everywhere(b"k") == b"v"


def test_a_hung_disk_also_ends_the_leadership_of_quiescent_groups() -> None:
    """A busy shard detects the hung disk. A quiescent shard writes nothing, and would not detect it on its own."""
    busy, idle = 1, 4
    cluster = Cluster(shards=4)
    leader = cluster.elect(busy)
    cluster.run_until(lambda: cluster.leads(leader, idle))
    cluster.run(seconds=2)
    leading = cluster.host(leader).voters[idle].raft.leading
    assert leading is not None
    assert leading.quiescence.is_quiescent
    hang(cluster, leader)
    cluster.put(key_in(cluster, busy), b"v")
    cluster.run(seconds=1.2)
    assert not cluster.leads(leader, busy)
    assert not cluster.leads(leader, idle)
    assert cluster.elect_other_than(leader, idle)
    cluster.run(seconds=5)
    assert not cluster.leads(leader, idle), "it does not campaign either"
    cluster.heal()
    cluster.settle()
    cluster.run_until(lambda: cluster.leads(leader, idle))


def key_in(cluster: Cluster, shard: ShardId) -> bytes:
    """Return a key that belongs to ``shard``."""
    keys = (b"%d" % number for number in range(10_000))
    return next(key for key in keys if cluster.world.shard_map.locate(key)[0].shard == shard)


def test_a_follower_whose_disk_hangs_causes_no_election() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    hang(cluster, cluster.followers()[0])
    term = cluster.term(leader)
    fill(cluster, 20)
    cluster.run(seconds=10)
    assert cluster.leads(leader)
    assert cluster.term(leader) == term


@pytest.mark.replaces_code
@pytest.mark.parametrize(("hung_followers", "seconds"), [(0, 3), (1, HUNG_TIMEOUTS + 2)])
def test_a_leader_that_keeps_leading_with_a_hung_disk_is_detected(monkeypatch, hung_followers, seconds) -> None:
    monkeypatch.setattr(Leader, "_check_disk", lambda _: False)
    cluster = Cluster()
    for host in (cluster.elect(), *cluster.followers()[:hung_followers]):
        hang(cluster, host)
    cluster.put(b"k", b"v")
    with pytest.raises(SimulationFailure, match="leads shard 1, and its disk has been hanging"):
        cluster.run(seconds=seconds)


@pytest.mark.replaces_code
def test_a_hung_leader_whose_followers_are_full_is_detected_only_after_its_longer_bound(monkeypatch) -> None:
    monkeypatch.setattr(Leader, "_check_disk", lambda _: False)
    cluster = Cluster()
    leader = cluster.elect()
    for host in cluster.followers():
        limit_free_space(cluster, host, 100 << 20)
    cluster.run(seconds=2)
    hang(cluster, leader)
    cluster.delete(b"k")
    cluster.run(seconds=LAST_RESORT_TIMEOUTS - 1)
    with pytest.raises(SimulationFailure, match="leads shard 1, and its disk has been hanging"):
        cluster.run(seconds=3)


@pytest.mark.replaces_code
def test_a_quiescent_leader_that_ignores_a_hung_disk_is_detected_as_soon_as_a_busy_one(monkeypatch) -> None:
    monkeypatch.setattr(Raft, "host_write_is_late", lambda raft, _, now_us: raft.advance(now_us))
    cluster = Cluster(shards=4)
    leader = cluster.elect()
    cluster.run_until(lambda: cluster.leads(leader, 4))
    cluster.run(seconds=3)
    hang(cluster, leader)
    cluster.delete(key_in(cluster, 1))
    with pytest.raises(SimulationFailure, match="leads shard 4, and its disk has been hanging"):
        cluster.run(seconds=3)


def test_no_process_starts_on_a_disk_that_hangs() -> None:
    cluster = Cluster()
    follower = next(host for host in cluster.followers() if host != cluster.elect())
    hang(cluster, follower)
    cluster.crash(follower)
    cluster.restart(follower)
    assert not cluster.process(follower).is_up
    cluster.heal()
    cluster.settle()


# Disk corruption.


def test_a_host_with_a_corrupt_entry_stays_down_until_its_disk_is_repaired() -> None:
    cluster = Cluster()
    fill(cluster, 5)
    follower = cluster.followers()[0]
    store = cluster.process(follower).disk.store
    store.flipped = store.logs[1].encoded[2]
    cluster.crash(follower)
    cluster.restart(follower)
    assert not cluster.process(follower).is_up
    assert cluster.world.effect_counts == {STOPPED: 1}
    fill(cluster, 5)
    cluster.heal()
    cluster.settle()


def test_a_host_stops_when_it_reads_a_corrupt_value() -> None:
    cluster = Cluster(config=SMALL_LOG)
    cluster.write(b"k", b"v")
    leader = cluster.elect()
    store = cluster.process(leader).disk.store
    cluster.run_until(lambda: bool(store.states[1].items))
    (store.flipped,) = store.states[1].items.values()
    assert cluster.read(b"k") == b"v", "from another leader, and never the damaged value"
    assert cluster.world.effect_counts == {STOPPED: 1}
    assert not cluster.process(leader).is_up


@pytest.mark.replaces_code
def test_corruption_that_passes_the_checksum_is_detected_by_the_applied_hash(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(config=HostConfig(limits=Limits(flush_age_ms_max=60_000)))
    fill(cluster, 5)
    follower = cluster.followers()[0]
    store = cluster.process(follower).disk.store
    store.flipped = store.logs[1].encoded[4]

    def unnoticed(self: SimStore, encoded: bytes, shard: int) -> bytes:
        entry = decode_entry(encoded, shard)
        payload = entry.payload[:-1] + b"!" if encoded is self.flipped else entry.payload
        return encode_entry(shard, entry.index, entry.term, EntryKind(entry.kind), entry.time_us, payload).encoded

    monkeypatch.setattr(SimStore, "_checked", unnoticed)
    cluster.crash(follower)
    cluster.restart(follower)
    with pytest.raises(SimulationFailure, match="another hash"):
        cluster.run(seconds=3)


def test_a_store_that_fails_without_a_damaged_disk_is_a_bug() -> None:
    cluster = Cluster()
    with pytest.raises(SimulationFailure, match="stopped: a gap"):
        cluster.world.disk_failed(cluster.process(cluster.elect()), StorageError("a gap"))


# Outdated and emptied disks.


def an_old_copy(cluster: Cluster, host: HostId) -> SimStore:
    """Return a copy of the host's disk, after restarting the host so that all peers know a later incarnation."""
    copy = cluster.process(host).disk.store.old_copy()
    cluster.crash(host)
    cluster.restart(host)
    cluster.settle()
    cluster.run(seconds=1)
    return copy


def an_empty_disk(cluster: Cluster, host: HostId) -> SimStore:
    return SimStore(cluster.world.shard_map.cluster_id, host, cluster.world.shard_map, first_nonce=2 * COPY_NONCES)


@pytest.mark.parametrize("make", [an_old_copy, an_empty_disk])
def test_a_host_on_an_outdated_or_empty_disk_is_refused_permanently(make: Make) -> None:
    cluster = Cluster()
    fill(cluster, 5)
    follower = cluster.followers()[0]
    store = make(cluster, follower)
    cluster.world.impersonate(follower, store)
    cluster.run(seconds=1)
    assert cluster.world.effect_counts == {REFUSED: 1}
    assert not cluster.process(follower).is_up
    assert "the disk was wiped or is an old copy" in store.superseded
    with pytest.raises(StorageError, match="refused by another host"):
        store.recover()
    fill(cluster, 5)
    cluster.heal()
    cluster.settle()
    assert cluster.get_everywhere(b"filler-4") == b"." * 100


@pytest.mark.replaces_code
@pytest.mark.parametrize("make", [an_old_copy, an_empty_disk])
def test_a_host_that_is_admitted_with_an_outdated_or_empty_disk_is_detected(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(KnownIncarnations, "check_start", lambda met, host, start: False)
    cluster = Cluster()
    follower = cluster.followers()[0]
    cluster.settle()
    cluster.world.impersonate(follower, make(cluster, follower))
    with pytest.raises(SimulationFailure, match="which does not run from its newest disk"):
        cluster.run(seconds=1)


def test_a_host_that_is_refused_on_its_newest_disk_is_detected() -> None:
    cluster = Cluster()
    follower = next(host for host in cluster.followers() if host != cluster.elect())
    cluster.crash(follower)
    others = [process for process in cluster.world.voters() if process.node != follower]
    others[0].disk.store.known_starts.check_start(follower, Start(99, 1))
    cluster.restart(follower)
    with pytest.raises(SimulationFailure, match="runs from its newest disk and is refused"):
        cluster.run(seconds=1)


def test_hosts_remember_the_incarnations_of_peers_across_restarts() -> None:
    cluster = Cluster()
    cluster.settle()
    cluster.run(seconds=1)
    store = an_empty_disk(cluster, 1)
    cluster.crash(2, 3)
    cluster.restart(2, 3)
    cluster.world.impersonate(1, store)
    cluster.run(seconds=1)
    assert cluster.world.effect_counts[REFUSED] == 1


def test_a_new_client_gets_the_remaining_hosts_once_all_founders_are_lost():
    world = Cluster(hosts=1, spares=1).world

    def seeds_of_new_client():
        return [link.endpoint for link in world.add_client(RouterLimits()).core._links.seeds]

    assert seeds_of_new_client() == [world.processes[1].endpoint]
    world.absent.add(1)
    assert seeds_of_new_client() == [world.processes[2].endpoint]
