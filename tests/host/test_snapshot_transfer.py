"""One snapshot transfer: its sender, its receiver, and both together on an unreliable network."""

from __future__ import annotations

import random

import attrs
import pytest

from shardraft.config import Limits
from shardraft.host.events import SnapshotSpooled
from shardraft.host.messages import SnapshotChunk, SnapshotChunkReply
from shardraft.host.snapshots.transfer import Received, SenderState, SnapshotReceiver, SnapshotSender, SnapshotTarget
from shardraft.host.turn import InstallSnapshot, StageChunk

SHARD, SOURCE = 7, 1
LIMITS = Limits()
SECOND_US = 1_000_000
TARGET = SnapshotTarget(SHARD, host=3, term=5, from_replica=1, to_replica=3)


def data_of(snapshot_id: int, number: int) -> bytes:
    return f"chunk {number} of copy {snapshot_id}".encode()


def spooled(snapshot_id: int = 11, index: int = 100, chunks: int = 6) -> SnapshotSpooled:
    return SnapshotSpooled(0, SHARD, snapshot_id, index, 4, chunks)


def sender_of(snapshot: SnapshotSpooled) -> SnapshotSender:
    sender = SnapshotSender(TARGET, LIMITS, data_of)
    sender.begin(snapshot)
    return sender


def take_chunks(sender: SnapshotSender, now_us: int) -> list[SnapshotChunk]:
    """Take every chunk that the sender may send at ``now_us``."""
    taken = []
    while sender.has_chunk:
        taken.append(sender.take_chunk(now_us))
    return taken


def chunks_of(snapshot: SnapshotSpooled) -> list[SnapshotChunk]:
    """Return all chunks of a snapshot in order, from a sender whose window is large enough for all of them."""
    sender = SnapshotSender(TARGET, Limits(snapshot_chunks_in_flight_max=1000), data_of)
    sender.begin(snapshot)
    return take_chunks(sender, 0)


def damaged(chunk: SnapshotChunk) -> SnapshotChunk:
    return attrs.evolve(chunk, data=bytes([chunk.data[0] ^ 1]) + chunk.data[1:])


def reply_to(snapshot: SnapshotSpooled, next_number: int, *, refused: bool = False) -> SnapshotChunkReply:
    return SnapshotChunkReply(SHARD, 5, 3, 1, snapshot.snapshot_id, next_number, refused)


def numbers(chunks: list[SnapshotChunk]) -> list[int]:
    return [chunk.number for chunk in chunks]


def next_number(received: Received) -> int | None:
    return received.reply.next_number if received.reply is not None else None


# The sender.


def index_being_received(receiver: SnapshotReceiver) -> int | None:
    return None if receiver._receiving is None else receiver._receiving.index


def test_a_sender_waits_for_its_snapshot() -> None:
    sender = SnapshotSender(TARGET, LIMITS, data_of)
    assert take_chunks(sender, 0) == []
    assert sender.next_deadline_us is None
    sender.begin(spooled())
    assert numbers(take_chunks(sender, 0)) == [0, 1, 2, 3]


def test_a_chunk_identifies_its_snapshot() -> None:
    (chunk, *_) = take_chunks(sender_of(spooled()), 0)
    assert chunk == SnapshotChunk(SHARD, 5, 1, 3, 11, 100, 4, 0, 6, chunk.checksum, b"chunk 0 of copy 11")


def test_the_number_of_chunks_in_flight_is_limited() -> None:
    sender = sender_of(spooled())
    take_chunks(sender, 0)
    assert take_chunks(sender, 1) == []
    sender.received(reply_to(spooled(), 2), 2)
    assert numbers(take_chunks(sender, 2)) == [4, 5]


def test_the_transfer_is_finished_when_the_receiver_needs_no_further_chunk() -> None:
    sender = sender_of(spooled())
    sender.received(reply_to(spooled(), 5), 1)
    assert sender.state is SenderState.SENDING
    sender.received(reply_to(spooled(), 6), 2)
    assert (sender.state, sender.index) == (SenderState.FINISHED, 100)
    assert take_chunks(sender, 2) == []


def test_a_sender_resumes_at_the_chunk_that_the_receiver_requests() -> None:
    sender = sender_of(spooled(chunks=20))
    take_chunks(sender, 0)
    sender.received(reply_to(spooled(), 9), 1)
    assert numbers(take_chunks(sender, 1)) == [9, 10, 11, 12]


def test_unacknowledged_chunks_are_sent_again_after_a_second() -> None:
    sender = sender_of(spooled())
    take_chunks(sender, 0)
    sender.received(reply_to(spooled(), 1), 300_000)
    assert numbers(take_chunks(sender, 300_000)) == [4]
    sender.tick(1_299_999)
    assert take_chunks(sender, 1_299_999) == []
    assert sender.next_deadline_us == 1_300_000
    sender.tick(1_300_000)
    assert numbers(take_chunks(sender, 1_300_000)) == [1, 2, 3, 4]


def test_duplicate_replies_make_the_sender_retransmit_only_once() -> None:
    sender = sender_of(spooled())
    take_chunks(sender, 0)
    sender.received(reply_to(spooled(), 1), 1)
    take_chunks(sender, 1)
    for _ in range(3):
        sender.received(reply_to(spooled(), 1), 2)
    assert numbers(take_chunks(sender, 2)) == [1, 2, 3, 4]
    sender.received(reply_to(spooled(), 1), 3)
    assert take_chunks(sender, 3) == []


def test_a_receiver_that_was_restarted_is_sent_everything_again() -> None:
    sender = sender_of(spooled())
    take_chunks(sender, 0)
    sender.received(reply_to(spooled(), 4), 1)
    take_chunks(sender, 1)
    sender.received(reply_to(spooled(), 0), 2)
    sender.tick(SECOND_US + 2)
    assert numbers(take_chunks(sender, SECOND_US + 2)) == [0, 1, 2, 3]


def test_invalid_replies_and_replies_for_another_snapshot_are_ignored() -> None:
    sender = sender_of(spooled())
    take_chunks(sender, 0)
    sender.received(reply_to(spooled(snapshot_id=10), 6), 1)
    sender.received(reply_to(spooled(), 7), 1)
    assert sender.state is SenderState.SENDING
    assert take_chunks(sender, 1) == []


def test_a_refusal_fails_the_transfer() -> None:
    sender = sender_of(spooled())
    sender.received(reply_to(spooled(), 0, refused=True), 1)
    assert (sender.state, sender.was_refused) == (SenderState.FAILED, True)


def test_a_transfer_to_a_silent_receiver_fails() -> None:
    sender = sender_of(spooled())
    for second in range(10):
        sender.tick(second * SECOND_US)
        take_chunks(sender, second * SECOND_US)
        assert sender.state is SenderState.SENDING
    sender.tick(10 * SECOND_US)
    assert (sender.state, sender.was_refused) == (SenderState.FAILED, False)
    assert sender.next_deadline_us is None


def run_with_busy_link(sender: SnapshotSender, seconds: range) -> None:
    """Run the sender through ``seconds``, while the receiver reports a partly received frame every 100 ms."""
    for tenth in range(10 * seconds.start, 10 * seconds.stop):
        sender.is_receiving(tenth * SECOND_US // 10)
        sender.tick(tenth * SECOND_US // 10)


def test_chunks_in_flight_on_a_slow_link_are_not_sent_again() -> None:
    sender = sender_of(spooled(chunks=20))
    assert numbers(take_chunks(sender, 0)) == [0, 1, 2, 3]
    run_with_busy_link(sender, range(25))
    assert take_chunks(sender, 25 * SECOND_US) == []
    sender.received(reply_to(spooled(), 1), 25 * SECOND_US)
    assert numbers(take_chunks(sender, 25 * SECOND_US)) == [4]


def test_chunks_are_eventually_sent_again_even_if_the_link_stays_busy() -> None:
    sender = sender_of(spooled(chunks=20))
    take_chunks(sender, 0)
    run_with_busy_link(sender, range(31))
    assert numbers(take_chunks(sender, 31 * SECOND_US)) == [0, 1, 2, 3]


def test_the_retry_timeout_on_a_slow_link_follows_the_latency_of_the_last_reply() -> None:
    sender = sender_of(spooled(chunks=20))
    take_chunks(sender, 0)
    run_with_busy_link(sender, range(29))
    sender.received(reply_to(spooled(), 4), 29 * SECOND_US)
    take_chunks(sender, 29 * SECOND_US)
    run_with_busy_link(sender, range(29, 29 + 57))
    assert take_chunks(sender, 86 * SECOND_US) == []
    run_with_busy_link(sender, range(86, 88))
    assert numbers(take_chunks(sender, 88 * SECOND_US)) == [4, 5, 6, 7]


def test_replies_to_duplicate_chunks_on_a_slow_link_cause_no_retransmission() -> None:
    sender = sender_of(spooled(chunks=20))
    take_chunks(sender, 0)
    run_with_busy_link(sender, range(31))
    assert numbers(take_chunks(sender, 31 * SECOND_US)) == [0, 1, 2, 3]
    sender.received(reply_to(spooled(), 4), 32 * SECOND_US)
    assert numbers(take_chunks(sender, 32 * SECOND_US)) == [4, 5, 6, 7]
    for _ in range(4):
        sender.received(reply_to(spooled(), 4), 33 * SECOND_US)
    assert take_chunks(sender, 33 * SECOND_US) == []


def test_a_transfer_on_a_slow_link_also_fails_if_the_receiver_goes_silent() -> None:
    sender = sender_of(spooled())
    take_chunks(sender, 0)
    run_with_busy_link(sender, range(5))
    sender.tick(15 * SECOND_US)
    assert sender.state is SenderState.FAILED


# The receiver.


def test_chunks_are_staged_and_acknowledged_in_order_and_the_last_starts_the_install() -> None:
    receiver = SnapshotReceiver(SHARD, LIMITS)
    first, second = chunks_of(spooled(chunks=2))
    assert receiver.receive(SOURCE, first, 50, 0) == Received(
        SnapshotChunkReply(SHARD, 5, 3, 1, 11, 1), (StageChunk(SHARD, 0, data_of(11, 0), 1),)
    )
    assert index_being_received(receiver) == 100
    assert not receiver.installing
    received = receiver.receive(SOURCE, second, 50, 0)
    assert received.commands == (StageChunk(SHARD, 1, data_of(11, 1), 1), InstallSnapshot(SHARD, 1, 100, 4))
    assert received.reply is None, "nothing is promised before it is persisted"
    assert receiver.installing
    assert receiver.installed(1) == SnapshotChunkReply(SHARD, 5, 3, 1, 11, 2)
    assert not receiver.installing
    assert index_being_received(receiver) is None


def test_a_chunk_out_of_order_is_answered_with_the_one_that_is_needed() -> None:
    receiver = SnapshotReceiver(SHARD, LIMITS)
    chunks = chunks_of(spooled())
    receiver.receive(SOURCE, chunks[0], 50, 0)
    for number, needed, staged in ((2, 1, []), (1, 2, [1]), (0, 2, []), (1, 2, []), (5, 2, []), (2, 3, [2])):
        received = receiver.receive(SOURCE, chunks[number], 50, 0)
        assert next_number(received) == needed
        assert list(received.commands) == [StageChunk(SHARD, n, data_of(11, n), 1) for n in staged]


def test_a_slow_disk_slows_the_sender_down() -> None:
    """Every third chunk has to be on disk before it or any later one is answered."""
    receiver = SnapshotReceiver(SHARD, Limits(snapshot_chunks_unstaged_max=3))
    chunks = chunks_of(spooled(chunks=9))
    received = [receiver.receive(SOURCE, chunk, 50, 0) for chunk in chunks[:6]]
    assert list(map(next_number, received)) == [1, 2, None, None, None, None]
    staged = [command for each in received for command in each.commands if isinstance(command, StageChunk)]
    assert [command.number for command in staged if command.is_awaited] == [2]
    assert receiver.receive(SOURCE, chunks[1], 50, 0) == Received(), "what is sent again tells nothing either"
    assert receiver.staged(7) is None, "that was another copy"
    assert receiver.staged(1) == reply_to(spooled(), 6)
    assert receiver.staged(1) is None
    assert next_number(receiver.receive(SOURCE, chunks[6], 50, 0)) == 7
    later = chunks_of(spooled(12))
    receiver.receive(SOURCE, later[0], 50, 0)
    assert next_number(receiver.receive(SOURCE, later[1], 50, 0)) == 2


def test_a_damaged_chunk_is_requested_again_and_a_second_failure_refuses_the_snapshot() -> None:
    receiver = SnapshotReceiver(SHARD, LIMITS)
    chunks = chunks_of(spooled())
    receiver.receive(SOURCE, chunks[0], 50, 0)
    received = receiver.receive(SOURCE, damaged(chunks[1]), 50, 0)
    assert (next_number(received), received.commands) == (1, ())
    assert next_number(receiver.receive(SOURCE, chunks[1], 50, 0)) == 2
    receiver.receive(SOURCE, damaged(chunks[2]), 50, 0)
    received = receiver.receive(SOURCE, damaged(chunks[2]), 50, 0)
    assert received.reply is not None
    assert received.reply.refused
    assert index_being_received(receiver) is None


def test_a_snapshot_that_is_not_newer_than_the_local_state_is_refused() -> None:
    receiver = SnapshotReceiver(SHARD, LIMITS)
    received = receiver.receive(SOURCE, chunks_of(spooled(index=100))[0], 100, 0)
    assert received.reply is not None
    assert received.reply.refused
    assert received.commands == ()


def test_a_partly_received_snapshot_is_refused_once_the_local_state_reaches_its_index() -> None:
    receiver = SnapshotReceiver(SHARD, LIMITS)
    chunks = chunks_of(spooled(index=100, chunks=2))
    receiver.receive(SOURCE, chunks[0], 50, 0)
    received = receiver.receive(SOURCE, chunks[1], 100, 0)
    assert received.reply is not None
    assert received.reply.refused
    assert not receiver.installing


@pytest.mark.parametrize(("number", "chunks"), [(6, 6), (-1, 6), (0, 0)])
def test_a_chunk_with_an_impossible_number_is_refused(number: int, chunks: int) -> None:
    receiver = SnapshotReceiver(SHARD, LIMITS)
    chunk = attrs.evolve(chunks_of(spooled())[0], number=number, chunks=chunks)
    received = receiver.receive(SOURCE, chunk, 50, 0)
    assert received.reply is not None
    assert received.reply.refused


def test_a_receiver_requests_the_first_chunk_of_an_unknown_snapshot() -> None:
    receiver = SnapshotReceiver(SHARD, LIMITS)
    received = receiver.receive(SOURCE, chunks_of(spooled())[3], 50, 0)
    assert (next_number(received), received.commands) == (0, ())


def test_chunks_of_two_snapshots_never_mix() -> None:
    receiver = SnapshotReceiver(SHARD, LIMITS)
    old, later = chunks_of(spooled(11)), chunks_of(spooled(12, index=100))
    receiver.receive(SOURCE, old[0], 50, 0)
    assert next_number(receiver.receive(SOURCE, later[1], 50, 0)) == 0, "a later copy begins at its beginning"
    assert next_number(receiver.receive(SOURCE, old[1], 50, 0)) == 2, "until then the former one goes on"
    assert receiver.receive(SOURCE, later[0], 50, 0).commands == (StageChunk(SHARD, 0, data_of(12, 0), 2),)
    assert receiver.receive(SOURCE, old[2], 50, 0) == Received(), "a stray chunk of a former copy is ignored"
    assert next_number(receiver.receive(SOURCE, later[1], 50, 0)) == 2


def test_another_source_takes_over_if_its_snapshot_is_newer_or_the_first_is_silent() -> None:
    receiver = SnapshotReceiver(SHARD, LIMITS)
    ours = chunks_of(spooled(11, index=100))
    receiver.receive(SOURCE, ours[0], 50, 0)
    same_age = chunks_of(spooled(5, index=100))
    assert receiver.receive(2, same_age[0], 50, 0) == Received()
    assert receiver.receive(2, same_age[0], 50, 10 * SECOND_US).commands != ()
    newer = chunks_of(spooled(4, index=101))
    assert receiver.receive(3, newer[0], 50, 10 * SECOND_US).commands != ()
    assert index_being_received(receiver) == 101


def test_a_receiver_keeps_replying_to_its_sender_while_it_installs_the_snapshot() -> None:
    receiver = SnapshotReceiver(SHARD, LIMITS)
    (only,) = chunks_of(spooled(chunks=1))
    receiver.receive(SOURCE, only, 50, 0)
    assert receiver.receive(SOURCE, only, 50, 1) == Received(SnapshotChunkReply(SHARD, 5, 3, 1, 11, 0))
    assert receiver.receive(SOURCE, chunks_of(spooled(12, index=200))[0], 50, 1) == Received()
    receiver.abandon()
    assert receiver.installing, "the store is at it; it cannot be called back"
    receiver.installed(1)
    assert next_number(receiver.receive(SOURCE, only, 100, 2)) == 1, "the last answer was lost"


def test_the_completion_of_an_install_that_was_not_requested_is_ignored() -> None:
    receiver = SnapshotReceiver(SHARD, LIMITS)
    assert receiver.installed(1) is None
    (only,) = chunks_of(spooled(chunks=1))
    receiver.receive(SOURCE, only, 50, 0)
    assert receiver.installed(2) is None
    assert receiver.installing


# Sender and receiver together, on an unreliable network.


class Transfer:
    """A sender, a receiver, and a seeded network that loses, duplicates, reorders and corrupts messages."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.snapshot_id = 11
        self.now_us = 0
        self.injects_faults = True
        self.own_index = 50
        self.store: dict[int, bytes] = {}
        self.installed: list[bytes] = []
        self.installing: InstallSnapshot | None = None
        self.awaited: StageChunk | None = None
        self.network: list[SnapshotChunk | SnapshotChunkReply] = []
        self.receiver = SnapshotReceiver(SHARD, LIMITS)
        self.restart_sender()

    def restart_sender(self) -> None:
        self.snapshot_id += 1
        self.sender = sender_of(spooled(self.snapshot_id, 100 + self.snapshot_id % 2, chunks=9))

    def restart_receiver(self) -> None:
        if self.installing is None:
            self.receiver = SnapshotReceiver(SHARD, LIMITS)

    def send(self, message: SnapshotChunk | SnapshotChunkReply) -> None:
        if not self.injects_faults:
            self.network.append(message)
            return
        if isinstance(message, SnapshotChunk) and self.random.random() < 0.05:
            message = damaged(message)
        for _ in range(self.random.choice((0, 1, 1, 1, 1, 2))):
            self.network.insert(self.random.randint(max(0, len(self.network) - 3), len(self.network)), message)

    def step(self) -> None:
        self.now_us += self.random.randint(1, 200_000)
        self.sender.tick(self.now_us)
        if self.sender.state is SenderState.FAILED:
            self.restart_sender()
        if self.injects_faults and self.random.random() < 0.01:
            self.restart_sender()
        if self.injects_faults and self.random.random() < 0.01:
            self.restart_receiver()
        for chunk in take_chunks(self.sender, self.now_us):
            self.send(chunk)
        for _ in range(self.random.randint(0, 4)):
            if self.network:
                self.deliver(self.network.pop(0))
        if self.awaited is not None and self.random.random() < 0.5:
            reply = self.receiver.staged(self.awaited.receipt)
            self.awaited = None
            if reply is not None:
                self.send(reply)
        if self.installing is not None and self.random.random() < 0.5:
            self.install(self.installing)

    def deliver(self, message: SnapshotChunk | SnapshotChunkReply) -> None:
        if isinstance(message, SnapshotChunkReply):
            self.sender.received(message, self.now_us)
            return
        received = self.receiver.receive(SOURCE, message, self.own_index, self.now_us)
        for command in received.commands:
            if isinstance(command, StageChunk):
                if command.number == 0:
                    self.store.clear()
                assert command.number == len(self.store), "the store gets its chunks in order"
                self.store[command.number] = command.data
                self.awaited = command if command.is_awaited else self.awaited
            else:
                self.installing = command
        if received.reply is not None:
            self.send(received.reply)

    def install(self, command: InstallSnapshot) -> None:
        snapshot_ids = {data.split()[-1] for data in self.store.values()}
        assert len(snapshot_ids) == 1, "chunks of two copies mixed"
        assert [data.split()[1] for data in self.store.values()] == [str(n).encode() for n in range(9)]
        self.installed.append(snapshot_ids.pop())
        assert command.index > self.own_index
        self.own_index = command.index
        self.installing = None
        reply = self.receiver.installed(command.number)
        assert reply is not None
        self.send(reply)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(60))
def test_under_network_faults_and_restarts_a_snapshot_is_installed_intact_or_not_at_all(seed: int) -> None:
    transfer = Transfer(seed)
    for _ in range(400):
        transfer.step()
        if transfer.sender.state is SenderState.FINISHED:
            break
    transfer.injects_faults = False
    for _ in range(600):
        transfer.step()
        if transfer.own_index >= transfer.sender.index:
            break
    assert transfer.own_index >= transfer.sender.index, "once the network behaves, the copy arrives"
    if transfer.sender.state is SenderState.FINISHED:
        assert transfer.installed[-1] == str(transfer.snapshot_id).encode(), "what counts as finished was installed"
