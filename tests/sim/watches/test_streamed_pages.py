"""A standing poll stays open after a change, and a follower with watchers hears of commits at once."""

import pytest

from shardraft.config import HostConfig, RaftConfig
from shardraft.host.watches.polls import BUSY_US, FEW_SHARDS_MAX, SHARD_PACE_US
from shardraft.kv.commands import DELETE
from shardraft.requests import ChangesReply, ChangesRequest, ChangesStatus, PollProgress
from shardraft.requests.pacing import PACED_BYTES_MIN, ReplyWindow
from tests.host.test_many_shards import OneHost
from tests.host.test_polls import request_for
from tests.sim.watches.test_local_replicas import open_replica
from tests.sim.watches.test_standing_polls import CONNECTION, of_kind, record_turns, stand, started
from tests.sim.watches.test_watches import LEARNER, requests_to, take, watch

PUSH_SECONDS = 0.04


def pages_of(replies):
    return [reply.page for reply in replies if isinstance(reply, PollProgress) and reply.page is not None]


def streaming_host(shards, **limits):
    """Return a host with a parked poll for all keys, and a function that returns the poll's messages."""
    host = OneHost(shards, **limits)
    request = request_for(host.replicas, 1000, [b""], period_ms=1_000, stand_periods=10, streams=True)
    host.cluster.send_request(host.process, request)
    host.cluster.run(1.1)
    return host, lambda: [reply for reply in host.process.replies if reply.request_id == 1000]


def test_changes_take_no_new_poll():
    cluster = started(shards=4)
    watcher = watch(cluster)
    cluster.run(seconds=3)
    polls, turns = requests_to(cluster, LEARNER, ChangesRequest), record_turns(cluster, LEARNER)
    for key in (b"w/a", b"w/b", b"w/c"):
        cluster.write(key, b"1")
        assert take(cluster, watcher, 1) == [(key, b"1")]
        cluster.run(seconds=0.1)
    pages = pages_of(of_kind(turns, PollProgress))
    assert ([len(page.keys) for page in pages], len(polls)) == ([1, 1, 1], 0)


def test_a_client_that_does_not_read_gets_no_more_changes_than_its_poll_allows():
    host, messages = streaming_host(1)
    for keys in (2, 2, 8, 2):
        host.write(host.replicas, keys=keys)
    last = messages()[-1].shards[0]
    assert [revision for page in [*pages_of(messages()), last] for revision in page.revisions] == list(range(1, 10))
    assert (len(pages_of(messages())), last.status, last.revision) == (2, ChangesStatus.BEHIND, 9)


@pytest.mark.parametrize(("value_bytes", "limits"), [(0, {}), (1_000, {"page_bytes_max": 5_000})])
def test_earlier_pages_do_not_make_a_poll_divide_a_small_batch(value_bytes, limits):
    host, messages = streaming_host(1, **limits)
    for _ in range(6):
        host.write(host.replicas, bytes(value_bytes), keys=2)
    last = messages()[-1].shards[0]
    assert (last.status, len(last.keys)) == (ChangesStatus.CURRENT, 2)


def test_a_client_that_does_not_read_gets_no_more_bytes_than_one_page():
    host, messages = streaming_host(1, page_bytes_max=2_500)
    for keys in (1, 4, 1):
        host.write(host.replicas, bytes(1_000), keys=keys)
    assert (len(pages_of(messages())), len(messages()[-1].shards[0].keys)) == (1, 2)


@pytest.mark.parametrize(("unsent_bytes", "keys"), [(1, 1), (4 << 20, 0)])
def test_a_poll_with_unsent_bytes_is_answered_and_continues_after_its_pages(unsent_bytes, keys):
    cluster = started()
    window = cluster.host(LEARNER).outbox.pacing.windows[CONNECTION] = ReplyWindow(1 << 20)
    stand(cluster, 1, streams=True)
    cluster.run(seconds=1)
    turns = record_turns(cluster, LEARNER)
    first = cluster.write(b"w/a", b"1")
    cluster.run(seconds=0.1)
    window.unsent_bytes = unsent_bytes
    cluster.write(b"w/b", bytes(PACED_BYTES_MIN))
    cluster.run(seconds=0.1)
    (reply,) = of_kind(turns, ChangesReply)
    assert [page.revision for page in pages_of(of_kind(turns, PollProgress))] == [first]
    assert (len(reply.shards[0].keys), reply.shards[0].revision) == (keys, first + keys)


def test_pages_count_against_the_window_of_their_turn():
    cluster = started()
    cluster.host(LEARNER).outbox.pacing.windows[CONNECTION] = window = ReplyWindow(1 << 20)
    window.size_bytes = 3 * PACED_BYTES_MIN
    for number in range(5):
        stand(cluster, number, streams=True)
    cluster.run(seconds=1)
    turns = record_turns(cluster, LEARNER)
    cluster.write(b"w/a", bytes(PACED_BYTES_MIN))
    cluster.run(seconds=0.1)
    assert (len(pages_of(of_kind(turns, PollProgress))), len(of_kind(turns, ChangesReply))) == (3, 2)


def test_a_gap_in_the_history_ends_a_streaming_poll():
    host, messages = streaming_host(2)
    host.write(host.replicas[:1])
    host.replicas[0].history._bytes_max = 1
    host.write(host.replicas[:1], kind=DELETE)
    assert len(pages_of(messages())) == 1
    assert messages()[-1].shards[0].status is ChangesStatus.TOO_OLD


def test_pages_for_a_watch_of_many_shards_are_paced():
    shards = FEW_SHARDS_MAX + 1
    host, messages = streaming_host(shards)
    for _ in range(3):
        host.write(host.replicas[:1])
    assert [len(page.keys) for page in pages_of(messages())] == [1]
    host.cluster.run(shards * SHARD_PACE_US / 1e6)
    assert [len(page.keys) for page in pages_of(messages())] == [1, 2]
    assert host.host.polls.count == 1


def test_a_page_renews_no_age_and_an_in_memory_replica_allows_direct_reads_after_it():
    cluster = started(shards=2)
    client = cluster.client()
    replica = open_replica(cluster, client)
    cluster.run(seconds=2)
    as_of_us, key = replica.as_of_us, replica.options.prefix + b"new"
    cluster.run_until(lambda: replica.as_of_us > as_of_us)  # The next report is now a whole period away.
    ages, turns = [shard.as_of_us for shard in replica.shards.values()], record_turns(cluster, LEARNER)
    cluster.put(key, b"1")
    cluster.run_until(lambda: key in replica.store.values)
    assert len(pages_of(of_kind(turns, PollProgress))) == 1
    assert [shard.as_of_us for shard in replica.shards.values()] == ages
    assert 1000 * client.clock.now_us() < replica.direct_until_ns


def test_the_poll_of_a_closed_watch_ends_at_its_next_page():
    cluster = started()
    watcher = watch(cluster)
    cluster.run(seconds=3)
    watcher.close()
    cluster.write(b"w/a", b"1")
    cluster.run(seconds=0.05)
    assert (cluster.host(LEARNER).polls.count, len(watcher.backlog)) == (0, 0)


def hears_at_once(cluster, follower, key):
    """Write ``key``, and return whether ``follower`` applies it well before ``commit_push_ms`` has passed."""
    revision = cluster.write(key, b"")
    cluster.run(seconds=PUSH_SECONDS / 4)
    return cluster.host(follower).replicas[1].machine.revision == revision


def test_a_follower_with_watchers_hears_of_commits_at_once_except_beside_steady_unwatched_writes():
    config = HostConfig(raft=RaftConfig(commit_push_ms=int(1000 * PUSH_SECONDS)))
    cluster = started(hosts=3, learners=(), config=config)
    follower = cluster.followers()[0]
    assert not hears_at_once(cluster, follower, b"w/a")
    cluster.run(seconds=0.1)
    host = cluster.host(follower)
    request = request_for(host.replicas.values(), 1, [b"w/", b"w0"], period_ms=1_000, stand_periods=10, streams=True)
    host.polls.requested(CONNECTION, request, cluster.process(follower).clock.now_us())
    cluster.run(seconds=0.1)
    assert [hears_at_once(cluster, follower, b"w/a") for _ in range(3)] == [True] * 3
    assert [hears_at_once(cluster, follower, b"other") for _ in range(4)] == [True, False, False, False]
    cluster.run(seconds=BUSY_US / 1e6 + PUSH_SECONDS)
    assert hears_at_once(cluster, follower, b"w/a")


def test_steady_writes_to_an_unwatched_shard_make_a_host_busy():
    host = OneHost(2)
    watched, other = host.replicas
    host.cluster.send_request(host.process, request_for([watched], 1, [b""], period_ms=1_000, stand_periods=10))
    host.cluster.run(0.1)
    assert host.host.polls.awaits_commit(watched.shard, host.cluster.now_us)
    host.write([other])
    host.cluster.run(RaftConfig().heartbeat_ms / 1000)  # At such intervals, heartbeats still carry some commits.
    assert not host.host.polls.awaits_commit(watched.shard, host.cluster.now_us)
    host.cluster.run(BUSY_US / 1e6)
    assert host.host.polls.awaits_commit(watched.shard, host.cluster.now_us)
