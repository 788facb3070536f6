"""Round trips of the transaction and split fields of backup and status messages."""

import attrs

from shardraft.requests.admin import StuckTransactions
from shardraft.requests.recovery import (
    FetchRequest,
    ForceRecoverRequest,
    HoldSplitsRequest,
    PauseRequest,
    PinRequest,
    RecoveryReply,
    ReplayRequest,
    ReplicaInfo,
)
from shardraft.wire.client import decode_reply, decode_request, encode_reply, encode_request
from tests.wire.samples import REPLIES


def test_pin_pause_and_fetch_requests_round_trip():
    pins = tuple((shard, 2**60 + shard) for shard in range(1, 1025))
    for request in (PinRequest(1), PinRequest(1, pins), PauseRequest(1, 2), FetchRequest(1, 2, 0, 3, True)):
        assert decode_request(encode_request(request)) == request


def test_split_fields_of_recovery_messages_round_trip():
    recover = ForceRecoverRequest(1, 2, 3, 4, 5, 6, (), 7, 8, staged_shard=9)
    for request in (HoldSplitsRequest(1), HoldSplitsRequest(1, is_held=True), ReplayRequest(1, 2, 3), recover):
        assert decode_request(encode_request(request)) == request
    for end in (b"", b"m" * 500):
        holding = ReplicaInfo(*range(1, 9), has_caught_up=True, end=end, awaits_split_state=True, split_index=9)
        reply = RecoveryReply(1, (holding,) * 1024, end=end)
        assert decode_reply(encode_reply(reply)) == reply


def test_transaction_fields_of_replies_round_trip():
    holding = ReplicaInfo(*range(1, 9), has_caught_up=True, applied_index=9, transaction_index=10, open_transactions=11)
    shard = attrs.evolve(REPLIES["status"].shards[0], stuck_transactions=(StuckTransactions(1, 2, 3),) * 500)
    for reply in (RecoveryReply(1, (holding,), transaction_index=12), attrs.evolve(REPLIES["status"], shards=(shard,))):
        assert decode_reply(encode_reply(reply)) == reply


def test_whether_a_replica_has_caught_up_round_trips():
    reply = RecoveryReply(1, tuple(ReplicaInfo(*range(1, 9), has_caught_up=each) for each in (False, True)))
    assert decode_reply(encode_reply(reply)) == reply


def test_the_fields_for_resuming_round_trip():
    fetch = FetchRequest(1, 2, 3, is_resumable=True, fetch_id=2**60)
    for request in (fetch, PinRequest(1, is_resumable=True), PauseRequest(1, fetch_id=2**60)):
        assert decode_request(encode_request(request)) == request
    assert decode_reply(encode_reply(RecoveryReply(1, fetch_id=2**60))).fetch_id == 2**60
