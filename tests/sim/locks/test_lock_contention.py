"""The cost of locks in simulated time and requests, and the leader's index of lock queues at its limits."""

from __future__ import annotations

from functools import partial

import pytest

from shardraft.config import HostConfig, Limits
from shardraft.errors import DeadlineExceeded, InvalidArgument, LockHeld, Unavailable
from shardraft.host.locks import lock_queues
from shardraft.kv.commands import ANY_REVISION, PUT
from shardraft.requests import ErrorReply, LockRequest, ScanRequest, WriteRequest
from shardraft.requests.locks import CLAIM_ID_BYTES, HOLDER_NAME_BYTES_MAX
from shardraft.sim.network import LinkQuality
from shardraft.sim.workloads.locks import refuse_lock_requests
from shardraft.types import NEVER_US
from shardraft_router.core import RouterLimits
from shardraft_router.core.locks.claims import Locks, Phase
from tests.sim.cluster import Cluster
from tests.sim.watches.test_watches import requests_to


def started(hosts=1, **options):
    cluster = Cluster(hosts=hosts, shards=1, **options)
    cluster.write(b"key", b"")
    return cluster


def claim(client, give_up_us=NEVER_US, lock=b"lock", name=b"", served=None):
    """Start a lock claim. With ``served``, the claim appends itself to that list and releases the lock once
    acquired.
    """

    def changed():
        if served is not None and made.is_acquired and not made.is_ended:
            served.append(made)
            made.release()

    made = client.core.locks.claim(lock, name, 600_000, 10**7, give_up_us, changed)
    client.pump()
    return made


def hold(cluster, **options):
    holder = claim(cluster.client(), **options)
    cluster.run_until(lambda: holder.is_acquired)
    return holder


def queue_up(cluster, count, routers, served):
    clients = [cluster.world.add_client(RouterLimits()) for _ in range(routers)]
    claims = [claim(clients[number % routers], served=served) for number in range(count)]
    cluster.run_until(lambda: all(each.fencing for each in claims))
    cluster.run(seconds=0.05)
    return sorted(claims, key=lambda each: each.fencing)


def release(cluster, holder):
    holder.release()
    cluster.client().pump()


@pytest.mark.parametrize("give_up_us", [0, NEVER_US])
def test_a_free_lock_takes_one_round_trip(give_up_us):
    cluster = started()
    cluster.world.network.special[cluster.client().node, 1] = LinkQuality(delay_us=100_000)
    began_ms = cluster.now_ms
    hold(cluster, give_up_us=give_up_us)
    assert 100 <= cluster.now_ms - began_ms < 200


@pytest.mark.sweep
@pytest.mark.parametrize(("count", "routers"), [(10, 10), (100, 100), (400, 4)])
def test_passing_a_lock_on_takes_one_write_and_at_most_one_query_for_any_queue_length(count, routers):
    cluster, served = started(), []
    holder = hold(cluster)
    claims = queue_up(cluster, count, routers, served)
    requests, began_ms = requests_to(cluster, 1, object), cluster.now_ms
    release(cluster, holder)
    cluster.run_until(lambda: len(served) == count)
    assert served == claims
    assert len(requests) <= 2 * count + 10
    assert not [each for each in requests if isinstance(each, ScanRequest)]
    assert (cluster.now_ms - began_ms) / count < 10


@pytest.mark.heavy
@pytest.mark.parametrize("is_old_host", [False, True])
def test_a_try_lock_fails_only_because_of_a_claim_that_gets_the_lock(is_old_host):
    cluster, served, claims = started(), [], []
    if is_old_host:
        refuse_lock_requests(cluster.host(1))
    clients = [cluster.world.add_client(RouterLimits()) for _ in range(5)]
    for number in range(100):
        claims.append(claim(clients[number % 5], 0, served=served))
        cluster.run(seconds=0.0005)
    cluster.run_until(lambda: all(each.is_ended for each in claims))
    blamed = {each.error.found_revision for each in claims if not each.is_acquired}
    assert len(blamed) > 1
    assert blamed <= {each.fencing for each in served}


def test_a_try_lock_does_not_wait_for_a_fast_queue():
    cluster, served = started(), []
    holder = hold(cluster)
    queue_up(cluster, 100, 2, served)
    release(cluster, holder)
    attempt = claim(cluster.client(), 0)
    cluster.run_until(lambda: attempt.is_ended)
    assert isinstance(attempt.error, LockHeld)
    assert len(served) < 20


def test_a_new_leader_loads_the_queue_in_pages_and_keeps_its_order():
    cluster, served = started(3, config=HostConfig(limits=Limits(turn_read_bytes_max=4096))), []
    holder = hold(cluster)
    claims = queue_up(cluster, 30, 3, served)
    cluster.crash(cluster.elect())
    cluster.run(seconds=3)
    assert not served
    release(cluster, holder)
    cluster.run_until(lambda: served == claims)


def test_the_holder_is_confirmed_without_reading_the_queue():
    cluster = started()
    holder, client = hold(cluster), cluster.client()
    waiter = queue_up(cluster, 3, 1, [])[0]
    scans = requests_to(cluster, 1, ScanRequest)
    for fencing, scan_count in ((holder.fencing, 0), (waiter.fencing, 1)):
        call = client.core.locks.queue(b"lock", client.clock.now_us() + 10**7, fencing)
        client.pump()
        cluster.wait(call)
        assert (call.contenders[0].key, len(scans)) == (holder.key, scan_count)


def test_a_long_holder_name_is_truncated_in_the_error():
    cluster = started()
    hold(cluster, name=b"x" * 1000)
    attempt = claim(cluster.client(), 0)
    cluster.run_until(lambda: attempt.is_ended)
    assert str(attempt.error).endswith(" " + "x" * HOLDER_NAME_BYTES_MAX)


def test_a_malformed_claim_id_is_refused():
    cluster = started()
    hold(cluster)
    query = cluster.client().core.locks.query_leader(b"{lock}", b"short", 0, True, lambda: None)
    cluster.client().pump()
    cluster.run_until(lambda: query.is_done)
    assert isinstance(query.error, InvalidArgument)


def test_an_evicted_queue_is_loaded_again():
    cluster = started()
    hold(cluster)
    others = [claim(cluster.client(), lock=b"%d" % number) for number in range(lock_queues.IDLE_QUEUES_MAX)]
    cluster.run_until(lambda: all(each.is_acquired for each in others))
    index = cluster.host(1).lock_queues._unused[1]
    assert len(index.queues) == index.claim_count == lock_queues.IDLE_QUEUES_MAX
    attempt = claim(cluster.client(), 0)
    cluster.run_until(lambda: attempt.is_ended)
    assert isinstance(attempt.error, LockHeld)


@pytest.mark.replaces_code
def test_clients_scan_the_queue_when_the_index_is_full(monkeypatch):
    monkeypatch.setattr(lock_queues, "INDEX_ITEMS_MAX", 5)
    cluster, served = started(), []
    requests = requests_to(cluster, 1, (LockRequest, ScanRequest))
    holder = hold(cluster)
    claims = queue_up(cluster, 10, 2, served)
    release(cluster, holder)
    cluster.run_until(lambda: served == claims)
    assert {type(each) for each in requests} == {LockRequest, ScanRequest}


def join_in_key_order(cluster, monkeypatch, client, digit, **options):
    """Queue a claim whose key sorts by ``digit``."""
    monkeypatch.setattr(Locks, "fresh_key", lambda locks, lock: locks._prefix(lock) + digit * CLAIM_ID_BYTES)
    made = claim(client, **options)
    cluster.run_until(lambda: made.fencing)
    return made


@pytest.mark.replaces_code
@pytest.mark.parametrize("change", ["new claims", "withdrawal", "none"])
def test_a_queue_that_changes_between_pages_does_not_begin_with_a_waiter(change, monkeypatch):
    cluster = started()
    owner, observer = cluster.client(), cluster.world.add_client(RouterLimits(page_entries_max=1))
    join = partial(join_in_key_order, cluster, monkeypatch, owner)
    holder, waiter = join(b"8"), join(b"5")
    expected = [holder, waiter, join(b"9")] if change != "new claims" else []
    submit_page, pages = observer.core.submit_page, []
    monkeypatch.setattr(observer.core, "submit_page", pages.append)
    call = observer.core.locks.queue(b"lock", observer.clock.now_us() + 10**7, verify_first=True)
    observer.pump()
    cluster.run_until(lambda: pages)
    submit_page(pages.pop())
    observer.pump()
    cluster.run_until(lambda: pages)
    if change != "none":
        expected = expected[2:] or [join(b"1"), join(b"9")]
        for each in (waiter, holder):
            release(cluster, each)
            cluster.run_until(lambda each=each: each.is_released)
    monkeypatch.undo()
    submit_page(pages.pop())
    observer.pump()
    cluster.wait(call)
    assert [each.fencing for each in call.contenders] == [each.fencing for each in expected]


@pytest.mark.replaces_code
@pytest.mark.parametrize("wait_us", [0, 500_000], ids=["the wait ends before the scan", "during the scan"])
def test_a_refusal_after_a_scan_of_several_pages_does_not_wait_to_verify_the_holder(wait_us, monkeypatch):
    cluster = started()
    refuse_lock_requests(cluster.host(1))
    owner, client = cluster.client(), cluster.world.add_client(RouterLimits(page_entries_max=1))
    join = partial(join_in_key_order, cluster, monkeypatch)
    holder, waiter, successor = (join(owner, digit) for digit in (b"8", b"1", b"7"))
    submit_page, pages = client.core.submit_page, []
    monkeypatch.setattr(client.core, "submit_page", pages.append)
    refused = join(client, b"9", give_up_us=client.clock.now_us() + wait_us)
    refused._last_holder = holder.fencing  # As after a failed withdrawal, the next depends on the preceding claim.
    cluster.run_until(lambda: pages)
    submit_page(pages.pop())
    client.pump()
    cluster.run(seconds=1)
    for each in (waiter, holder):
        release(cluster, each)
        cluster.run_until(lambda each=each: each.is_released)
    monkeypatch.undo()
    reads = []
    monkeypatch.setattr(client.core, "read", lambda *arguments: reads.append(arguments))
    submit_page(pages.pop())
    client.pump()
    cluster.run_until(lambda: refused.is_ended)
    assert isinstance(refused.error, LockHeld)
    assert not refused.is_holder_certain
    assert reads == []
    cluster.run_until(lambda: successor.is_acquired)


def grants_in_one_second(wait_us, routers):
    """Offer 300 claims a second, about four times what a disk with syncs of up to 10 ms can grant."""
    cluster, served = started(), []
    cluster.process(1).disk.log_slowness = 15
    clients = [cluster.world.add_client(RouterLimits()) for _ in range(routers)]
    for number in range(400):
        if number == 100:
            served.clear()
        client = clients[number % routers]
        claim(client, client.clock.now_us() + wait_us, served=served)
        cluster.run(seconds=1 / 300)
    return len(served)


@pytest.mark.heavy
@pytest.mark.parametrize("routers", [1, 16])
def test_a_lock_is_granted_about_as_often_if_its_waiters_give_up(routers):
    assert grants_in_one_second(100_000, routers) > 0.8 * grants_in_one_second(60_000_000, routers)


def test_a_claim_that_becomes_first_does_not_wait_for_its_withdrawal_to_fail():
    cluster = started()
    holder, client = hold(cluster), cluster.world.add_client(RouterLimits())
    waiter = claim(client, client.clock.now_us() + 100_000)
    cluster.run(seconds=0.09)
    cluster.world.network.special[client.node, 1] = LinkQuality(delay_us=300_000)
    cluster.run_until(lambda: waiter.is_in(Phase.WITHDRAWING))
    release(cluster, holder)
    began_ms = cluster.now_ms
    cluster.run_until(lambda: waiter.is_acquired)
    assert cluster.now_ms - began_ms < 100
    cluster.run(seconds=1)
    assert waiter.holds(client.clock.now_us())
    assert cluster.read(waiter.key) == b""


def test_a_waiter_whose_withdrawal_is_undecided_at_its_deadline_times_out_and_leaves_no_key():
    cluster = started()
    holder, client = hold(cluster), cluster.world.add_client(RouterLimits())
    waiter = client.core.locks.claim(b"lock", b"", 600_000, 3_000_000, client.clock.now_us() + 500_000, lambda: None)
    client.pump()
    cluster.run_until(lambda: waiter.fencing)
    cluster.world.network.special[client.node, 1] = LinkQuality(delay_us=100_000)
    cluster.run_until(lambda: waiter.is_in(Phase.WITHDRAWING))
    client.receives_from_us = cluster.world.agenda.now_us + 9_200_000
    release(cluster, holder)
    cluster.run_until(lambda: waiter.is_ended)
    assert isinstance(waiter.error, DeadlineExceeded)
    waiter.release()
    client.pump()
    hold(cluster)


def test_a_steady_flow_of_renewals_does_not_starve_the_routers_other_writes():
    cluster = started()
    client, holders = cluster.world.add_client(RouterLimits()), []
    for number in range(50):
        holders.append(client.core.locks.claim(b"lock-%d" % number, b"", 3_000, 10**7, NEVER_US, lambda: None))
        client.pump()
        cluster.run(seconds=0.02)
    cluster.world.network.special[client.node, 1] = LinkQuality(delay_us=300_000)
    cluster.run(seconds=1)  # About 15 renewals are now in flight at any time.
    put = client.track(client.core.write(PUT, b"key", b"", ANY_REVISION, client.clock.now_us() + 1_000_000))
    client.pump()
    cluster.run_until(lambda: put.done)
    assert put.error is None
    assert all(holder.holds(client.clock.now_us()) for holder in holders)


@pytest.mark.parametrize("wait_us", [0, 5_000_000])
def test_a_claim_whose_key_keeps_expiring_fails_three_timeouts_after_its_wait(wait_us):
    cluster = started()
    refuse_lock_requests(cluster.host(1))
    client = cluster.world.add_client(RouterLimits())
    cluster.world.network.special[client.node, 1] = LinkQuality(delay_us=300_000)
    give_up_us = client.clock.now_us() + wait_us
    waiter = client.core.locks.claim(b"lock", b"", 100, 3_000_000, give_up_us, lambda: None)
    client.pump()
    cluster.run_until(lambda: waiter.is_ended, seconds_max=20)
    assert isinstance(waiter.error, Unavailable)
    assert "ttl_seconds" in str(waiter.error)
    assert client.clock.now_us() - give_up_us == pytest.approx(9_000_000, abs=50_000)


@pytest.mark.parametrize(("failures", "acquires"), [(5, True), (200, False)])
def test_a_try_lock_stops_searching_for_the_leader_if_its_queries_keep_failing(failures, acquires):
    cluster = started()
    host, errors = cluster.host(1), [Unavailable("the query failed")] * failures

    def fail_query(connection, request, now_us):
        host.outbox.reply(connection, ErrorReply(request.request_id, errors.pop()))
        if not errors:
            refuse_lock_requests(host)  # The claim then reads the queue, which succeeds.

    host.clients.route(LockRequest, fail_query)
    waiter = claim(cluster.client(), 0)
    cluster.run_until(lambda: waiter.is_acquired or waiter.is_ended, seconds_max=31)
    assert waiter.is_acquired == acquires == (not errors)
    assert acquires or "the query failed" in str(waiter.error)


@pytest.mark.parametrize(("other_write", "waits"), [("claim", False), ("put", True)])
def test_a_release_waits_for_the_programs_writes_but_not_for_those_of_other_waiters(other_write, waits):
    cluster = started()
    holder, client = hold(cluster), cluster.client()
    cluster.world.network.special[1, client.node] = LinkQuality(delay_us=300_000)
    if other_write == "claim":
        claim(client)
    else:
        cluster.put(b"result", b"")
    cluster.run(seconds=0.05)
    release(cluster, holder)
    cluster.run(seconds=0.1)
    assert bool(cluster.host(1).voters[1].machine.get(client.core.shard_map.routing_key(holder.key))) == waits


@pytest.mark.heavy
def test_waiters_that_give_up_in_a_fast_queue_need_few_writes():
    cluster, served = started(), []
    cluster.process(1).disk.log_slowness = 15
    clients = [cluster.world.add_client(RouterLimits()) for _ in range(32)]
    writes, claims = requests_to(cluster, 1, WriteRequest), []
    for number in range(200):
        client = clients[number % 32]
        claims.append(claim(client, client.clock.now_us() + 100_000, served=served))
        cluster.run(seconds=1 / 400)
    cluster.run_until(lambda: all(each.is_ended for each in claims))
    assert len(writes) < 3 * len(claims)
