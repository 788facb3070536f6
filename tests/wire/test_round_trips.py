"""Decoding an encoded value returns an equal value, for arbitrary contents."""

from __future__ import annotations

import pytest
from hypothesis import given

from shardraft.host.messages import LinkMessage, PeerMessage
from shardraft.kv.commands import Batch
from shardraft.kv.state_machine import MachineState
from shardraft.raft.ready import HardState
from shardraft.requests import ClientReply, ClientRequest
from shardraft.shards.shard_map import ShardMap
from shardraft.types import Identity
from shardraft.wire.client import CapnpBatchCodec, decode_reply, decode_request, encode_reply, encode_request
from shardraft.wire.framing import FrameDecoder
from shardraft.wire.hello import Hello, decode_hello, encode_hello
from shardraft.wire.peer import decode_link_frame, decode_peer_frame, encode_link_frame, encode_peer_frame
from shardraft.wire.stored import (
    decode_hard_state,
    decode_identity,
    decode_machine_state,
    decode_shard_map,
    encode_identity,
    encode_machine_state,
    encode_shard_map,
)
from tests.wire import strategies
from tests.wire.hard_state import encode_hard_state


def one_frame(encoded: bytes) -> bytes:
    [frame] = FrameDecoder(1 << 20, segments_max=1).feed(encoded)
    return frame


@pytest.mark.heavy
@given(strategies.batches())
def test_a_batch_round_trips(batch: Batch) -> None:
    codec = CapnpBatchCodec()
    encoded = codec.encode_batch(batch)
    assert codec.decode_batch(one_frame(encoded)) == batch
    assert codec.encode_batch(codec.decode_batch(encoded)) == encoded


@pytest.mark.heavy
@given(strategies.requests)
def test_a_request_round_trips(request: ClientRequest) -> None:
    assert decode_request(one_frame(encode_request(request))) == request


@pytest.mark.heavy
@given(strategies.replies)
def test_a_reply_round_trips(reply: ClientReply) -> None:
    assert decode_reply(one_frame(encode_reply(reply))) == reply


@pytest.mark.heavy
@given(strategies.peer_messages)
def test_messages_between_voter_hosts_round_trip_in_order(messages: tuple[PeerMessage, ...]) -> None:
    assert decode_peer_frame(one_frame(encode_peer_frame(messages))) == messages


@pytest.mark.heavy
@given(strategies.link_messages)
def test_messages_of_the_read_tree_round_trip_in_order(messages: tuple[LinkMessage, ...]) -> None:
    assert decode_link_frame(one_frame(encode_link_frame(messages))) == messages


@pytest.mark.heavy
@given(strategies.hellos)
def test_a_hello_round_trips(hello: Hello) -> None:
    assert decode_hello(encode_hello(hello)) == hello


@given(strategies.machine_states)
@pytest.mark.heavy
def test_a_machine_state_round_trips(state: MachineState) -> None:
    assert decode_machine_state(encode_machine_state(state)) == state


@pytest.mark.heavy
@given(strategies.shard_maps)
def test_a_shard_map_round_trips(shard_map: ShardMap) -> None:
    assert decode_shard_map(encode_shard_map(shard_map)) == shard_map


@given(strategies.u64, strategies.u32, strategies.u64)
def test_a_hard_state_round_trips(term: int, vote: int, commit: int) -> None:
    hard_state = HardState(term, vote, commit)
    assert decode_hard_state(encode_hard_state(hard_state)) == hard_state


@given(strategies.data, strategies.u32, strategies.u64, strategies.u64)
def test_an_identity_round_trips(cluster_id: bytes, host: int, incarnation: int, nonce: int) -> None:
    identity = Identity(cluster_id, host, incarnation, nonce)
    assert decode_identity(encode_identity(identity)) == identity
