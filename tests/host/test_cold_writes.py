"""A write whose keys are not cached waits outside the log, so that it delays no other call."""

from contextlib import ExitStack, contextmanager
from types import SimpleNamespace

import attrs
import pytest

from shardraft.errors import NotLeader, Overloaded, SessionExpired
from shardraft.host import expiry
from shardraft.host.expiry import ROUND_ROWS_MIN
from shardraft.host.serving import cold_writes
from shardraft.host.serving.overload import LONG_TURN_US_MIN, PATIENCE_US_MAX
from shardraft.host.transactions.messages import Vote
from shardraft.kv.commands import ABSENT, ANY_REVISION, KEEP, PUT_EXPIRING, Outcome, with_ttl
from shardraft.kv.expiries import NEVER_MS, Expiries
from shardraft.requests.splits import RecordSplitRequest, SplitReply, SplitRequest
from shardraft.shards.splits import Split, encode_splits
from tests.host.test_slow_reads import KEYS, ColdCluster, deletes
from tests.host.test_splitting import UPPER
from tests.host.transacting import batch_of, check, put, write_request


class DeletingCluster(ColdCluster):
    """The leader of shard 1 has begun to read the keys of a batch that deletes all of its rows."""

    def __init__(self):
        super().__init__()
        self.leader = self.leader_of(1)
        self.voter = self.leader.host.voters[1]
        self.batch = batch_of(next(self.ids), deletes(self.rows[1]), cross_shard=False)
        self.deleted = self.send(self.batch, settle=False)
        self.step(2)

    def step(self, turns):
        for process in list(self.processes.values()) * turns:
            self.turn(process)


def test_gets_and_puts_overtake_a_batch_that_reads_the_disk():
    cluster = DeletingCluster()
    written = cluster.write(put(cluster.key(1, b"other")), settle=False)
    read = cluster.read(cluster.rows[1][0], settle=False)
    cluster.step(8)
    assert written().result.outcomes == bytes([Outcome.WRITTEN])
    assert list(read().values) == cluster.rows[1][:1]
    assert cluster.deleted() is None
    cluster.run(0)
    assert cluster.deleted().result.outcomes == bytes([Outcome.DELETED]) * KEYS


@contextmanager
def nothing_is_read(voter):
    """Keep the voter's cold writes waiting while time passes."""
    machine = voter.cold_writes._machine
    voter.cold_writes._machine = SimpleNamespace(
        shard=machine.shard, key_range=machine.key_range, time_slice=SimpleNamespace(is_over=True)
    )
    yield
    voter.cold_writes._machine = machine


def pass_time(cluster, seconds):
    for _ in range(int(seconds * 100)):
        cluster.now_us += 10_000
        for process in list(cluster.processes.values()) * 3:
            cluster.turn(process)


@pytest.mark.replaces_code
@pytest.mark.parametrize("kind", [KEEP, PUT_EXPIRING])
def test_the_keys_of_a_waiting_renewal_expire_only_if_they_were_due_before_it_arrived(kind):
    cluster = ColdCluster(ttl_ms=2000)
    voter, keys = cluster.leader_of(1).host.voters[1], cluster.rows[1]
    overdue, revision = cluster.key(1, b"overdue"), cluster.machine(1).revision
    cluster.write((PUT_EXPIRING, overdue, with_ttl(1, b""), ANY_REVISION))
    cluster.now_us += 2000
    voter.raft.advance(cluster.now_us)
    with nothing_is_read(voter):
        operations = [(kind, key, with_ttl(60_000), ANY_REVISION) for key in (overdue, *keys)]
        renewed = cluster.write(*operations, settle=False)
        pass_time(cluster, 3)
        assert renewed() is None
        assert cluster.machine(1).get(overdue) is None
        assert cluster.machine(1).revision == revision + 2
    cluster.run(1)
    assert renewed().result.outcomes
    assert None not in map(cluster.value, keys)


def put_expiring(cluster, keys, ttl_ms, value=b""):
    assert cluster.write(*[(PUT_EXPIRING, key, with_ttl(ttl_ms, value), ANY_REVISION) for key in keys])().result


def renewals(keys, kind=KEEP):
    return [(kind, key, with_ttl(60_000), ANY_REVISION) for key in keys]


@pytest.mark.heavy
@pytest.mark.replaces_code
@pytest.mark.parametrize("is_flushed", [False, True])
def test_other_keys_expire_while_a_renewal_waits_although_its_keys_were_due_first(is_flushed):
    cluster = ColdCluster(ttl_ms=60_000)
    voter = cluster.leader_of(1).host.voters[1]
    keys = [cluster.key(1, b"renewed/%d" % number) for number in range(600)]
    others = [cluster.key(1, b"other/%d" % number) for number in range(2 * ROUND_ROWS_MIN + 1)]
    for each, ttl_ms in ((keys, 1000), (others, 1200), (cluster.rows[1], 9000)):
        put_expiring(cluster, each, ttl_ms)
    if is_flushed:
        cluster.flush()
    cluster.leader_of(1).store.is_cached = lambda *_: False
    with nothing_is_read(voter):
        renewed = cluster.write(*renewals(keys), settle=False)
        pass_time(cluster, 2.5)
        assert renewed() is None
        for process in cluster.processes.values():
            assert [key for key in others if process.host.replicas[1].machine.get(key)] == []
    cluster.run(1)
    assert set(renewed().result.outcomes) == {Outcome.KEPT}
    assert None not in map(cluster.value, cluster.rows[1])


def add_renewed_keys(cluster):
    cluster.leader_of(1).host.voters[1].expiry._rows_max = 16
    keys = [cluster.key(1, b"renewed/%d" % number) for number in range(3000)]
    put_expiring(cluster, keys, 1000)
    cluster.flush()
    assert cluster.write(*renewals(keys))().result


def add_large_values(cluster):
    cluster.leader_of(1).host.voters[1].expiry._bytes_max = 1000
    put_expiring(cluster, [cluster.key(1, b"large/%d" % number) for number in range(3)], 1000, bytes(1000))


def add_keys_for_many_entries(cluster):
    cluster.leader_of(1).host.voters[1].expiry._rows_max = 16
    put_expiring(cluster, [cluster.key(1, b"cached/%d" % number) for number in range(300)], 1000)


@pytest.mark.heavy
@pytest.mark.replaces_code
@pytest.mark.parametrize("add_earlier_rows", [add_renewed_keys, add_large_values, add_keys_for_many_entries])
def test_a_key_expires_beside_a_waiting_renewal_although_other_rows_precede_it(add_earlier_rows):
    cluster = ColdCluster(ttl_ms=60_000)
    leader, key = cluster.leader_of(1), cluster.key(1, b"lock")
    for process in cluster.processes.values():
        process.store.read_us = 0
    add_earlier_rows(cluster)
    put_expiring(cluster, [key], 1001)
    leader.store.is_cached = lambda *_: False
    with nothing_is_read(leader.host.voters[1]):
        cluster.write(*renewals(cluster.rows[1]), settle=False)
        pass_time(cluster, 2.5)
        assert cluster.value(key) is None


@pytest.mark.heavy
@pytest.mark.replaces_code
def test_a_write_buffer_with_many_rows_is_searched_only_once_per_tick(monkeypatch):
    searches, search = [], Expiries.search
    monkeypatch.setattr(Expiries, "search", lambda *arguments: searches.append(1) or search(*arguments))
    monkeypatch.setattr(expiry, "SEARCHED_ROWS_MAX", 299)
    cluster = ColdCluster(ttl_ms=60_000)
    add_keys_for_many_entries(cluster)
    with nothing_is_read(cluster.leader_of(1).host.voters[1]):
        cluster.write(*renewals(cluster.rows[1]), settle=False)
        pass_time(cluster, 2)
    assert 0 < len(searches) <= 5


class ChangingCluster(ColdCluster):
    """The rows of shard 2 are above a boundary at which it can be split."""

    def key(self, shard, name):
        return UPPER + name if shard == 2 else super().key(shard, name)


def transfer(cluster, shard):
    leader, successor = cluster.leader_of(shard), cluster.leader_of(3)
    leader.host.voters[shard].raft.transfer(successor.host.voters[shard].raft.replica, cluster.now_us, keep=True)
    pass_time(cluster, 0.5)
    assert cluster.leader_of(shard) is successor


def crash(cluster, shard):
    former = cluster.crash(cluster.leader_of(shard).host.host)
    cluster.loses = lambda source, target, _: former.host.host in (source, target)
    for _ in range(50):
        pass_time(cluster, 0.1)
        if any(shard in process.host.leads() for process in cluster.processes.values() if process is not former):
            break
    pass_time(cluster, 0.5)
    assert cluster.leader_of(shard) is not former


def split(cluster, shard):
    intent = encode_splits((Split(2, shard, 4, UPPER),))
    cluster.submit(RecordSplitRequest(next(cluster.ids), 1, 20_000, 0, intent), settle=False)
    pass_time(cluster, 0.1)
    done = cluster.submit(SplitRequest(next(cluster.ids), shard, 20_000, intent), settle=False)
    pass_time(cluster, 0.5)
    assert isinstance(done(), SplitReply)
    cluster.shard_map = cluster.leader_of(shard).host.addresses.shard_map


@pytest.mark.replaces_code
@pytest.mark.parametrize("change", [transfer, crash, split])
@pytest.mark.parametrize("is_retried", [False, True])
def test_keys_are_spared_for_the_retry_of_a_renewal_whose_shard_has_changed(change, is_retried):
    cluster = ChangingCluster(ttl_ms=2000)
    keys = cluster.rows[2][1:]
    with nothing_is_read(cluster.leader_of(2).host.voters[2]):
        refused = cluster.write(*renewals(keys), settle=False)
        pass_time(cluster, 2.1)
        change(cluster, 2)
    assert change is crash or refused().error.applied == "no"
    shard = cluster.shard_map.shard_of(keys[0]).shard
    with nothing_is_read(cluster.leader_of(shard).host.voters[shard]):
        renewed = is_retried and cluster.write(*renewals(keys), settle=False)
        pass_time(cluster, 3)
    cluster.run(1)
    assert not is_retried or set(renewed().result.outcomes) == {Outcome.KEPT}
    assert [key for key in cluster.rows[2] if cluster.value(key)] == (keys if is_retried else [])


@pytest.mark.heavy
@pytest.mark.replaces_code
def test_a_new_leader_spares_the_keys_of_an_unknown_renewal_while_another_one_waits():
    cluster = ChangingCluster(ttl_ms=2000)
    keys = cluster.rows[2]
    with nothing_is_read(cluster.leader_of(2).host.voters[2]):
        cluster.write(*renewals(keys), settle=False)
        pass_time(cluster, 2.1)
        transfer(cluster, 2)
    with nothing_is_read(cluster.leader_of(2).host.voters[2]):
        retries = []
        for part in (keys[:50], keys[50:]):
            retries.append(cluster.write(*renewals(part), settle=False))
            pass_time(cluster, 0.8)
    cluster.run(1)
    assert [set(retry().result.outcomes) for retry in retries] == [{Outcome.KEPT}] * 2


@pytest.mark.parametrize("change", [transfer, crash, split])
@pytest.mark.parametrize("idle_ms", [0, 5000])
def test_a_change_of_a_shard_delays_no_expiry_unless_a_renewal_waits(change, idle_ms):
    cluster = ChangingCluster(ttl_ms=60_000)
    key = cluster.key(2, b"the last key")
    cluster.write((PUT_EXPIRING, key, with_ttl(idle_ms + 300, b""), ANY_REVISION))
    cluster.run(idle_ms / 1000)
    assert cluster.read(key)().values == [b""]  # This wakes the group, and appends no entry.
    change(cluster, 2)
    assert cluster.value(key) is None


@pytest.mark.replaces_code
@pytest.mark.parametrize("change", [transfer, crash, split])
def test_a_finished_renewal_delays_no_expiry_after_its_shard_has_changed(change):
    cluster = ChangingCluster(ttl_ms=60_000)
    key = cluster.key(2, b"the last key")
    cluster.write((PUT_EXPIRING, key, with_ttl(1300, b""), ANY_REVISION))
    with nothing_is_read(cluster.leader_of(2).host.voters[2]):
        renewed = cluster.write(*renewals(cluster.rows[2]), settle=False)
        pass_time(cluster, 0.6)
    cluster.run(0.4)
    assert set(renewed().result.outcomes) == {Outcome.KEPT}
    change(cluster, 2)
    assert cluster.value(key) is None


def move_leader(cluster, host):
    """Transfer the leadership of shard 2, and pass no more time than that takes."""
    replica = cluster.processes[host].host.voters[2].raft.replica
    cluster.leader_of(2).host.voters[2].raft.transfer(replica, cluster.now_us, keep=True)
    for _ in range(20):
        if cluster.leader_of(2) is not cluster.processes[host]:
            pass_time(cluster, 0.05)


@pytest.mark.replaces_code
def test_a_leader_that_returns_does_not_announce_the_end_of_its_former_cutoff():
    cluster = ChangingCluster(ttl_ms=2000)
    with nothing_is_read(cluster.leader_of(2).host.voters[2]):
        cluster.write(*renewals(cluster.rows[2]), settle=False)
        pass_time(cluster, 2.1)
        for host in (3, 2, 3):
            move_leader(cluster, host)
            pass_time(cluster, 0.3)
    assert None not in map(cluster.value, cluster.rows[2])


@pytest.mark.heavy
@pytest.mark.replaces_code
def test_keys_expire_although_each_of_many_leaders_has_a_renewal_that_waits_briefly():
    cluster = ChangingCluster(ttl_ms=60_000)
    key = cluster.key(2, b"the last key")
    cluster.write((PUT_EXPIRING, key, with_ttl(1000, b""), ANY_REVISION))
    for successor, seconds in (
        (3, 0),
        (2, 0.8),
        (3, 0.8),
        (2, 0.8),
        (3, 0.8),
    ):  # The first cutoff is passed on.
        voter = cluster.leader_of(2).host.voters[2]
        with nothing_is_read(voter):
            cluster.write(*renewals(cluster.rows[2]), settle=False)
            pass_time(cluster, 0.3)
        pass_time(cluster, seconds)
        move_leader(cluster, successor)
        cluster.flush()
    assert cluster.value(key) is None


@pytest.mark.replaces_code
def test_a_retry_adopts_a_cutoff_that_its_leader_applies_only_later():
    cluster = ColdCluster(ttl_ms=60_000)
    voter = cluster.leader_of(1).host.voters[1]
    with nothing_is_read(voter):
        cluster.write(*renewals(cluster.rows[1]), settle=False)
        cluster.turn(cluster.leader_of(1))
        voter.cold_writes.cutoffs.inherit(5, voter.time_us)
        pass_time(cluster, 3)
        assert voter.cold_writes.cutoffs.earliest_ms(voter.time_us) == 5


@pytest.mark.replaces_code
def test_the_delay_of_an_expiry_ends_if_its_checks_have_timed_out_and_are_not_retried():
    cluster = ColdCluster(ttl_ms=2000)
    voter, key = cluster.leader_of(1).host.voters[1], cluster.rows[1][0]
    with nothing_is_read(voter):
        patient = write_request(next(cluster.ids), 1, batch_of(0, deletes(cluster.rows[1]), cross_shard=False))
        cluster.submit(attrs.evolve(patient, timeout_ms=30_000), settle=False)
        cluster.write(*map(check, cluster.rows[1]), settle=False)
        pass_time(cluster, 3)
        assert cluster.value(key) is not None
        pass_time(cluster, 3)  # The request times out after 5 s, behind the earlier one.
        assert cluster.value(key) is not None
        pass_time(cluster, 1.5)
        assert len(voter.cold_writes.waiting) == 2
        assert cluster.value(key) is None


@pytest.mark.heavy
@pytest.mark.replaces_code
@pytest.mark.parametrize(
    ("kind", "timeout_ms", "waited_seconds"),
    [(KEEP, 1500, 0.5), (PUT_EXPIRING, 1500, 0.5), (KEEP, 4000, 3), (KEEP, 60_000, 3)],
)
def test_a_renewal_is_appended_before_it_times_out_so_that_its_keys_are_kept(kind, timeout_ms, waited_seconds):
    cluster = ColdCluster(ttl_ms=2000)
    voter, keys = cluster.leader_of(1).host.voters[1], cluster.rows[1]
    voter.cold_writes._timeout_ms_max = 4000
    request = write_request(next(cluster.ids), 1, batch_of(0, renewals(keys, kind), cross_shard=False))
    with nothing_is_read(voter):
        cluster.write(*[check(key) for key in keys], settle=False)
        renewed = cluster.submit(attrs.evolve(request, timeout_ms=timeout_ms), settle=False)
        pass_time(cluster, waited_seconds - 0.1)
        assert len(voter.cold_writes.waiting) == 2
        pass_time(cluster, 0.2)
        assert len(voter.cold_writes.waiting) == 1
    cluster.finish()
    assert set(renewed().result.outcomes) == {Outcome.KEPT if kind == KEEP else Outcome.WRITTEN}


@pytest.mark.heavy
def test_a_renewal_is_appended_in_time_although_an_earlier_one_uses_up_every_time_slice():
    cluster = ColdCluster(ttl_ms=2000)
    keys = cluster.rows[1]
    checks = [check(key + b"?%d" % number) for key in keys for number in range(6)]
    for timeout_ms, renewed in ((1010, keys[:50]), (1300, keys[50:])):
        batch = batch_of(next(cluster.ids), renewals(renewed) + checks, cross_shard=False)
        request = write_request(next(cluster.ids), 1, batch)
        cluster.submit(attrs.evolve(request, timeout_ms=timeout_ms), settle=False)
    for _ in range(40):
        cluster.now_us += 40_000
        for process in cluster.processes.values():
            cluster.turn(process)
    cluster.finish()
    assert None not in map(cluster.value, keys)


@pytest.mark.heavy
@pytest.mark.replaces_code
@pytest.mark.parametrize("is_hold_applied", [False, True])
def test_keys_are_spared_while_a_renewal_waits_for_a_transaction_that_has_overtaken_it(is_hold_applied):
    cluster = ColdCluster(ttl_ms=2000)
    voter, keys = cluster.leader_of(1).host.voters[1], cluster.rows[1]
    with nothing_is_read(voter):
        renewed = cluster.write(*renewals(keys), settle=False)
        pass_time(cluster, 2.1)
        cluster.lose(Vote)
        cluster.transact(put(keys[0]), put(cluster.b), settle=False)
        pass_time(cluster, 0.1 if is_hold_applied else 0)
        cluster.turn(cluster.leader_of(1))
        (write,) = voter.cold_writes.waiting.values()
        write.unread = []
    pass_time(cluster, 0.6)
    assert renewed() is None
    cluster.finish()
    assert set(renewed().result.outcomes) == {Outcome.KEPT}


def refuse(*_):
    raise Overloaded("the log is full")


def fill_the_log(cluster, voter):
    voter._append = refuse


def give_up(cluster, voter):
    """A router that no longer waits for a batch tells the shard so in its next one."""
    batch = batch_of(next(cluster.ids), [put(cluster.a)], cross_shard=False)
    cluster.send(attrs.evolve(batch, answered_below=batch.sequence), settle=False)


@pytest.mark.heavy
@pytest.mark.replaces_code
@pytest.mark.parametrize("obstacle", [fill_the_log, give_up])
@pytest.mark.parametrize("is_retried", [False, True])
def test_keys_are_spared_for_the_retry_of_a_renewal_that_was_refused_after_its_wait(obstacle, is_retried):
    cluster = ColdCluster(ttl_ms=2000)
    voter, keys = cluster.leader_of(1).host.voters[1], cluster.rows[1]
    with nothing_is_read(voter):
        refused = cluster.write(*renewals(keys), settle=False)
        pass_time(cluster, 2.1)
        obstacle(cluster, voter)
    cluster.run(1)
    assert refused().error
    vars(voter).pop("_append", None)
    with nothing_is_read(voter):
        renewed = is_retried and cluster.write(*renewals(keys), settle=False)
        pass_time(cluster, 3)
    cluster.run(0.5)
    assert not is_retried or set(renewed().result.outcomes) == {Outcome.KEPT}
    assert [key for key in keys if cluster.value(key)] == (keys if is_retried else [])


@pytest.mark.heavy
@pytest.mark.replaces_code
def test_keys_are_spared_while_a_renewal_is_refused_again_and_again_but_only_until_its_deadline():
    cluster = ColdCluster(ttl_ms=1000)
    voter, keys = cluster.leader_of(1).host.voters[1], cluster.rows[1][:2]
    fill_the_log(cluster, voter)
    exists = []
    for attempt in range(8):  # Each request has a timeout of 5 s. A router divides a refused batch.
        assert cluster.write(*renewals(keys[:1] if attempt else keys))().error
        cluster.leader_of(1).store.is_cached = lambda *_: True
        cluster.run(1)
        exists.append(cluster.value(keys[0]) is not None)
    assert (exists[4], exists[-1]) == (True, False)


@pytest.mark.heavy
@pytest.mark.replaces_code
def test_keys_expire_although_checks_of_them_keep_timing_out():
    cluster = ColdCluster(ttl_ms=2000)
    voter, keys = cluster.leader_of(1).host.voters[1], cluster.rows[1]
    checks = [check(key) for key in keys[-2:]]
    with nothing_is_read(voter):
        for _ in range(12):
            request = write_request(next(cluster.ids), 1, batch_of(next(cluster.ids), checks, cross_shard=False))
            cluster.submit(attrs.evolve(request, timeout_ms=600), settle=False)
            pass_time(cluster, 0.5)
        assert cluster.value(keys[-1]) is None


@pytest.mark.replaces_code
@pytest.mark.parametrize("is_retried", [False, True])
def test_a_failed_renewal_delays_no_expiry_once_it_or_its_retry_is_applied(is_retried):
    cluster = ColdCluster(ttl_ms=60_000)
    voter, key = cluster.leader_of(1).host.voters[1], cluster.key(1, b"other")
    cluster.write((PUT_EXPIRING, key, with_ttl(100, b""), ANY_REVISION))
    request = write_request(next(cluster.ids), 1, batch_of(0, renewals(cluster.rows[1]), cross_shard=False))
    with nothing_is_read(voter):
        failed = cluster.submit(attrs.evolve(request, timeout_ms=5000 if is_retried else 1040), settle=False)
        pass_time(cluster, 0.05)
        if is_retried:
            give_up(cluster, voter)
        else:
            voter._pending.expire(cluster.now_us + 1_000_000)
    cluster.run(0.1)
    assert failed().error
    assert not is_retried or cluster.write(*renewals(cluster.rows[1]))().result.outcomes
    cluster.run(0.3)
    assert cluster.value(key) is None


@pytest.mark.heavy
@pytest.mark.replaces_code
def test_a_check_of_the_same_keys_is_no_retry_of_a_failed_renewal():
    cluster = ColdCluster(ttl_ms=2000)
    voter, keys = cluster.leader_of(1).host.voters[1], cluster.rows[1]
    with nothing_is_read(voter):
        refused = cluster.write(*renewals(keys), settle=False)
        pass_time(cluster, 2.1)
        give_up(cluster, voter)
    cluster.run(0.1)
    assert refused().error
    assert cluster.write(*map(check, keys))().result
    cluster.run(0.3)
    assert set(cluster.write(*renewals(keys))().result.outcomes) == {Outcome.KEPT}


@pytest.mark.replaces_code
def test_a_renewal_with_a_short_timeout_does_not_wait_because_one_slow_turn_could_drop_it():
    cluster = ColdCluster(ttl_ms=2000)
    leader, keys = cluster.leader_of(1), cluster.rows[1]
    request = write_request(next(cluster.ids), 1, batch_of(0, renewals(keys), cross_shard=False))
    cluster.submit(attrs.evolve(request, timeout_ms=300), settle=False)
    cluster.turn(leader)
    cluster.now_us += 400_000
    cluster.finish()
    assert None not in map(cluster.value, keys)


def test_a_finished_write_is_released_although_its_shard_has_no_keys_that_expire():
    cluster = ColdCluster()
    assert cluster.write(*map(check, cluster.rows[1]))().result.outcomes
    assert cluster.leader_of(1).host.voters[1].cold_writes.cutoffs.own_ms() == NEVER_MS


def test_a_put_of_an_absent_key_is_no_renewal():
    assert cold_writes.may_renew(batch_of(0, [(PUT_EXPIRING, b"key", with_ttl(1000), 7)]))
    assert not cold_writes.may_renew(batch_of(0, [(PUT_EXPIRING, b"key", with_ttl(1000), ABSENT)]))


@pytest.mark.replaces_code
@pytest.mark.parametrize(("kind", "is_conditional"), [(KEEP, True), (PUT_EXPIRING, True), (PUT_EXPIRING, False)])
@pytest.mark.parametrize("count", [10, KEYS])
def test_a_renewal_across_shards_enters_the_logs_at_once_so_that_no_key_expires_first(kind, is_conditional, count):
    cluster = ColdCluster(ttl_ms=2000)
    revisions = {
        key: cluster.machine(shard).get(key).revision if is_conditional else ANY_REVISION
        for shard, rows in cluster.rows.items()
        for key in rows[:count]
    }
    with ExitStack() as reading:
        for shard in cluster.rows:
            reading.enter_context(nothing_is_read(cluster.leader_of(shard).host.voters[shard]))
        renewed = cluster.transact(
            *[(kind, key, with_ttl(60_000), found) for key, found in revisions.items()], settle=False
        )
        pass_time(cluster, 3)
        assert None not in map(cluster.value, revisions)
    assert set(renewed().result.outcomes) == {Outcome.KEPT if kind == KEEP else Outcome.WRITTEN}


@pytest.mark.replaces_code
@pytest.mark.parametrize("shard", [1, 2, 3])
def test_each_shard_serves_other_calls_while_it_reads_its_part_of_a_transaction(shard):
    cluster = ColdCluster()
    voter = cluster.leader_of(shard).host.voters[shard]
    with nothing_is_read(voter):
        deleted = cluster.transact(*deletes([key for keys in cluster.rows.values() for key in keys]), settle=False)
        pass_time(cluster, 3)
        written = cluster.write(put(cluster.key(shard, b"other")), settle=False)
        pass_time(cluster, 0.2)
        assert written().result.outcomes == bytes([Outcome.WRITTEN])
        assert voter.cold_writes.waiting
        assert not voter.machine.transactions.holds
        assert deleted() is None
    cluster.run(0.5)
    assert deleted().result.outcomes == bytes([Outcome.DELETED]) * 3 * KEYS
    cluster.finish()


@pytest.mark.replaces_code
def test_a_small_part_overtakes_a_large_batch_because_other_shards_hold_keys_for_it():
    cluster = ColdCluster()
    voter = cluster.leader_of(2).host.voters[2]
    with nothing_is_read(voter):
        earlier = cluster.write(*deletes(cluster.rows[2][32:]), settle=False)
        later = cluster.transact(*deletes([cluster.rows[1][0], *cluster.rows[2][:32]]), settle=False)
        pass_time(cluster, 0.1)
        batch, part = sorted(voter.cold_writes.waiting.values(), key=lambda write: not write.attempts)
        assert cluster.machine(1).transactions.holds
    while not part.is_warm:
        cluster.turn(cluster.leader_of(2))
    assert 0 < len(batch.unread) < KEYS - 32
    cluster.run(0.5)
    assert set(earlier().result.outcomes + later().result.outcomes) == {Outcome.DELETED}


def test_a_retry_that_also_waits_is_applied_once():
    cluster = DeletingCluster()
    revision = cluster.machine(1).revision
    again = cluster.send(cluster.batch, settle=False)
    assert [len(write.attempts) for write in cluster.voter.cold_writes.waiting.values()] == [2]
    cluster.run(0)
    assert again().result == cluster.deleted().result
    assert cluster.machine(1).revision == revision + KEYS


def test_a_late_batch_begins_no_overload_and_does_not_count_as_queued():
    cluster = DeletingCluster()
    pending = cluster.leader.host.pending
    assert (pending.count, pending.cold_count) == (1, 1)
    next(iter(pending._waiting.values())).arrived_us -= PATIENCE_US_MAX
    pending.overload.long_turn_us = LONG_TURN_US_MIN
    cluster.run(0)
    assert cluster.deleted().result.outcomes
    assert (pending.overload.is_overloaded, pending.cold_count) == (False, 0)


def test_a_waiting_batch_is_certainly_not_applied_after_a_change_of_leader():
    cluster = DeletingCluster()
    cluster.voter._stop(cluster.now_us)
    cluster.step(1)
    assert (type(cluster.deleted().error), cluster.deleted().error.applied) == (NotLeader, "no")
    assert not cluster.voter.cold_writes.waiting


@pytest.mark.replaces_code
def test_a_former_leader_refuses_a_waiting_batch_without_reading_its_other_keys():
    cluster = DeletingCluster()
    successor = cluster.leader_of(3).host.voters[1]
    with nothing_is_read(cluster.voter):
        cluster.voter.raft.transfer(successor.raft.replica, cluster.now_us, keep=True)
        pass_time(cluster, 0.5)
    assert successor.raft.leading
    assert not cluster.voter.cold_writes.waiting
    assert (type(cluster.deleted().error), cluster.deleted().error.applied) == (NotLeader, "no")


def test_a_waiting_batch_does_not_reopen_a_session_that_has_ended():
    cluster = DeletingCluster()
    cluster.leader.host.pending.end_session(1, cluster.batch.session)
    cluster.run(0)
    assert isinstance(cluster.deleted().error, SessionExpired)
    assert cluster.value(cluster.rows[1][0]) is not None


def test_the_size_of_the_waiting_batches_is_limited():
    cluster = DeletingCluster()
    cluster.voter.cold_writes._bytes_left = 0
    refused = cluster.write(*deletes(cluster.rows[1]))
    assert (type(refused().error), refused().error.applied) == (Overloaded, "no")
    assert cluster.write(*deletes(cluster.rows[1]))().result.outcomes


def test_a_renewal_is_appended_and_not_refused_if_too_many_batches_wait():
    cluster = DeletingCluster()
    cluster.voter.cold_writes._bytes_left = 0
    assert set(cluster.write(*renewals(cluster.rows[1]))().result.outcomes) == {Outcome.KEPT}


@pytest.mark.replaces_code
def test_a_batch_of_large_values_is_appended_before_all_of_them_are_read(monkeypatch):
    monkeypatch.setattr(cold_writes, "WARMED_BYTES_MAX", 1)
    assert not DeletingCluster().voter.cold_writes.waiting
