"""A write wakes only the polls that it matches. The other polls still advance, and notice splits and gaps."""

import attrs
import pytest

from shardraft.errors import Conflict
from shardraft.host.watches.history import PIN_US
from shardraft.host.watches.polls import FEW_SHARDS_MAX, HOLD_STEPS, Polls
from shardraft.kv.commands import DELETE
from shardraft.requests import ChangesRequest, ChangesStatus, ShardCursor
from shardraft.requests.splits import SplitRequest
from shardraft.shards.splits import Split, encode_splits
from tests.host.test_many_shards import OneHost
from tests.sim.cluster import Cluster
from tests.sim.watches.test_watches import LEARNER, watch

SECOND_KEY = [b"1", b"2"]
"""Bounds that ``OneHost.write`` matches only with ``keys=2``."""


def request_for(replicas, number, bounds, **changes):
    cursors = tuple(ShardCursor(each.shard, each.machine.key_range.end, each.machine.revision) for each in replicas)
    return attrs.evolve(ChangesRequest(number, number, bounds, 2, cursors, 9, 1_000, 3_000), **changes)


def poll(host, number, bounds=SECOND_KEY, **changes):
    """Send a poll, and return a function that returns its reply, or None while the host holds it."""
    host.cluster.send_request(host.process, request_for(host.replicas, number, bounds, **changes))
    host.cluster.settle()
    return lambda: host.cluster.reply_to(host.process, number)


@pytest.mark.replaces_code
@pytest.mark.parametrize("node", [1, LEARNER])
def test_a_write_checks_only_the_polls_that_it_matches(node, monkeypatch):
    cluster = Cluster(hosts=1, shards=2, learners=(1,))
    cluster.settle()
    cluster.write(b"first", b"")
    cluster.run(seconds=1)
    host, checked, check = cluster.host(node), [], Polls._check
    for number in range(2_000):
        request = request_for(host.replicas.values(), number, [b"%d/" % number, b"%d0" % number], hold_ms=20_000)
        host.polls.requested(1 << 30, request, host.pending.turn_us)
    cluster.run(seconds=1)

    def record(polls, held, now_us):
        checked.append(held.subscription.number)
        check(polls, held, now_us)

    monkeypatch.setattr(Polls, "_check", record)
    for key in (b"0", b"1000-", b"77/key", b"770", b"unrelated"):
        cluster.write(key, b"")
    cluster.run(seconds=1)
    assert checked == [77]
    assert host.polls.count == 1_999


@pytest.mark.parametrize("shards", [1, FEW_SHARDS_MAX + 1])
@pytest.mark.parametrize("ending", ["timeout", "change", "replacement"])
def test_a_parked_poll_advances_past_entries_that_have_left_the_history(shards, ending):
    host = OneHost(shards, history_bytes_max=100)
    reply, replica = poll(host, 100), host.replicas[0]
    for _ in range(20):
        host.write([replica], kind=DELETE)
    assert replica.history.first_revision() > 0
    assert reply() is None
    if ending == "timeout":
        host.cluster.run(1.1)
    elif ending == "change":
        host.write([replica], keys=2)
    else:
        poll(host, 101, [], subscription=100)
    page = reply().shards[0]
    assert (page.status, len(page.keys)) == (ChangesStatus.CURRENT, int(ending == "change"))
    assert (page.revision, page.applied_index) == (replica.machine.revision, replica.machine.last_applied)


def test_an_idle_watch_does_not_keep_unrelated_entries_pinned():
    cluster = Cluster(hosts=1)
    watch(cluster)
    cluster.write(b"unrelated", b"")
    host = cluster.host(1)
    assert host.replicas[1].history.pinned_above(host.pending.turn_us) is not None
    cluster.run(seconds=2 * PIN_US / 1e6 + 2)
    assert host.replicas[1].history.pinned_above(host.pending.turn_us) is None


def test_a_parked_poll_notices_a_split_before_it_times_out():
    host = OneHost(1)
    reply = poll(host, 100)
    host.cluster.send_request(host.process, SplitRequest(101, 1, 20_000, encode_splits((Split(2, 1, 2, b"\2\0"),))))
    host.cluster.run(0.3)
    assert reply().shards[0].status is ChangesStatus.WRONG_SHARD


def test_a_parked_poll_notices_a_gap_in_the_history_at_once():
    host = OneHost(1, history_bytes_max=1)
    reply = poll(host, 100)
    host.write(host.replicas, kind=DELETE)
    assert reply().shards[0].status is ChangesStatus.TOO_OLD


def test_unusual_subscriptions_do_not_affect_the_others():
    host = OneHost(1)
    poll(host, 100, [b"a", b"a"])
    poll(host, 101, [b"a", b"a"])
    with_slot = poll(host, 102, [b"\0\0" + bound for bound in SECOND_KEY], slot_bytes=0, ended=(100, 101))
    ordinary = poll(host, 103)
    assert isinstance(poll(host, 104, [], subscription=103, slot_bytes=1)().error, Conflict)
    host.write(host.replicas, keys=2)
    assert list(with_slot().shards[0].keys) == list(ordinary().shards[0].keys) == [b"\0\0" + b"1"]


def test_idle_polls_time_out_in_groups_and_never_late():
    host = OneHost(1)
    deadlines = set()
    for number in range(100):
        now_us = host.cluster.now_us + 10_000 * number
        host.host.polls.requested(1, request_for(host.replicas, number, SECOND_KEY), now_us)
        host.host.polls.turn(now_us)
        deadlines.add(deadline_us := host.host.polls.deadline_us)
        assert 1e6 - 1e6 / HOLD_STEPS < deadline_us - now_us <= 1e6
        host.host.polls.connection_closed(1)
    assert len(deadlines) <= HOLD_STEPS + 1
