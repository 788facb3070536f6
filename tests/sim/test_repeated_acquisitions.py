"""Attempts that share an acquisition's id share one claim, and never give a lock two holders."""

from random import Random

import pytest

from shardraft.errors import DeadlineExceeded, InvalidArgument, LockHeld
from shardraft.kv.commands import ANY_REVISION, DELETE, KEEP, with_ttl
from shardraft.requests.locks import CLAIM_ID_BYTES, LockRequest, renewal_marker_of
from shardraft.sim.network import LinkQuality
from shardraft.sim.workloads.locks import refuse_lock_requests
from shardraft.types import NEVER_US
from shardraft_router.core import RouterLimits
from shardraft_router.core.locks.claims import Phase, Terms
from shardraft_router.core.locks.repeatable import RepeatableClaim
from tests.sim.test_lock_contention import claim, hold, release, started
from tests.sim.test_watches import requests_to

LONG_MS = 600_000


def attempt(client, acquisition_id=b"id", ttl_ms=LONG_MS, give_up_us=NEVER_US, lock=b"{lock}"):
    """Start an attempt that ends as in a gateway: it is detached after a grant, and released after an error."""

    def changed():
        if made.is_acquired and not made.is_ended:
            made.detach()
        elif made.error is not None:
            made.release()

    made = RepeatableClaim(client.core.locks, Terms(lock, b"", ttl_ms, 3_000_000, give_up_us), changed, acquisition_id)
    client.pump()
    return made


def gateway(cluster):
    return cluster.world.add_client(RouterLimits())


def finished(cluster, made):
    cluster.run_until(lambda: made.is_released)
    return made


def queued(cluster, made):
    cluster.run_until(lambda: made.until_us)
    return made


def stored(cluster, key):
    """Return the committed revision of ``key``, and when it expires in the log's time. Both are 0 if it is absent."""
    oracle, routing = cluster.world.invariants.oracle(1), cluster.world.shard_map.routing_key(key)
    return (oracle.items[routing][0], oracle.expires_ms[routing]) if routing in oracle.items else (0, 0)


def renew_as_holder(client, granted, ttl_ms):
    marker = renewal_marker_of(granted.key)
    writes = [(KEEP, granted.key, with_ttl(ttl_ms), granted.fencing), (DELETE, marker, b"", ANY_REVISION)]
    call = client.core.write_atomic(writes, client.clock.now_us() + 3_000_000)
    call.waiter = None
    client.pump()
    return call


@pytest.mark.parametrize("give_up_us", [0, NEVER_US])
def test_a_repeat_gets_the_same_fencing_number_and_renews_the_claim(give_up_us):
    cluster = started()
    first = finished(cluster, attempt(gateway(cluster), give_up_us=give_up_us))
    expires_ms = stored(cluster, first.key)[1]
    cluster.run(seconds=1)
    repeat = finished(cluster, attempt(gateway(cluster), give_up_us=give_up_us))
    assert (first.is_acquired, repeat.is_acquired, repeat.fencing) == (True, True, first.fencing)
    assert stored(cluster, first.key)[1] >= expires_ms + 900
    assert stored(cluster, renewal_marker_of(first.key)) == (0, 0)
    assert isinstance(finished(cluster, attempt(gateway(cluster), b"other", give_up_us=0)).error, LockHeld)


@pytest.mark.parametrize("is_old_host", [False, True])
def test_overlapping_attempts_keep_one_place_in_the_queue(is_old_host):
    cluster = started()
    if is_old_host:
        refuse_lock_requests(cluster.host(1))
    holder, shared = hold(cluster), gateway(cluster)
    first = queued(cluster, attempt(shared))
    later = queued(cluster, claim(shared))
    repeats = [queued(cluster, attempt(client)) for client in (shared, gateway(cluster))]
    release(cluster, holder)
    assert {(finished(cluster, each).is_acquired, each.fencing) for each in [first, *repeats]} == {
        (True, first.fencing)
    }
    assert not later.is_acquired


def disconnect(client, made):
    made.release()
    client.pump()


def test_an_attempt_that_ends_withdraws_a_waiting_claim_after_five_seconds():
    cluster = started()
    hold(cluster)
    client = gateway(cluster)
    first = queued(cluster, attempt(client))
    disconnect(client, first)
    cluster.run(seconds=4.5)
    assert stored(cluster, first.key)[0] == first.fencing
    cluster.run(seconds=1)
    assert stored(cluster, first.key) == stored(cluster, renewal_marker_of(first.key)) == (0, 0)


@pytest.mark.parametrize("is_same_gateway", [False, True])
@pytest.mark.parametrize("delay_seconds", [None, 0, 4])
def test_a_repeat_before_or_after_a_disconnect_keeps_the_claim_until_it_ends_too(delay_seconds, is_same_gateway):
    cluster = started()
    hold(cluster)
    client = gateway(cluster)
    first, other = queued(cluster, attempt(client)), client if is_same_gateway else gateway(cluster)
    if delay_seconds is not None:
        disconnect(client, first)
        cluster.run(seconds=delay_seconds)
    repeat = queued(cluster, attempt(other))
    disconnect(client, first)
    cluster.run(seconds=7)
    assert (repeat.error, stored(cluster, first.key)[0]) == (None, first.fencing)
    disconnect(other, repeat)
    cluster.run(seconds=6)
    assert stored(cluster, first.key) == (0, 0)


def test_an_attempt_that_ends_leaves_a_claim_that_has_become_first():
    cluster = started()
    holder, client = hold(cluster), gateway(cluster)
    first = queued(cluster, attempt(client))
    disconnect(client, first)
    cluster.run(seconds=1)
    cluster.world.network.special[1, client.node] = LinkQuality(delay_us=200_000)
    queries = requests_to(cluster, 1, LockRequest)
    cluster.run_until(lambda: queries)  # The reply that names the claim ahead is on its way.
    release(cluster, holder)
    cluster.run(seconds=2)
    assert stored(cluster, first.key)[0] == first.fencing


@pytest.mark.parametrize("renewal_ms", range(0, 900, 100))
def test_a_slow_attempt_never_shortens_the_renewal_of_the_holder(renewal_ms):
    cluster = started()
    slow = gateway(cluster)
    finished(cluster, attempt(slow, lock=b"{connects}"))
    granted = finished(cluster, attempt(cluster.client(), ttl_ms=5_000))
    cluster.world.network.special[slow.node, 1] = LinkQuality(delay_us=200_000)
    repeat = attempt(slow, ttl_ms=2_000, give_up_us=0)
    cluster.run(seconds=renewal_ms / 1000)
    cluster.wait(renew_as_holder(cluster.client(), granted, LONG_MS))
    expires_ms = stored(cluster, granted.key)[1]
    assert finished(cluster, repeat).is_acquired
    assert stored(cluster, granted.key)[1] >= expires_ms > LONG_MS


def test_the_longest_name_leaves_room_for_the_marker():
    cluster = started()
    bytes_max = RouterLimits().key_bytes_max - len(b".locks//~") - CLAIM_ID_BYTES
    for _ in range(2):
        assert finished(cluster, attempt(cluster.client(), lock=b"{a}".ljust(bytes_max, b"a"))).is_acquired
    with pytest.raises(InvalidArgument, match=f"at most {bytes_max} bytes"):
        attempt(cluster.client(), lock=b"{a}".ljust(bytes_max + 1, b"a"))


class Worker:
    """An HTTP caller that repeats its acquisition at any gateway, without waiting for its earlier attempts to end."""

    def __init__(self, cluster, gateways, random):
        self._cluster, self._gateways, self._random = cluster, gateways, random
        self.grants = 0
        self._begin()

    def _begin(self):
        self._id = self._random.randbytes(16)
        self._attempts = []
        self._renewal = self.granted = None
        self.until_ms = 0

    def _lease_end_ms(self, ttl_ms):
        return self._cluster.now_ms + 0.9 * ttl_ms  # The clocks drift.

    def step(self):
        random, client = self._random, self._random.choice(self._gateways)
        ttl_ms, action = random.choice((300, 1_000, 3_000)), random.random()
        for _, made, until_ms in self._attempts:
            if made.is_acquired and self.granted is None:
                self.granted, self.until_ms = made, until_ms
                self.grants += 1
        if self._renewal is not None and self._renewal[0].done:
            self.until_ms = self._renewal[1] if self._renewal[0].error is None else 0
            self._renewal = None
            if not self.until_ms:
                self._begin()
        elif action < 0.08:
            give_up_us = client.clock.now_us() + random.choice((0, 100_000, 2_000_000))
            self._attempts.append((client, attempt(client, self._id, ttl_ms, give_up_us), self._lease_end_ms(ttl_ms)))
        elif action < 0.11 and self._attempts:
            client, made, _ = random.choice(self._attempts)
            random.choice((made.release, made.release, made.detach))()  # A disconnect, or a gateway that is killed.
            client.pump()
        elif action < 0.15 and self.granted is not None and self._renewal is None:
            self.until_ms = min(self.until_ms, self._lease_end_ms(ttl_ms))  # A holder may shorten its own lease.
            self._renewal = renew_as_holder(client, self.granted, ttl_ms), self._lease_end_ms(ttl_ms)
        elif action > 0.96 and self.granted is not None:
            client.track(client.core.write(DELETE, self.granted.key, b"", self.granted.fencing, NEVER_US))
            client.pump()
            self._begin()


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(8))
def test_random_overlapping_attempts_never_give_two_holders(seed):
    cluster, random = started(hosts=3, seed=seed), Random(seed)
    gateways = [gateway(cluster) for _ in range(3)]
    workers = [Worker(cluster, gateways, random) for _ in range(3)]
    for step in range(1_200):
        if random.random() < 0.05:
            direction = tuple(random.sample((random.choice(gateways).node, cluster.leader() or 1), 2))
            cluster.world.network.special[direction] = LinkQuality(delay_us=random.choice((100, 100, 30_000, 200_000)))
        if step == 600:
            cluster.crash(cluster.elect())
        for worker in workers:
            worker.step()
        holders = [worker.granted for worker in workers if cluster.now_ms < worker.until_ms]
        assert len(holders) <= 1
        assert all(stored(cluster, each.key)[0] == each.fencing for each in holders), "a lease outlasts its key"
        cluster.run(seconds=0.02)
    assert sum(worker.grants for worker in workers) >= 2
    cluster.run_until(lambda: not any(each.core.locks.claims for each in gateways), seconds_max=20)


def test_an_attempt_whose_withdrawal_times_out_can_be_repeated():
    """``LockHeld`` would make the caller choose a new id, and then wait behind the claim of the old one."""
    cluster = started()
    holder, client = hold(cluster, lock=b"{lock}"), gateway(cluster)
    first = queued(cluster, attempt(client, give_up_us=client.clock.now_us() + 500_000))
    cluster.world.network.special[client.node, 1] = LinkQuality(delay_us=100_000)
    cluster.run_until(lambda: first.is_in(Phase.WITHDRAWING))
    client.receives_from_us = cluster.world.agenda.now_us + 9_200_000
    release(cluster, holder)
    assert isinstance(finished(cluster, first).error, DeadlineExceeded)
    assert first.error.applied == "unknown"
    repeat = finished(cluster, attempt(gateway(cluster), give_up_us=0))
    assert (repeat.is_acquired, repeat.fencing) == (True, first.fencing)
