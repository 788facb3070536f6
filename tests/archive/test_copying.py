"""The copying procedure and the hosts' side of it, in a simulated cluster."""

from contextlib import suppress

import attrs
import pytest

from shardraft.admin.operations import compact
from shardraft.admin.procedure import request_one
from shardraft.archive import copying
from shardraft.archive.copying import Copier
from shardraft.config import HostConfig, Limits
from shardraft.errors import Conflict, InvalidArgument, Unavailable
from shardraft.host.control.archivers import ARCHIVER_IDLE_US_MAX, ENTRIES_BYTES_MAX
from shardraft.requests.archive import ArchivedReply, ArchivedRequest, EntriesReply, EntriesRequest
from shardraft.sim.operators.procedures import SimAdmin
from shardraft.sim.scenarios.addresses import AddressChanges
from shardraft.sim.scenarios.moved_peers import MovedPeers
from tests.sim.cluster import Cluster
from tests.sim.splits.split_scenarios import BOUNDARY, CHILD, PARENT, WALL_US, RecoveryScene


class Archive:
    """An archive in memory, which checks the invariants of each segment."""

    def __init__(self, cluster=None, **options):
        self.cluster = cluster or Cluster(**options)
        self.cluster.settle()
        self.endpoints = [each.endpoint for each in self.cluster.world.voters()]
        self.run = SimAdmin(self.cluster.world, self.endpoints).run
        self.clock_error_us, self.pages = 0, []
        self.copier = Copier(self.endpoints, self.clock)
        self.run(self.copier.find_leaders())
        self.add_base()

    def clock(self):
        return WALL_US + self.cluster.world.agenda.now_us + self.clock_error_us

    def add_base(self):
        leaders = [self.cluster.world.leader_of(each.shard) for each in self.copier.shard_map.shards]
        shards = zip(leaders, self.copier.shard_map.shards, strict=True)
        self.states = [leader.host.replicas[each.shard].machine.state() for leader, each in shards]
        self.copier.use_base(self.copier.describe_base(b"", b"", self.clock(), self.states, b"", self.clock()))

    def copy(self):
        before = dict(self.copier.positions)
        segment = self.run(self.copier.copy_round())
        self.pages += segment.pages
        self.copier.stored = segment.positions
        for position in segment.positions:
            pages = [page for page in segment.pages if page.shard == position.shard]
            if pages:
                old = before[position.shard]
                indexes = [entry.index for page in pages for entry in page.entries()]
                assert indexes == list(range(old.index + 1, position.index + 1))
                dates = [page.date_of(entry) for page in pages for entry in page.entries()]
                assert dates == sorted(dates)
                assert dates[0] >= max(old.floor_us, old.complete_us + 1)
        return segment

    def write(self, value, key=b"key"):
        """Return the dates before and after the write."""
        before_us = self.clock()
        self.cluster.write(key, value)
        return before_us, self.clock()

    def dates_of(self, value):
        """Return the earliest and the latest date at which the archive says that ``value`` was written."""
        page, entry = next((page, each) for page in self.pages for each in page.entries() if value in each.encoded)
        return page.date_of(entry) - page.uncertainty_us, page.date_of(entry)

    def compact(self, *hosts):
        self.cluster.run(seconds=0.5)
        for host in hosts or self.cluster.members():
            self.run(compact(1, host))


def assert_dated(dates, written, *, within_us):
    drift_us = 10_000  # The simulated hosts' clocks drift.
    assert dates[0] - drift_us <= written[1]
    assert written[0] <= dates[1] + drift_us
    assert dates[1] - dates[0] <= within_us


def test_entries_that_are_copied_much_later_have_their_own_dates():
    archive = Archive()
    archive.cluster.run(seconds=5)
    written = archive.write(b"accident")
    archive.cluster.run(seconds=5)
    archive.copy()
    assert_dated(archive.dates_of(b"accident"), written, within_us=50_000)
    assert archive.copier.newest_date(archive.states) < archive.copier.base.taken_us + 50_000


def test_an_outage_makes_dates_late_by_at_most_their_uncertainty():
    archive = Archive()
    before = archive.write(b"before")
    archive.cluster.crash(1, 2, 3)
    archive.cluster.run(seconds=5)
    with pytest.raises(Unavailable):
        archive.copy()
    archive.cluster.restart(1, 2, 3)
    after = archive.write(b"after")
    archive.cluster.run(seconds=2)
    archive.copy()
    assert archive.dates_of(b"before")[1] > before[1] + 5_000_000
    assert_dated(archive.dates_of(b"before"), before, within_us=after[1] - before[0])
    assert_dated(archive.dates_of(b"after"), after, within_us=50_000)
    assert archive.copier.newest_date(archive.states, written_us=before[0]) == before[0]


def test_dates_do_not_decrease_when_the_clock_is_set_back():
    archive = Archive()
    archive.write(b"first")
    archive.copy()
    archive.clock_error_us = -60_000_000
    written = archive.write(b"second")
    archive.copy()
    assert archive.dates_of(b"second")[1] > archive.dates_of(b"first")[1]
    assert_dated(archive.dates_of(b"second"), written, within_us=61_000_000)
    archive.add_base()
    assert archive.copier.base.valid_us >= archive.dates_of(b"second")[1]


def test_a_resumed_copier_follows_a_split_a_move_and_an_election():
    archive = Archive(spares=1, splits=True)
    cluster = archive.cluster
    cluster.split(PARENT, BOUNDARY)
    cluster.settle()
    cluster.change_members(add=4, remove=cluster.followers()[0])
    cluster.crash(cluster.leader())
    for number in range(8):
        archive.write(b"value-%d" % number, b"key-%d" % number)
    for _ in range(2):
        archive.copier = Copier(archive.endpoints, archive.clock, archive.copy().positions, archive.copier.base)
    assert {page.shard for page in archive.pages} == {PARENT, CHILD}
    assert all(archive.dates_of(b"value-%d" % number)[0] < archive.copier.complete_us for number in range(8))


@pytest.mark.parametrize("moves", [[(1,), (2,), (3,)], [(1, 2, 3)]])
def test_a_running_copier_follows_hosts_to_new_addresses(moves):
    archive = Archive()
    world = archive.cluster.world
    archive.copier = Copier([*archive.endpoints, "moved1:7000"], archive.clock, base=archive.copier.base)
    world.reassigned["moved1:7000"] = world.processes[1]
    world.vacated.add("moved1:7000")
    archive.copy()
    world.vacated.clear()
    changes, peers = AddressChanges(world), MovedPeers(world)
    for hosts in moves:
        changes._move({world.processes[host]: f"moved{host}:7000" for host in hosts}, peers)
        archive.cluster.run(seconds=10)
        with suppress(Unavailable):  # The first round after a complete move finds out that no host answers.
            archive.copy()
        moved_us = archive.clock()
        archive.copy()
        assert archive.copier.complete_us >= moved_us


def test_a_shard_without_a_leader_holds_up_no_other():
    archive = Archive(shards=2)
    archive.cluster.world.silenced.add(2)
    archive.cluster.crash(archive.cluster.leader(2))
    archive.cluster.run(seconds=3)
    began_us = archive.clock()
    assert [each.complete_us >= began_us for each in archive.copy().positions] == [True, False]
    assert list(archive.copier.failures) == [2]
    assert archive.copier.complete_us < began_us
    archive.copier = Copier(archive.endpoints, archive.clock)
    assert [each.complete_us > 0 for each in archive.copy().positions] == [True, False]
    archive.cluster.world.silenced.clear()
    archive.cluster.elect(2)
    assert [each.complete_us > 0 for each in archive.copy().positions] == [True, True]


def test_compaction_on_request_spares_only_a_running_archiver():
    archive = Archive()
    archive.copy()
    archive.write(b"spared")
    archive.compact()
    assert archive.copy().pages
    assert not archive.copier.needs_base
    archive.write(b"only on followers")
    archive.cluster.run(seconds=ARCHIVER_IDLE_US_MAX / 1e6 + 1)
    archive.compact(archive.cluster.leader())
    assert archive.copy().pages
    archive.write(b"lost")
    archive.cluster.run(seconds=ARCHIVER_IDLE_US_MAX / 1e6 + 1)
    archive.compact()
    assert not archive.copy().pages
    assert (archive.copier.needs_base, archive.copier.complete_us) == (True, 0)


def test_automatic_compaction_leaves_a_gap_that_a_new_base_ends():
    archive = Archive(splits=True, config=HostConfig(limits=Limits(log_bytes_max=2_000, flush_age_ms_max=100)))
    archive.copy()
    archive.cluster.split(PARENT, BOUNDARY)
    for number in range(40):
        archive.write(bytes(400), b"key-%d" % number)
    archive.cluster.run(seconds=11)
    assert [each.gap_index > 0 for each in archive.copy().positions] == [True, True]
    archive.write(b"during the base")
    positions = archive.copy().positions
    assert archive.dates_of(b"during the base")
    assert Copier([], archive.clock, positions, archive.copier.base).needs_base
    archive.add_base()
    assert not archive.copier.needs_base


def test_a_recovery_needs_a_new_base_and_can_remove_a_shard():
    scene = RecoveryScene()
    archive = Archive(scene.cluster)
    scene.cluster.isolate(scene.c)
    scene.split()
    assert len(archive.copy().positions) == 2
    scene.lose(*scene.learners)
    scene.recover()
    archive.copy()
    archive.copy()
    assert archive.copier.needs_base
    archive.add_base()
    assert [each.shard for each in archive.copy().positions] == [PARENT]
    assert (archive.copier.needs_base, archive.copier.failures) == (False, {})


def test_other_session_limits_need_a_new_base_unless_they_are_replicated():
    copier = Archive().copier
    assert copier.base.limits.applied_to(Limits()) == Limits()
    other = attrs.evolve(copier.base, limits=attrs.evolve(copier.base.limits, sessions_max=7))
    copier.use_base(other)
    assert not copier.needs_base
    copier.use_base(attrs.evolve(other, has_replicated_limits=False))
    assert copier.needs_base


@pytest.mark.parametrize("change", [{"index": 1000}, {"checksum": 1}])
def test_a_log_with_another_history_is_refused(change):
    archive = Archive()
    archive.write(b"value")
    archive.copier.positions[1] = attrs.evolve(archive.copier.positions[1], **change)
    with pytest.raises(Conflict, match="does not continue the archive"):
        archive.copy()


def test_pages_and_rounds_are_limited(monkeypatch):
    monkeypatch.setattr(copying, "ROUND_BYTES_MAX", 1)
    archive = Archive(hosts=1, shards=copying.PAGES_IN_FLIGHT_MAX + 1)
    for number in range(30):
        archive.write(bytes(ENTRIES_BYTES_MAX // 3), b"key-%d" % number)
    assert len(archive.copy().pages) == copying.PAGES_IN_FLIGHT_MAX
    while archive.copier.is_behind:
        archive.copy()
    assert {page.last - page.first for page in archive.pages} <= {0, 1}
    assert sum(page.last - page.first + 1 for page in archive.pages) == 30


def test_invalid_requests_fail_alone():
    archive = Archive(hosts=1)
    (endpoint,) = archive.endpoints
    for first, last in ((0, 0), (0, 2**64 - 1), (2, 1), (2**64 - 1, 2**64 - 1)):
        assert archive.run(request_one(endpoint, EntriesRequest(0, 1, first, last), EntriesReply)).data == b""
    with pytest.raises(Unavailable, match="does not serve shard 9"):
        archive.run(request_one(endpoint, EntriesRequest(0, 9, 1, 1), EntriesReply))
    with pytest.raises(InvalidArgument, match="one index for each shard"):
        archive.run(request_one(endpoint, ArchivedRequest(0, (1,), (), 0), ArchivedReply))
