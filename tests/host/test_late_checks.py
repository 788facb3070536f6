"""A large renewal across shards holds its keys at once and reads them afterwards, so that it delays no other call."""

import attrs
import pytest

from shardraft.errors import DeadlineExceeded
from shardraft.host.transactions.late_checks import LATE_CHECK_OPERATIONS_MIN, LateChecks
from shardraft.host.transactions.messages import Vote
from shardraft.kv.commands import ANY_REVISION, FOUND_EXPIRING, IF_PERMANENT, KEEP, PUT_EXPIRING, Outcome, with_ttl
from shardraft.kv.prefetch import PREFETCH_TURN_BYTES_MAX
from shardraft.kv.transactions.steps import Apply, Status
from shardraft.kv.transactions.table import Hold, TransactionTable
from shardraft.raft.messages import AppendEntries
from shardraft.requests.error_texts import Reason, has_reason
from shardraft.shards.keyspace import prefix_range
from tests.host.test_cold_writes import crash, pass_time, renewals, transfer
from tests.host.test_parallel_commits import holds, transfer_leadership
from tests.host.test_range_transactions import has
from tests.host.test_slow_reads import ColdCluster
from tests.host.transacting import TransactingCluster, batch_of, put, write_request

pytestmark = pytest.mark.heavy

SHARDS = (1, 2, 3)


class RenewingCluster(ColdCluster):
    def __init__(self, ttl_ms=60_000):
        super().__init__(ttl_ms)
        self.keys = [key for keys in self.rows.values() for key in keys]

    def is_checked_late(self, operations):
        done = self.transact(*operations, settle=False)
        records = self.machine(1).transactions.records
        while not records:
            self.turn_all()
        (record,) = records.values()
        self.finish()
        assert Outcome.CONFLICT not in done().result.outcomes
        return record.begin.is_checked_late

    def turn_all(self):
        for process in self.processes.values():
            self.turn(process)


@pytest.fixture
def paused(monkeypatch):
    """The shards whose leaders make no progress with their late checks."""
    shards, advance = set(), LateChecks.advance
    monkeypatch.setattr(LateChecks, "advance", lambda self: [] if self._machine.shard in shards else advance(self))
    return shards


@pytest.mark.parametrize("shard", SHARDS)
def test_gets_and_puts_overtake_a_renewal_that_reads_the_disk(shard):
    cluster = RenewingCluster()
    cluster.transact(put(cluster.a), put(cluster.b), put(cluster.c))  # From now on, all shards are prepared early.
    renewed = cluster.transact(*renewals(cluster.keys), settle=False)
    for _ in range(4):
        cluster.turn_all()
    written = cluster.write(put(cluster.key(shard, b"other")), settle=False)
    read = cluster.read(cluster.rows[shard][0], settle=False)
    for _ in range(8):
        cluster.turn_all()
    assert written().result.outcomes == bytes([Outcome.WRITTEN])
    assert list(read().values) == cluster.rows[shard][:1]
    assert renewed() is None
    cluster.finish()
    assert set(renewed().result.outcomes) == {Outcome.KEPT}


def test_a_renewal_that_is_sent_as_a_transaction_may_have_only_one_shard():
    cluster = RenewingCluster()
    renewed = cluster.transact(*renewals(cluster.rows[1]))
    cluster.finish()
    assert set(renewed().result.outcomes) == {Outcome.KEPT}


def test_snapshot_reads_and_a_late_check_take_turns():
    cluster = RenewingCluster()
    keys = cluster.rows[1][:20] + cluster.rows[2][:20]
    renewed, reads, overtaking = cluster.transact(*renewals(cluster.keys), settle=False), [], 0
    leaders = cluster.leader_of(2).host.transactions._leaders
    for _ in range(300):
        if sum(read() is None for read in reads) < 4:
            reads.append(cluster.snapshot(*keys, settle=False))
        cluster.turn_all()
        if 2 in leaders and leaders[2].checks.parts:
            overtaking = sum(read() is not None for read in reads)
    assert overtaking
    assert set(renewed().result.outcomes) == {Outcome.KEPT}


def test_a_check_reads_a_limited_size_in_each_turn_and_keeps_no_values():
    cluster = TransactingCluster(1)
    keys = [cluster.key(1, b"%d" % number) for number in range(PREFETCH_TURN_BYTES_MAX // (1 << 20) + 1)]
    for key in keys:
        cluster.write(put(key, bytes(1 << 20)))
    cluster.machine(1).transactions.add_hold(Hold((2, 256), dict.fromkeys(keys, False), 1, 0))
    checks = LateChecks(cluster.machine(1))
    checks.start((2, 256), batch_of(0, renewals(keys)))
    assert not checks.advance()
    assert {stored.value for stored in checks.parts[2, 256].found.values()} == {b""}
    assert checks.advance() == [(2, Vote(256, Status.CHECKED))]


def keep_leader(cluster, shard):
    pass


@pytest.mark.replaces_code
@pytest.mark.parametrize("kind", [KEEP, PUT_EXPIRING])
@pytest.mark.parametrize(
    ("change", "shard"), [(keep_leader, 1), (keep_leader, 2), (transfer, 1), (crash, 1), (crash, 2)]
)
def test_no_key_expires_during_a_late_check_but_other_keys_do(paused, kind, change, shard):
    cluster = RenewingCluster(ttl_ms=2000)
    stored = {key: cluster.machine(each).get(key) for each, keys in cluster.rows.items() for key in keys}
    del stored[cluster.rows[2][0]]
    batch = batch_of(0, [(kind, key, with_ttl(60_000), found.revision) for key, found in stored.items()])
    paused.add(shard)
    cluster.send(batch, settle=False)
    pass_time(cluster, 2.5)
    change(cluster, shard)
    pass_time(cluster, 2.5)  # Any silent participant would be given up by now.
    assert cluster.value(cluster.rows[2][0]) is None
    paused.clear()
    renewed = cluster.send(batch, settle=False)
    cluster.run(1)
    assert set(renewed().result.outcomes) == {Outcome.KEPT if kind == KEEP else Outcome.WRITTEN}
    assert None not in map(cluster.value, stored)


@pytest.mark.replaces_code
@pytest.mark.parametrize("shard", [1, 2])
def test_a_renewal_is_finished_although_its_call_has_timed_out(paused, shard):
    cluster = RenewingCluster(ttl_ms=2000)
    paused.add(shard)
    request = write_request(next(cluster.ids), 1, batch_of(0, renewals(cluster.keys)))
    renewed = cluster.submit(attrs.evolve(request, timeout_ms=100), settle=False)
    pass_time(cluster, 3)
    assert (type(renewed().error), renewed().error.applied) == (DeadlineExceeded, "unknown")
    paused.clear()
    cluster.finish()
    assert None not in map(cluster.value, cluster.keys)


@pytest.mark.parametrize("shard", SHARDS)
@pytest.mark.parametrize("failure", ["absent", "revision", "ttl"])
def test_a_failed_condition_aborts_the_renewal_in_all_shards(shard, failure):
    cluster = RenewingCluster()
    key = cluster.rows[shard][-1]
    failing, found = {
        "absent": ((KEEP, key + b"?", with_ttl(1000), ANY_REVISION), 0),
        "revision": (put(key, condition=10_000), cluster.machine(shard).get(key).revision),
        "ttl": ((PUT_EXPIRING, key, IF_PERMANENT + b"new", ANY_REVISION), FOUND_EXPIRING),
    }[failure]
    revisions = [cluster.machine(each).revision for each in SHARDS]
    batch = batch_of(0, [*renewals([each for each in cluster.keys[::4] if each != key]), failing])
    result = cluster.send(batch)().result
    assert result.outcomes == bytes([Outcome.ABORTED] * (len(batch.keys) - 1) + [Outcome.CONFLICT])
    assert tuple(result.found_revisions) == (found,)
    cluster.finish()
    assert cluster.send(batch)().result == result
    assert [cluster.machine(each).revision for each in SHARDS] == revisions


@pytest.mark.parametrize("is_right", [False, True])
@pytest.mark.parametrize("shard", [1, 2])
def test_the_ranges_of_a_renewal_are_checked(shard, is_right):
    cluster = RenewingCluster()
    rows = has(9 + is_right, prefix_range(cluster.key(shard, b"row/0")))
    outcomes = cluster.transact(rows, *renewals(cluster.keys[::4]))().result.outcomes
    assert outcomes[0] == (Outcome.KEPT if is_right else Outcome.CONFLICT)


def test_only_large_renewals_are_checked_late():
    cluster = RenewingCluster()
    keys = cluster.keys[::4][:LATE_CHECK_OPERATIONS_MIN]
    assert cluster.is_checked_late(renewals(keys))
    assert not cluster.is_checked_late(renewals(keys[1:]))
    assert not cluster.is_checked_late([put(key) for key in keys])


@pytest.mark.replaces_code
@pytest.mark.parametrize("uncached_shard", [None, 1, 2])
def test_unconditional_puts_with_a_ttl_are_checked_late_only_if_their_keys_are_not_cached(uncached_shard):
    cluster = RenewingCluster()
    cluster.leader_of(1).store.is_cached = lambda shard, _: shard != uncached_shard
    puts = renewals(cluster.rows[1][1:] + cluster.rows[2], PUT_EXPIRING)
    assert cluster.is_checked_late(puts) is (uncached_shard is not None)


def held_renewal(*operations):
    """Return a cluster whose shards all hold a renewal, whose votes are lost, and that renewal's batch."""
    cluster = RenewingCluster(ttl_ms=2000)
    batch = batch_of(0, [*renewals(cluster.keys[::4]), *operations])
    cluster.lose(Vote)
    cluster.send(batch)
    assert all(holds(cluster, shard) for shard in SHARDS)
    return cluster, batch


def test_a_new_coordinator_keeps_the_holds_while_a_participant_is_silent():
    cluster, batch = held_renewal()
    cluster.lose(object, to=2)
    transfer_leadership(cluster)
    cluster.run(3)
    cluster.finish()
    assert set(cluster.send(batch)().result.outcomes) == {Outcome.KEPT}
    assert None not in map(cluster.value, batch.keys)


def test_a_new_coordinator_reports_a_conflict():
    cluster, batch = held_renewal((KEEP, b"\xff\xffabsent", with_ttl(1000), ANY_REVISION))
    transfer_leadership(cluster)
    retried = cluster.send(batch)
    cluster.finish()
    assert retried().result.outcomes[-1] == Outcome.CONFLICT


@pytest.mark.replaces_code
@pytest.mark.parametrize("status", [Status.OK, Status.APPLIED])
def test_a_delayed_answer_to_resolve_counts_as_a_passed_check_only_if_the_part_is_applied(paused, status):
    cluster, _ = held_renewal()
    paused.add(3)
    transfer_leadership(cluster)
    cluster.lose()
    pass_time(cluster, 1.5)
    coordinator = cluster.leader_of(1).host.transactions._leaders[1].coordinator
    (progress,) = coordinator.open.values()
    assert (progress.is_in_doubt, progress.waiting_for) == (False, 3)
    lock_point = ((cluster.leader_of(3).host.voters[3].machine.key_range.start, 1),)
    coordinator.vote(3, Vote(progress.number, status, lock_point=lock_point), cluster.now_us)
    assert progress.prepared == (3 if status is Status.APPLIED else 2)


@pytest.mark.replaces_code
def test_a_new_coordinator_keeps_the_holds_if_a_participant_falls_silent_during_its_check(paused):
    cluster, batch = held_renewal()
    paused.add(3)
    transfer_leadership(cluster)
    cluster.lose()
    pass_time(cluster, 1)
    cluster.lose(object, to=3)
    pass_time(cluster, 2)
    paused.clear()
    cluster.finish()
    assert None not in map(cluster.value, batch.keys)


@pytest.mark.parametrize("is_overwritten", [False, True])
def test_a_renewal_whose_commit_a_recovery_has_lost_is_finished_or_reported_as_lost(is_overwritten):
    key = b"\xff\xffkey"
    cluster, batch = held_renewal(put(key, condition=0))
    uncommitted = cluster.machine(1).transactions.encode()
    cluster.lose(Apply, to=3)
    cluster.run(0.3)
    assert cluster.machine(2).transactions.receipts
    cluster.lose(object, to=3)
    for process in cluster.processes.values():
        process.host.replicas[1].machine.transactions = TransactionTable(uncommitted)
        if is_overwritten:
            process.host.replicas[3].machine.transactions = TransactionTable()
    if is_overwritten:
        cluster.write(put(key, b"later"))
    transfer_leadership(cluster)
    retried = cluster.send(batch)
    cluster.run(2)
    cluster.finish()
    assert cluster.value(key) == (b"later" if is_overwritten else b"new")
    if is_overwritten:
        assert has_reason(retried().error, Reason.OUTCOME_LOST)
    else:
        assert retried().result.outcomes[-1] == Outcome.WRITTEN


def test_a_participant_that_cannot_commit_blocks_no_keys_after_the_call_has_timed_out():
    cluster = RenewingCluster()
    cluster.loses = lambda _, __, message: isinstance(message, AppendEntries) and message.shard == 2 and message.entries
    request = write_request(next(cluster.ids), 1, batch_of(0, renewals(cluster.keys[::4])))
    cluster.submit(attrs.evolve(request, timeout_ms=500))
    assert holds(cluster, 3)
    cluster.run(3)
    assert not holds(cluster, 1)
    assert not holds(cluster, 3)
