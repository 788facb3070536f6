"""What transactions cost the hosts, and that their cheap validation misses no change."""

import pytest

from shardraft.requests import Consistency
from shardraft.shards.keyspace import prefix_range
from shardraft.sim.workloads.transactions import SimTransaction, scan_into, simulated_work
from shardraft_router.core import RouterLimits
from shardraft_router.core.prefix_deletion import PrefixDeletion
from tests.sim.cluster import Cluster
from tests.sim.transactions.test_contention import finish, start
from tests.sim.transactions.test_router_transactions import batch, key_in
from tests.sim.transactions.validation_scenarios import SCENARIOS


@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario(name):
    SCENARIOS[name](0)


def settled(**options):
    cluster = Cluster(shards=3, **options)
    cluster.settle()
    for shard in (1, 2, 3):
        cluster.write(key_in(cluster, shard), b"")
    return cluster


def entries(cluster):
    return sum(cluster.host(cluster.leader(shard)).voters[shard].log.last_index for shard in (1, 2, 3))


def reading(cluster, kind, meanwhile=lambda: None):
    def function(run):
        if kind == "absent keys":
            yield from run.read(run.workspace, [key_in(cluster, shard, b"absent") for shard in (1, 2)])
        else:
            yield from scan_into([], run, prefix_range(b"k/"), *((2, True) if kind == "last rows" else ()))
        if run.attempts == 1 and (call := meanwhile()):
            yield call

    return function


KINDS = pytest.mark.parametrize("kind", ["absent keys", "all rows", "last rows"])


@KINDS
@pytest.mark.parametrize("page_entries_max", [1, 1_000])
def test_a_read_only_transaction_appends_nothing_beside_puts_and_after_deletions(kind, page_entries_max):
    cluster = settled(router=RouterLimits(page_entries_max=page_entries_max))
    other = key_in(cluster, 1, b"other")
    cluster.write(other, b"")
    cluster.wait(cluster.delete(other, via=cluster.leader(1)))
    before = entries(cluster)
    [transaction] = start(cluster.client(), [reading(cluster, kind, lambda: cluster.put(other, b""))])
    assert finish(cluster, [transaction])
    assert (transaction.run.attempts, entries(cluster) - before) == (1, 1)


@KINDS
def test_below_the_level_of_cuts_a_snapshot_read_validates(kind):
    cluster = settled()
    before, cluster.client().core._exchange.uses_cuts = entries(cluster), False
    assert finish(cluster, start(cluster.client(), [reading(cluster, kind)]))
    assert entries(cluster) > before


@pytest.mark.parametrize("change", ["insert", "overwrite", "delete"])
def test_the_second_read_of_a_range_finds_each_change(change):
    cluster = settled()
    key = b"k/new" if change == "insert" else key_in(cluster, 2)
    function = reading(
        cluster, "all rows", lambda: cluster.delete(key) if change == "delete" else cluster.put(key, b"")
    )
    [transaction] = start(cluster.client(), [function])
    assert finish(cluster, [transaction])
    assert transaction.run.attempts == 2


@pytest.mark.parametrize(
    ("hosts", "shares_a_get", "is_confirmed"), [(3, False, False), (3, True, True), (1, False, True)]
)
def test_a_first_attempt_skips_the_round_unless_a_get_needs_it_or_it_is_free(hosts, shares_a_get, is_confirmed):
    cluster = settled(hosts=hosts)
    client, key = cluster.client(), key_in(cluster, 1)

    def function(run):
        if shares_a_get:
            client.core.read(key, Consistency.LINEARIZABLE, run.deadline_us)
        return run.read(run.workspace, [key])

    [transaction] = start(client, [function])
    assert finish(cluster, [transaction])
    assert transaction.run.workspace.is_single_read == is_confirmed


def test_the_steps_for_a_leader_on_the_same_host_are_appended_in_the_same_turn():
    cluster = settled(hosts=1)
    keys = [key_in(cluster, 1), key_in(cluster, 2)]
    cluster.wait(batch(cluster, keys))  # Only later transactions are prepared early.
    cluster.run(seconds=0.5)
    logs = [cluster.host(1).voters[shard].log for shard in (1, 2)]
    before = [log.last_index for log in logs]
    cluster.wait(batch(cluster, keys))
    begin, prepare = (log.entries(index + 1, index + 2, 1 << 20)[0] for log, index in zip(logs, before, strict=True))
    assert begin.time_us == prepare.time_us


def test_a_short_prefix_is_listed_for_its_deletion_with_one_request():
    cluster = settled()
    for shard in (1, 2, 3):
        cluster.answer(cluster.transfer(shard, shard))
    client, requests = cluster.client(), []
    for _ in range(3):  # The leaders answer the first list.
        cluster.write(b"few/1", b"")
        before, deletion = read_requests(cluster), PrefixDeletion(client.core, b"few/")
        client.core.tasks.spawn(deletion.run(lambda: client.clock.now_us() + 10_000_000))
        client.pump()
        cluster.run_until(lambda: deletion.count == 1)  # noqa: B023  # It is called within this iteration.
        requests.append(read_requests(cluster) - before)
    assert requests[-1] == 1


def read_requests(cluster):
    return sum(cluster.host(host).outbox.counters.read_requests for host in (1, 2, 3))


@pytest.mark.parametrize(("guards_other_reads", "losses", "waits"), [(False, 1, False), (True, 2, True)])
def test_a_single_read_that_fails_its_validation_is_repeated_without_waiting(guards_other_reads, losses, waits):
    cluster = settled()
    client, key = cluster.client(), key_in(cluster, 1)
    is_reserved = []

    def function(run):
        is_reserved.append(run._reservation.is_granted)
        yield from run.read(run.workspace, [key])
        if run.attempts <= losses:
            yield cluster.put(key, b"")

    transaction = SimTransaction(client, 10_000_000)
    transaction.guards_other_reads = guards_other_reads
    client.core.tasks.spawn(transaction.perform(function))
    client.pump()
    assert finish(cluster, [transaction])
    assert is_reserved == [False] * losses + [waits], "a reservation would delay the key's writers"


@pytest.mark.parametrize(("before_us", "after_us"), [(0, 0), (700_000, 0), (0, 1_500_000), (700_000, 1_500_000)])
def test_a_read_of_one_busy_key_succeeds_in_two_attempts_if_the_first_read_was_in_time(before_us, after_us):
    cluster = settled()
    client, key = cluster.client(), key_in(cluster, 1)

    def function(run):
        yield simulated_work(client, before_us)
        yield from run.read(run.workspace, [key])
        yield cluster.put(key, b"")
        yield simulated_work(client, after_us)

    transaction = SimTransaction(client, 1_000_000)
    transaction.guards_other_reads = False
    client.core.tasks.spawn(transaction.perform(function))
    client.pump()
    cluster.run_until(lambda: transaction.run.committed or transaction.error)
    assert (transaction.error, transaction.run.attempts) == (None, 2)


def test_the_wait_for_a_single_read_does_not_extend_the_deadline():
    cluster = settled()
    client, key = cluster.client(), key_in(cluster, 1)
    transaction = SimTransaction(client, 10_000_000)
    transaction.guards_other_reads, deadline_us = False, transaction.run.deadline_us
    client.core.tasks.spawn(transaction.perform(lambda run: run.read(run.workspace, [key])))
    client.pump()
    assert finish(cluster, [transaction])
    assert transaction.run.workspace.is_single_unconfirmed_read
    assert transaction.run.deadline_us == deadline_us


def cost_beside_a_deletion(kind, uses_cuts):
    """Return the read requests of the function and of the validation, and the log entries of the validation."""
    cluster = settled()
    client, other, leader = cluster.client(), key_in(cluster, 1, b"other"), cluster.leader(1)
    cluster.write(other, b"")
    cluster.client(leader)
    client.core._exchange.uses_cuts = uses_cuts
    counts = [(read_requests(cluster), entries(cluster))]

    def function(run):
        yield from reading(cluster, kind)(run)
        deletion = cluster.delete(other, via=leader)
        while not deletion.done:
            yield simulated_work(client, 1_000)
        counts.append((read_requests(cluster), entries(cluster)))

    assert finish(cluster, start(client, [function]))
    cluster.run(seconds=0.5)
    (before, _), (requests, appended) = counts
    return requests - before, read_requests(cluster) - requests, entries(cluster) - appended


@KINDS
def test_beside_deletions_the_second_read_adds_one_read_to_the_snapshot_read(kind):
    _, snapshot_requests, snapshot_entries = cost_beside_a_deletion(kind, False)
    first, validating, appended = cost_beside_a_deletion(kind, True)
    assert appended == snapshot_entries > 0
    assert validating <= snapshot_requests + first
