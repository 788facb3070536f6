"""Attempts that share an acquisition's id share one claim, and never give a lock two holders."""

from random import Random

import pytest

from shardraft.errors import DeadlineExceeded, InvalidArgument, LeaseLost, LockHeld
from shardraft.kv.commands import ABSENT, ANY_REVISION, DELETE, KEEP, PUT, PUT_EXPIRING, with_ttl
from shardraft.requests import ReadRequest
from shardraft.requests.locks import CLAIM_ID_BYTES, LockRequest, renewal_marker_of
from shardraft.shards.keyspace import Partitioning
from shardraft.sim.network import LinkQuality
from shardraft.sim.workloads.locks import refuse_lock_requests
from shardraft.types import NEVER_US
from shardraft_router.core import RouterLimits
from shardraft_router.core.locks.claims import Phase, Terms
from shardraft_router.core.locks.repeatable import LISTED_ATTEMPTS_MAX, REPEAT_US_MAX, RepeatableClaim
from shardraft_router.core.prefix_deletion import is_protected
from tests.sim.locks.test_lock_contention import claim, hold, release, started
from tests.sim.watches.test_watches import requests_to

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
    call = client.core.locks.renew(granted.key, ttl_ms, granted.fencing, client.clock.now_us() + 3_000_000)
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
    assert stored(cluster, renewal_marker_of(first.key))[1] == stored(cluster, first.key)[1]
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
    cluster.run(seconds=5)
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


def behind_a_holder():
    cluster = started()
    holder, client = hold(cluster), gateway(cluster)
    return cluster, holder, client, queued(cluster, attempt(client))


def write(cluster, *writes):
    call = cluster.client().core.write_atomic(writes, cluster.client().clock.now_us() + 3_000_000)
    cluster.client().pump()
    cluster.run_until(lambda: call.done)
    assert call.error is None
    return call.revisions


def renew_as_earlier_gateway(cluster, made):
    """After these writes, a repeat in a gateway of 0.7.0 or 0.8.0 grants the claim without another one."""
    marker = renewal_marker_of(made.key)
    (revision,) = write(cluster, (PUT_EXPIRING, marker, with_ttl(8_000), ANY_REVISION))
    write(cluster, (KEEP, made.key, with_ttl(LONG_MS), made.fencing), (DELETE, marker, b"", revision))


def test_a_free_lock_takes_one_round_trip_and_one_write():
    cluster = started()
    cluster.world.network.special[cluster.client().node, 1] = LinkQuality(delay_us=100_000)
    began_ms = cluster.now_ms
    granted = finished(cluster, attempt(cluster.client()))
    assert cluster.now_ms - began_ms < 200
    refused = finished(cluster, attempt(cluster.client(), b"other", give_up_us=0))
    assert [stored(cluster, renewal_marker_of(each.key))[0] for each in (granted, refused)] == [granted.fencing + 1, 0]


def test_an_attempt_overtakes_the_queued_writes_of_its_gateway():
    cluster = started()
    client = cluster.client()
    cluster.world.network.special[client.node, 1] = LinkQuality(delay_us=100_000)
    for number in range(2 * RouterLimits().batches_in_flight_max):
        last = client.track(client.core.write(PUT, b"%d" % number, b"", ANY_REVISION, NEVER_US))
        client.pump()
        cluster.run(seconds=0.002)
    assert finished(cluster, attempt(client)).is_acquired
    assert not last.done


def test_attempts_do_not_delay_the_other_writes_of_their_gateway():
    cluster = started()
    client = cluster.client()
    cluster.world.network.special[client.node, 1] = LinkQuality(delay_us=100_000)
    for number in range(RouterLimits().batches_in_flight_max):
        attempt(client, b"%d" % number)
        cluster.run(seconds=0.002)
    began_ms = cluster.now_ms
    write(cluster, (PUT, b"key", b"", ANY_REVISION))
    assert cluster.now_ms - began_ms < 150


def test_a_repeat_that_leaves_during_its_put_does_not_disturb_a_waiting_attempt():
    cluster, _, client, first = behind_a_holder()
    before = stored(cluster, renewal_marker_of(first.key))
    cluster.world.network.special[client.node, 1] = LinkQuality(delay_us=100_000)
    repeat = attempt(client)
    cluster.run(seconds=0.01)
    disconnect(client, repeat)
    cluster.run(seconds=1)
    assert stored(cluster, renewal_marker_of(first.key)) == before


def test_an_attempt_whose_put_was_refused_sends_nothing_afterwards():
    cluster = started(hosts=3)
    client, leader = cluster.client(), cluster.elect()
    for follower in cluster.followers():
        cluster.crash(follower)
    cluster.run(seconds=5)
    assert finished(cluster, attempt(client)).error.applied == "no"
    reads = requests_to(cluster, leader, ReadRequest)
    cluster.run(seconds=10)
    assert not reads


def test_the_deletion_of_a_prefix_skips_the_marker_of_a_claim():
    marker = renewal_marker_of(b"{shop}.locks/" + b"0" * CLAIM_ID_BYTES)
    assert is_protected(marker, b"{shop}", Partitioning.RANGE)
    assert not is_protected(marker, b"{shop}.locks/", Partitioning.RANGE)


@pytest.mark.parametrize("repeat", ["none", "overlapping", "later", "interrupted"])
def test_a_first_claim_is_withdrawn_once_all_its_attempts_have_left(repeat):
    cluster, holder, client, first = behind_a_holder()
    other = gateway(cluster)
    later = queued(cluster, claim(other))
    if repeat == "later":
        disconnect(client, first)
    if repeat == "interrupted":  # The repeat never learns that its renewal was applied.
        cluster.world.network.special[1, other.node] = LinkQuality(delay_us=50_000)
        second, before = attempt(other), stored(cluster, first.key)
        cluster.run_until(lambda: stored(cluster, first.key) != before)
        disconnect(other, second)
    elif repeat != "none":
        disconnect(other, queued(cluster, attempt(other)))
    disconnect(client, first)
    release(cluster, holder)
    cluster.run_until(lambda: later.is_acquired, seconds_max=6)
    assert stored(cluster, renewal_marker_of(first.key)) == (0, 0)


def slow_gateway(cluster):
    client = gateway(cluster)
    finished(cluster, attempt(client, lock=b"{connects}"))
    cluster.world.network.special[client.node, 1] = LinkQuality(delay_us=100_000)
    return client


def test_a_repeat_that_is_sent_after_exactly_five_seconds_keeps_its_place():
    """Otherwise two callers with that pause would always queue behind each other's abandoned claim."""
    cluster, holder, client, first = behind_a_holder()
    later = queued(cluster, claim(gateway(cluster)))
    disconnect(client, first)
    release(cluster, holder)
    cluster.run(seconds=5.1)
    repeat = finished(cluster, attempt(client))
    assert (repeat.error, repeat.fencing, later.is_acquired) == (None, first.fencing, False)


@pytest.mark.parametrize("early_us", range(50_000, 500_000, 100_000))
def test_a_repeat_that_races_the_withdrawal_of_its_claim_gets_a_free_lock(early_us):
    cluster, holder, client, first = behind_a_holder()
    slow = slow_gateway(cluster)
    disconnect(client, first)
    release(cluster, holder)
    cluster.run(seconds=(REPEAT_US_MAX - early_us) / 1e6)
    repeat = finished(cluster, attempt(slow))
    assert (repeat.error, stored(cluster, first.key)[0]) == (None, repeat.fencing)


def test_a_repeat_whose_claim_is_released_before_its_keep_waits_behind_the_next_holder():
    cluster = started()
    first, later = finished(cluster, attempt(gateway(cluster))), queued(cluster, claim(gateway(cluster)))
    repeat = attempt(slow_gateway(cluster))
    cluster.run_until(lambda: repeat.fencing)
    write(cluster, (DELETE, first.key, b"", first.fencing))
    cluster.run(seconds=2)
    assert (later.is_acquired, repeat.is_acquired, repeat.fencing > later.fencing) == (True, False, True)


def test_a_repeat_puts_its_claim_again_only_once():
    cluster, _, _, first = behind_a_holder()
    repeat = attempt(slow_gateway(cluster))
    for _ in range(2):
        cluster.run_until(lambda: repeat.fencing == stored(cluster, first.key)[0])
        write(cluster, (PUT_EXPIRING, first.key, with_ttl(LONG_MS), ANY_REVISION))
    assert isinstance(finished(cluster, repeat).error, LeaseLost)


def test_a_repeat_that_has_had_a_lease_fails_if_its_claim_is_deleted():
    cluster, _, client, first = behind_a_holder()
    repeat = queued(cluster, attempt(client))
    write(cluster, (DELETE, first.key, b"", first.fencing))
    assert isinstance(finished(cluster, repeat).error, LeaseLost)


def test_a_late_reply_to_a_keep_gives_no_lease_on_the_next_claim():
    cluster, _, _, first = behind_a_holder()
    slow, before = gateway(cluster), stored(cluster, first.key)
    cluster.world.network.special[1, slow.node] = LinkQuality(delay_us=100_000)
    repeat = attempt(slow)
    cluster.run_until(lambda: stored(cluster, first.key) != before)
    (fencing,) = write(cluster, (PUT_EXPIRING, first.key, with_ttl(1_000), ANY_REVISION))
    repeat.key_is_gone()  # As if the reply to a lock query had overtaken that of the keep.
    cluster.run_until(lambda: repeat.fencing == fencing)
    assert not repeat.until_us


def test_a_claim_is_withdrawn_if_its_caller_leaves_during_the_put():
    cluster = started()
    cluster.world.network.special[cluster.client().node, 1] = LinkQuality(delay_us=100_000)
    first = attempt(cluster.client())
    cluster.run(seconds=0.01)
    disconnect(cluster.client(), first)
    cluster.run_until(lambda: stored(cluster, first.key)[0])
    cluster.run_until(lambda: not stored(cluster, first.key)[0], seconds_max=REPEAT_US_MAX / 1e6 + 1)


@pytest.mark.parametrize("outage_after_seconds", [0, 1])
def test_an_abandoned_claim_is_withdrawn_after_an_outage(outage_after_seconds):
    cluster, _, client, first = behind_a_holder()
    disconnect(client, first)
    cluster.run(seconds=outage_after_seconds)
    cluster.crash(1)
    cluster.run(seconds=20)
    cluster.restart(1)
    cluster.run_until(lambda: not stored(cluster, first.key)[0], seconds_max=15)


@pytest.mark.parametrize("delay_seconds", [None, 0, 4])
def test_a_claim_that_a_repeat_has_granted_stays(delay_seconds):
    """Without a delay, the repeat overlaps, and grants without a write."""
    cluster, holder, client, first = behind_a_holder()
    other = gateway(cluster)
    if delay_seconds is None:
        repeat = queued(cluster, attempt(other))
        cluster.run(seconds=0.05)
        cluster.world.network.special[other.node, 1] = LinkQuality(delay_us=60_000_000)
    disconnect(client, first)
    release(cluster, holder)
    if delay_seconds is not None:
        cluster.run(seconds=delay_seconds)
        repeat = attempt(other)
    cluster.run(seconds=7)
    assert (repeat.is_acquired, stored(cluster, first.key)[0]) == (True, first.fencing)


@pytest.mark.parametrize("renewal_seconds", [None, 0.15, 0.25, 1, 5.35])
def test_a_first_claim_that_an_earlier_gateway_may_have_granted_stays(renewal_seconds):
    """The renewal precedes the disconnect, or falls between two of the requests that follow it."""
    cluster, holder, client, first = behind_a_holder()
    if renewal_seconds is None:
        renew_as_earlier_gateway(cluster, first)
        disconnect(client, queued(cluster, attempt(client)))  # This repeat must not start a new list.
    cluster.world.network.special[client.node, 1] = LinkQuality(delay_us=100_000)
    disconnect(client, first)
    release(cluster, holder)
    if renewal_seconds is not None:
        cluster.run(seconds=renewal_seconds)
        renew_as_earlier_gateway(cluster, first)
    cluster.run(seconds=7)
    assert stored(cluster, first.key)[0] == first.fencing


def test_the_list_of_a_deleted_claim_proves_nothing_about_the_next_claim():
    cluster, holder, client, first = behind_a_holder()
    disconnect(client, first)
    cluster.run(seconds=0.1)
    write(cluster, (DELETE, first.key, b"", first.fencing))
    (fencing,) = write(cluster, (PUT_EXPIRING, first.key, with_ttl(LONG_MS), ABSENT))  # As an earlier gateway does.
    disconnect(client, queued(cluster, attempt(client)))
    release(cluster, holder)
    cluster.run(seconds=7)
    assert stored(cluster, first.key)[0] == fencing


@pytest.mark.heavy
def test_a_full_list_is_dropped_and_a_waiting_claim_is_still_withdrawn():
    cluster, _, client, first = behind_a_holder()
    for _ in range(LISTED_ATTEMPTS_MAX):
        assert stored(cluster, renewal_marker_of(first.key))[0]
        queued(cluster, attempt(client)).detach()
    assert stored(cluster, renewal_marker_of(first.key)) == (0, 0)
    disconnect(client, first)
    cluster.run_until(lambda: not stored(cluster, first.key)[0], seconds_max=6)


def test_an_attempt_without_a_list_leaves_a_claim_that_has_become_first():
    cluster, holder, client, first = behind_a_holder()
    renew_as_earlier_gateway(cluster, first)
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
        elif action < 0.15 and self.granted is not None and self._renewal is None and client.core.shard_map:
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
