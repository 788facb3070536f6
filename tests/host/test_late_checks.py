"""A large renewal across shards holds its keys at once and reads them afterwards, so that it delays no other call."""

import attrs
import pytest

from shardraft.errors import DeadlineExceeded
from shardraft.host.transactions.late_checks import LATE_CHECK_OPERATIONS_MIN, LateChecks
from shardraft.kv.commands import ANY_REVISION, FOUND_EXPIRING, IF_PERMANENT, KEEP, PUT_EXPIRING, Outcome, with_ttl
from shardraft.levels import LEVEL_LATE_CHECKS
from shardraft.shards.keyspace import prefix_range
from tests.host.test_cold_writes import crash, pass_time, renewals, transfer
from tests.host.test_range_transactions import has
from tests.host.test_slow_reads import ColdCluster
from tests.host.transacting import batch_of, put, write_request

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


@pytest.mark.replaces_code
def test_a_snapshot_read_overtakes_a_late_check(paused):
    cluster = RenewingCluster()
    paused.update(SHARDS)
    cluster.transact(*renewals(cluster.keys), settle=False)
    pass_time(cluster, 0.1)
    keys = [cluster.rows[shard][0] for shard in SHARDS]
    read = cluster.snapshot(*keys, settle=False)
    pass_time(cluster, 0.2)
    assert list(read().values) == keys


def keep_leader(cluster, shard):
    pass


@pytest.mark.heavy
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


def test_no_transaction_is_checked_late_before_its_level_is_in_use():
    cluster = RenewingCluster()
    cluster.leader_of(1).host.levels.in_use = LEVEL_LATE_CHECKS - 1
    assert not cluster.is_checked_late(renewals(cluster.keys))
