"""A turn sends only a part of what returning followers, archivers and watchers lack."""

from itertools import count

import pytest

from shardraft.host.control.archivers import ENTRIES_BYTES_MAX, SHORT_ENTRIES_BYTES_MAX
from shardraft.host.watches.polls import STEP_BYTES_MAX
from shardraft.kv.time_slice import TIME_SLICE_US
from shardraft.raft.backlog import BACKLOG_BYTES_MAX, BACKLOG_ENTRIES_MAX, BacklogBudget
from shardraft.raft.messages import AppendEntries
from shardraft.requests import WriteReply
from shardraft.requests.archive import EntriesRequest
from tests.host.cluster import Cluster, put_batch, write_request
from tests.host.test_many_shards import OneHost
from tests.host.test_polls import poll


@pytest.mark.parametrize(
    ("entries", "entry_bytes", "has_time", "is_admitted"),
    [
        (BACKLOG_ENTRIES_MAX - 1, BACKLOG_BYTES_MAX - 1, True, True),
        (BACKLOG_ENTRIES_MAX, 1, True, False),
        (1, BACKLOG_BYTES_MAX, True, False),
        (1, 1, False, False),
    ],
)
def test_entries_bytes_and_time_each_end_the_budget_for_further_shards(entries, entry_bytes, has_time, is_admitted):
    answers = [True, has_time, True]
    budget = BacklogBudget(lambda: answers.pop(0))
    assert budget.admits(1)
    budget.charge(entries, entry_bytes)
    assert budget.admits(1)
    assert budget.admits(2) is is_admitted
    budget.begin_turn()
    assert budget.admits(2)


def test_shards_take_turns_to_send_a_returning_follower_its_entries_while_new_writes_commit():
    cluster, numbers = Cluster(shards=12), count(1)
    cluster.run(3)
    leader, follower = cluster.processes[1], cluster.processes[3]
    shards, sent = leader.host.leads(), []
    assert len(shards) > 2

    def write(shard):
        number, slot = next(numbers), leader.host.voters[shard].machine.key_range.start or b"\0\0"
        cluster.send_request(leader, write_request(number, shard, put_batch(number, {slot + b"key": b""})))
        return number

    def record(source, target, message):
        if target == 3 and isinstance(message, AppendEntries) and message.prev_log_index < committed[message.shard]:
            sent[-1].append(message.shard)
        return False

    cluster.loses = lambda source, target, message: target == 3
    for shard in shards:
        write(shard)
    cluster.settle()
    committed = {shard: voter.commit_index for shard, voter in leader.host.voters.items()}
    cluster.loses, leader.host.backlog_budget.entries_max = record, 1
    cluster.connect(1, 3)
    cluster.disconnect(1, 3)
    cluster.connect(1, 3)
    last = write(shards[-1])
    for turn in range(len(shards)):
        sent.append([])
        cluster.turn(leader)
        cluster.turn(cluster.processes[2])
        assert isinstance(cluster.reply_to(leader, last), WriteReply) is (turn > 0)
    assert sorted(sent) == [[shard] for shard in shards]
    cluster.run(0.2)
    assert all(follower.host.voters[shard].commit_index == leader.host.voters[shard].commit_index for shard in shards)


def test_an_archiver_gets_short_pages_once_the_time_slice_is_over():
    host = OneHost(1)
    for _ in range(60):
        host.write(host.replicas, bytes(5_000))
    for number in (100, 101):
        host.cluster.send_request(host.process, EntriesRequest(number, 1, 1, 99))
        host.process.store.reading_us += TIME_SLICE_US
    host.cluster.settle()
    for number, bytes_max in ((100, ENTRIES_BYTES_MAX), (101, SHORT_ENTRIES_BYTES_MAX)):
        assert bytes_max // 2 < len(host.cluster.reply_to(host.process, number).data) <= bytes_max


def test_a_burst_reaches_many_watchers_in_steps_within_the_limit_of_a_turn():
    host, value = OneHost(1, turn_read_bytes_max=3 * STEP_BYTES_MAX), bytes(STEP_BYTES_MAX // 2)
    replies = [poll(host, number, [b"0", b"1"]) for number in range(100, 110)]
    host.send(host.replicas, value)
    while not any(reply() for reply in replies):
        host.cluster.turn(host.process)
    steps = [sum(reply() is not None for reply in replies)]
    while host.host.polls.has_step:
        [(_, of_step)] = host.host.polls.take_step(host.cluster.now_us)
        steps.append(len(of_step))
        host.process.replies.extend(of_step)
    assert steps == [2, 2, 2]
    host.cluster.run(0.001)
    assert all(reply().shards[0].values == [value] for reply in replies)
