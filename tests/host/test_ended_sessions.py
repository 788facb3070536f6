"""A write that still waits at the leader when its session ends does not open the session again."""

import attrs
import pytest

from shardraft.errors import SessionExpired
from shardraft.host.locks.claim_writes import GROUPS_MAX
from shardraft.host.transactions.messages import Vote
from shardraft.host.transactions.service import TICK_US
from shardraft.kv.commands import ANY_REVISION, PUT_EXPIRING, Batch, Outcome, with_ttl
from shardraft.kv.transactions.steps import Apply
from shardraft.requests.locks import CLAIM_ID_BYTES
from shardraft.shards.keyspace import LOCKS
from tests.host.transacting import TransactingCluster, batch_of, put

SESSION = b"e" * 16


@pytest.fixture
def cluster():
    cluster = TransactingCluster()
    yield cluster
    cluster.finish()
    assert not any(process.host.pending.opening_writes for process in cluster.processes.values())


def open_session(cluster, *operations, cross_shard=False, sequence=0, session=SESSION, **options):
    batch = batch_of(sequence, operations, cross_shard=cross_shard)
    return cluster.send(attrs.evolve(batch, session=session), **options)


def end_session(cluster, shard=1, **options):
    batch = Batch(SESSION, 9, 9, False, False, 1, b"", (), ())
    return cluster.send(batch, shard=shard, **options)


def hold_b(cluster):
    """Make a transaction hold ``b`` until the losses end."""
    cluster.lose(Apply)
    cluster.transact(put(cluster.a, b"held"), put(cluster.b, b"held"))


def assert_refused(cluster, reply, shard=1):
    cluster.finish()
    assert SESSION not in cluster.machine(shard).sessions
    assert isinstance(reply().error, SessionExpired)
    assert b"late" not in map(cluster.value, (cluster.a, cluster.b, cluster.c))


def test_a_transaction_that_arrives_with_the_end_of_its_session_is_refused(cluster):
    reply = open_session(cluster, put(cluster.a, b"late"), put(cluster.b, b"late"), cross_shard=True, settle=False)
    end_session(cluster)
    assert_refused(cluster, reply)


@pytest.mark.parametrize("cross_shard", [False, True])
def test_a_write_that_waits_for_a_hold_is_refused(cluster, cross_shard):
    hold_b(cluster)
    other = cluster.c if cross_shard else cluster.key(2, b"free")
    reply = open_session(cluster, put(cluster.b, b"late"), put(other, b"late"), cross_shard=cross_shard)
    assert reply() is None
    end_session(cluster, 2)
    cluster.run(2 * TICK_US / 1e6)
    assert reply() is not None
    assert_refused(cluster, reply, 2)


def test_a_write_that_meets_a_hold_only_at_apply_is_refused(cluster):
    cluster.transact(put(cluster.a), put(cluster.b), settle=False)
    cluster.turn(cluster.leader_of(1))
    reply = open_session(cluster, put(cluster.a, b"late"), settle=False)
    end_session(cluster)
    assert_refused(cluster, reply)


def test_a_blocked_transaction_does_not_begin_again(cluster):
    cluster.lose(Vote, to=2)
    cluster.transact(put(cluster.b), put(cluster.key(3, b"other")))
    cluster.run(0.15)
    late = [put(key, b"late") for key in (cluster.a, cluster.b, cluster.c)]
    reply = open_session(cluster, *late, cross_shard=True, settle=False)
    cluster.turn(cluster.leader_of(1))
    end_session(cluster)
    assert_refused(cluster, reply)


def test_a_transaction_that_waits_for_its_votes_does_not_open_the_session_again(cluster):
    cluster.lose(Vote)
    open_session(cluster, put(cluster.a), put(cluster.b), cross_shard=True)
    end_session(cluster)
    cluster.finish()
    assert SESSION not in cluster.machine(1).sessions


def test_a_delayed_claim_of_a_lock_is_refused(cluster):
    def claim(number, session):
        key = cluster.key(1, LOCKS) + bytes([number]) * CLAIM_ID_BYTES
        operation = PUT_EXPIRING, key, with_ttl(60_000), ANY_REVISION
        return open_session(cluster, operation, session=session, settle=False)

    for number in range(GROUPS_MAX):
        claim(number, bytes([number]) * 16)
    reply = claim(GROUPS_MAX, SESSION)
    end_session(cluster)
    assert_refused(cluster, reply)


@pytest.mark.parametrize("cross_shard", [False, True])
def test_a_write_that_need_not_wait_is_applied(cluster, cross_shard):
    other = cluster.b if cross_shard else cluster.key(1, b"other")
    reply = open_session(cluster, put(cluster.a), put(other), cross_shard=cross_shard, settle=False)
    cluster.turn(cluster.leader_of(1))
    end_session(cluster)
    cluster.finish()
    assert SESSION not in cluster.machine(1).sessions
    assert list(reply().result.outcomes) == [Outcome.WRITTEN] * 2


@pytest.mark.parametrize(("session", "ended_in"), [(b"o" * 16, 2), (SESSION, 1)])
def test_the_writes_of_other_sessions_and_shards_keep_waiting(cluster, session, ended_in):
    hold_b(cluster)
    reply = open_session(cluster, put(cluster.b), session=session)
    end_session(cluster, ended_in)
    cluster.finish()
    assert list(reply().result.outcomes) == [Outcome.WRITTEN]


def test_a_write_that_arrives_after_the_end_opens_the_session_again(cluster):
    """The barrier of a lock's release depends on this."""
    hold_b(cluster)
    earlier = open_session(cluster, put(cluster.b, b"late"))
    end_session(cluster, 2)
    later = open_session(cluster, put(cluster.b), sequence=10)
    cluster.finish()
    assert isinstance(earlier().error, SessionExpired)
    assert list(later().result.outcomes) == [Outcome.WRITTEN]
