"""The index of each shard's last deletion in an ordered scan."""

from shardraft.errors import WrongShard
from shardraft.requests import Consistency, OrderedScanReply, OrderedScanRequest, ScanPart, ScanPartResult
from shardraft.wire.scans import (
    decode_ordered_scan_reply,
    decode_ordered_scan_request,
    encode_ordered_scan_reply,
    encode_ordered_scan_request,
    read_ordered_scan_request,
)
from shardraft.wire.schema import load, open_message


def test_both_decoders_find_the_flag_of_the_request():
    parts = [ScanPart(1, b"", b"", Consistency.LINEARIZABLE)]
    request = OrderedScanRequest(7, 1, 500, parts, b"a", b"b", 4, wants_deleted_index=True)
    frame = encode_ordered_scan_request(request)
    assert decode_ordered_scan_request(frame) == request
    assert read_ordered_scan_request(7, open_message(load("client").Request, frame)) == request


def test_each_index_stays_with_its_part_beside_an_error():
    parts = [
        ScanPartResult(9, 0, deleted_index=0),
        ScanPartResult(0, None, WrongShard(epoch=2, shard=2)),
        ScanPartResult(8, 0, deleted_index=5),
    ]
    decoded = decode_ordered_scan_reply(encode_ordered_scan_reply(OrderedScanReply(7, 0, parts, 0, b"")))
    assert decoded.parts[::2] == parts[::2]
    assert (type(decoded.parts[1].error), decoded.parts[1].deleted_index, decoded.cut) == (WrongShard, None, b"")
