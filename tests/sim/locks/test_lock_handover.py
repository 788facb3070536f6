"""The writes of a contended lock's waiters do not delay its releases."""

from random import Random

import pytest

from shardraft.errors import LockHeld
from shardraft.host.locks.claim_writes import DELAYED_BYTES_MAX, GROUPS_MAX
from shardraft.kv.commands import ANY_REVISION, DELETE, KEEP, PUT_EXPIRING, with_ttl
from shardraft.sim.disk import SimDisk
from shardraft.types import NEVER_US
from shardraft_router.core import RouterLimits
from tests.sim.locks.test_lock_contention import claim, hold, started
from tests.sim.locks.test_repeated_acquisitions import attempt, finished, queued

SYNC_US = 20_000


@pytest.fixture
def cluster(monkeypatch):
    """Three hosts whose syncs take ``SYNC_US`` and overlap, as on network storage."""
    cluster, submit = started(hosts=3), SimDisk.submit_log
    monkeypatch.setattr(
        SimDisk, "submit_log", lambda *arguments: cluster.world.agenda.after(SYNC_US, submit, *arguments)
    )
    return cluster


def routers(cluster, count):
    clients = [cluster.world.add_client(RouterLimits()) for _ in range(count)]
    for number, client in enumerate(clients):
        claim(client, lock=b"connects %d" % number, served=[])
    cluster.run(seconds=0.3)
    return clients


def grants(cluster, clients, lock, wait_us):
    """Offer the lock to five waiters per sync, and return its grants during the second of two seconds."""
    served, random = [], Random(1)
    for step in range(2_000_000 * 5 // SYNC_US):
        client = random.choice(clients)
        claim(client, min(client.clock.now_us() + wait_us, NEVER_US), lock, served=served)
        cluster.run(seconds=SYNC_US / 5e6)
        if step == 1_000_000 * 5 // SYNC_US:
            served.clear()
    return len(served)


@pytest.mark.heavy
def test_a_lock_whose_waiters_give_up_passes_on_once_per_commit(cluster):
    assert grants(cluster, routers(cluster, 16), b"lock", 300_000) >= 1_000_000 / (SYNC_US + 2_700)


def test_a_waiter_that_was_delayed_still_gives_up(cluster):
    clients = routers(cluster, 4 * GROUPS_MAX)
    hold(cluster)
    waiters = [claim(client, 0) for client in clients]
    cluster.run(seconds=6 * SYNC_US / 1e6)
    assert {type(each.error) for each in waiters} == {LockHeld}
    assert not cluster.host(cluster.leader()).voters[1].claim_writes.groups


@pytest.mark.parametrize(("name_bytes", "commits"), [(0, 2), (DELAYED_BYTES_MAX, 1)])
def test_only_small_writes_are_delayed(cluster, name_bytes, commits):
    clients = routers(cluster, GROUPS_MAX + 1)
    waiters = [claim(client, name=bytes(name_bytes)) for client in clients]
    cluster.run(seconds=(commits - 0.5) * SYNC_US / 1e6)
    assert not all(each.fencing for each in waiters)
    cluster.run(seconds=SYNC_US / 1e6)
    assert all(each.fencing for each in waiters)


def test_claims_with_a_marker_are_grouped_too(cluster):
    waiters = [attempt(client, b"%d" % client.node) for client in routers(cluster, GROUPS_MAX + 1)]
    cluster.run(seconds=1.5 * SYNC_US / 1e6)
    assert sum(each.fencing != 0 for each in waiters) == GROUPS_MAX


def test_a_release_that_shares_a_batch_with_a_renewal_is_not_delayed(cluster):
    gateway, *others = routers(cluster, GROUPS_MAX + 1)
    holder, waiter = finished(cluster, attempt(gateway, b"a")), queued(cluster, attempt(gateway, b"b"))
    for client in others:
        attempt(client, b"%d" % client.node)
    cluster.run(seconds=0.1 * SYNC_US / 1e6)
    for key, value, first, second in (
        (waiter.key, with_ttl(9_000), KEEP, PUT_EXPIRING),
        (holder.key, b"", DELETE, DELETE),
    ):
        writes = [(first, key, value, ANY_REVISION), (second, key + b"~", value, ANY_REVISION)]
        call = gateway.core.write_atomic(writes, NEVER_US)
    gateway.pump()
    cluster.run(seconds=1.5 * SYNC_US / 1e6)
    assert (call.done, call.error) == (True, None)


def test_delayed_waiters_join_the_queue_of_the_next_leader(cluster):
    clients, served, leader = routers(cluster, 4 * GROUPS_MAX), [], cluster.leader()
    cluster.cut_one_way(leader, *cluster.followers())
    waiters = [claim(client, served=served) for client in clients]
    cluster.run_until(lambda: not cluster.leads(leader))
    cluster.run(seconds=0.01)
    assert not cluster.host(leader).voters[1].claim_writes.groups
    cluster.heal()
    cluster.run_until(lambda: len(served) == len(waiters))
