"""A listener compresses for the learners that ask, in bounded rounds, and a dialer restores the frames."""

from random import Random

import pytest
import trio
from trio.testing import lockstep_stream_pair, memory_stream_pair, wait_all_tasks_blocked

from shardraft.transport.compression import ROUND_BYTES_MAX, CompressionPacer
from shardraft.transport.handshake import shake_hands_as_client
from shardraft.wire.compression import BlockDecoder, BlockEncoder
from shardraft.wire.hello import Hello, HelloReply, Role, encode_hello_reply
from tests.transport.streams import FRAMES, LARGE, connection_over, server_in
from tests.transport.test_dialer import line
from tests.wire.test_compression import frame_of

pytestmark = pytest.mark.trio


@pytest.mark.parametrize(
    ("role", "asks", "compresses"),
    [(Role.LEARNER, True, True), (Role.LEARNER, False, False), (Role.CLIENT, True, False)],
)
async def test_only_a_learner_that_asks_gets_blocks_and_a_close_loses_none(nursery, role, asks, compresses):
    frames = [FRAMES[0], frame_of(bytes(3 * ROUND_BYTES_MAX)), FRAMES[1]]

    async def send_and_close(connection, hello):
        for frame in frames:
            connection.send(frame)
        connection.close()
        connection.send(FRAMES[2])

    child = connection_over(server_in(nursery, send_and_close).dial())
    nursery.start_soon(child.run_writer)
    reply = await shake_hands_as_client(child, Hello(role=role, wants_compression=asks))
    received = []
    while more := await child.receive_frames():
        received += more
    assert reply.compresses == compresses
    assert (BlockDecoder(LARGE).feed(received) if compresses else received) == frames


async def test_a_dialer_restores_frames_and_reconnects_after_a_corrupt_block(nursery, autojump_clock):
    link, encoder = line(), BlockEncoder()
    nursery.start_soon(link.dialer.run)
    await wait_all_tasks_blocked()
    reply = encode_hello_reply(HelloReply(host=1, compresses=True))
    for data in (reply + encoder.encode(FRAMES[0][:9]), encoder.encode(FRAMES[0][9:]), frame_of(b"\xff" * 16)):
        await link.network.accepted[0].send_all(data)
        await wait_all_tasks_blocked()
    assert link.caller.events[1:] == ["heard", [FRAMES[0]], "disconnected"]

    plain_parent = await link.network.accept(nursery, 1)
    plain_parent.send(FRAMES[1])
    await wait_all_tasks_blocked()
    assert [event.text for event in link.log_events] == ["a compressed block is corrupt"]
    assert link.caller.events[-1] == [FRAMES[1]]


async def test_frames_for_a_stalled_child_fill_its_outbox(nursery):
    parent, frame = connection_over(lockstep_stream_pair()[0]), frame_of(Random(1).randbytes(LARGE // 3))
    parent.start_compressing(CompressionPacer())
    nursery.start_soon(parent.run_writer)
    assert parent.send(frame * 2)
    await wait_all_tasks_blocked()
    assert not parent.send(frame)
    assert 2 * len(frame) <= parent.outbox_bytes <= LARGE


@pytest.mark.parametrize("children", [1, 32])
async def test_the_work_between_two_turns_is_bounded_and_all_children_advance(nursery, children):
    pacer, frame = CompressionPacer(), frame_of(bytes(16 * ROUND_BYTES_MAX // children))
    links = [connection_over(memory_stream_pair()[0], outbox_bytes_max=len(frame)) for _ in range(children)]
    for link in links:
        link.start_compressing(pacer)
        nursery.start_soon(link.run_writer)
        assert link.send(frame)
    before = children * len(frame)
    while before:
        await trio.lowlevel.checkpoint()
        queued = [link.outbox_bytes for link in links]
        # trio shuffles each pass, so two passes can lie between two steps of this task.
        assert before - sum(queued) <= 2 * ROUND_BYTES_MAX
        assert max(queued) - min(queued) <= len(frame) // 4
        before = sum(queued)
