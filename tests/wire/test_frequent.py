"""The codec for the usual frames between hosts agrees with the general codec, and leaves all other frames to it."""

from __future__ import annotations

from random import Random

import pytest

from shardraft.host.messages import Ask, PeerMessage, Proof, TransactionMessage
from shardraft.raft.entry import EntryKind, encode_entry
from shardraft.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    CommitAdvance,
    Heartbeat,
    HeartbeatReply,
    TimeoutNow,
)
from shardraft.wire.columns import FrameForm, encode_frames, read_frame
from shardraft.wire.frequent import (
    FREQUENT_MESSAGES_MAX,
    FREQUENT_PAYLOAD_BYTES_MAX,
    decode_frequent,
    encode_frequent,
)
from shardraft.wire.peer import FRAME_BYTES_WANTED, decode_peer_frame, encode_peer_frame
from shardraft.wire.records import PEER_KINDS
from shardraft.wire.words import QuickReader

PEER_FORM = FrameForm("PeerFrame")
KINDS_BY_NUMBER = {kind.number: kind for kind in PEER_KINDS.values()}


def random_message(random: Random) -> PeerMessage:
    shard, sender, target = (random.getrandbits(32) for _ in range(3))
    term, first, second, third = (random.getrandbits(64) for _ in range(4))
    flag, other_flag = random.random() < 0.5, random.random() < 0.5
    payloads = [random.randbytes(random.randrange(20)) for _ in range(random.randrange(3))]
    entries = tuple(encode_entry(shard, 1, 1, EntryKind.BATCH, 5, payload) for payload in payloads)
    messages: list[PeerMessage] = [
        AppendEntries(shard, term, sender, target, first, second, third, entries),
        AppendEntriesReply(shard, term, sender, target, flag, first, second, third, other_flag),
        CommitAdvance(shard, term, sender, target, first),
        Heartbeat(shard, term, sender, target, first, second),
        HeartbeatReply(shard, term, sender, target, first, flag, other_flag, second >> 48),
        TransactionMessage(shard, sender, target, random.randrange(5), b"".join(payloads)),
        Ask(shard, first, second, term >> 32),
        Proof(shard, first, second, third),
    ]
    return random.choice(messages)


def random_messages(random: Random, count: int) -> tuple[PeerMessage, ...]:
    return tuple(random_message(random) for _ in range(count))


def test_both_codecs_produce_the_same_bytes_and_messages() -> None:
    random = Random(1)
    for _ in range(200):
        messages = random_messages(random, random.randint(1, FREQUENT_MESSAGES_MAX))
        (frame,) = encode_frames(PEER_FORM, PEER_KINDS, messages, FRAME_BYTES_WANTED)
        assert encode_frequent(messages) == frame
        assert decode_frequent(frame) == messages


@pytest.mark.heavy
def test_a_damaged_frame_is_decoded_like_the_general_codec_does_or_is_left_to_it() -> None:
    random, left = Random(2), 0
    for _ in range(2000):
        damaged = bytearray(encode_peer_frame(random_messages(random, random.randint(1, 5))))
        damaged[random.choice([at for at, byte in enumerate(damaged) if byte])] ^= 1 << random.randrange(8)
        messages = decode_frequent(bytes(damaged))
        if messages is None:
            left += 1
        else:
            assert messages == read_frame(QuickReader(PEER_FORM.layout, bytes(damaged)), KINDS_BY_NUMBER)
    assert 200 < left < 1800


def test_many_messages_and_other_kinds_are_left_to_the_general_codec() -> None:
    random = Random(3)
    for messages in (
        random_messages(random, FREQUENT_MESSAGES_MAX + 1),
        (random_message(random), TimeoutNow(7, 1, 1, 2)),
    ):
        frame = encode_peer_frame(messages)
        assert encode_frequent(messages) is None
        assert decode_frequent(frame) is None
        assert decode_peer_frame(frame) == messages


def test_large_payloads_are_left_to_the_general_codec() -> None:
    largest = TransactionMessage(1, 2, 3, 0, bytes(FREQUENT_PAYLOAD_BYTES_MAX))
    assert encode_frequent((largest,)) is not None
    assert encode_frequent((largest, TransactionMessage(1, 2, 3, 0, b"x"))) is None
