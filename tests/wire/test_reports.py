"""Round trips of split requests, and of the split and load fields in host reports."""

import attrs
import pytest

from shardraft.config import PlannerConfig
from shardraft.requests.placement import PushMapRequest
from shardraft.requests.splits import MeasureReply, MeasureRequest, RecordSplitRequest, SplitReply, SplitRequest
from shardraft.shards.labels import LEADER_PRIORITY_MAX, HostLabel
from shardraft.shards.marks import Mark, MarkKind
from shardraft.shards.shard_map import ShardMap
from shardraft.shards.splits import BOUNDARY_BYTES_MAX, Split
from shardraft.wire.client import decode_reply, decode_request, encode_reply, encode_request
from shardraft.wire.maps import UNCACHED_SHARDS_MAX
from tests.wire import samples


@pytest.mark.parametrize("load", [None, 0, 9])
def test_a_report_with_the_longest_boundaries_round_trips(load):
    host_report, key = samples.REPLIES["survey"], b"k" * (BOUNDARY_BYTES_MAX - 1)
    report = attrs.evolve(
        host_report.replicas[0], end=key + b"3", measured_bytes=1, middle=key + b"1", is_measuring=True,
        operations_per_second=load, load_boundary=key + b"2", together_ms=2, retry_ms=3, split_obstacle="why",
    )  # fmt: skip
    config = PlannerConfig(split_bytes=4, split_cooldown_ms=0, load_window_ms=6, busy_operations_per_second=7)
    reply = attrs.evolve(host_report, replicas=(report,) * 100, config=config, level=6)
    assert decode_reply(encode_reply(reply)) == reply


@pytest.mark.parametrize("value", [None, 0, 100])
def test_a_report_with_labels_and_a_busy_share_round_trips(value):
    labels = tuple(HostLabel(host, 7, "\N{EARTH GLOBE AMERICAS}" * 100, LEADER_PRIORITY_MAX) for host in range(1, 50))
    reply = attrs.evolve(
        samples.REPLIES["survey"], shard_map=attrs.evolve(samples.SHARD_MAP, labels=labels),
        config=PlannerConfig(busy_percent=101), leader_priority=value or 0, busy_percent=value, sustained_percent=61,
        is_throttled=bool(value), has_slow_disk=not value,
    )  # fmt: skip
    assert decode_reply(encode_reply(reply)) == reply


def test_a_status_with_size_and_operations_round_trips():
    status = samples.REPLIES["status"]
    reply = attrs.evolve(status, shards=(attrs.evolve(status.shards[0], size_bytes=5, operations=0),) * 100)
    assert decode_reply(encode_reply(reply)) == reply


def test_split_requests_and_replies_round_trip():
    for request in (
        RecordSplitRequest(1, 1, 900, 4, b"intent"),
        SplitRequest(2, 3, 900, b"intent"),
        MeasureRequest(3, 2, 9),
    ):
        assert decode_request(encode_request(request)) == request
    for reply in (SplitReply(1), MeasureReply(2, 1 << 40, 7, b"middle")):
        assert decode_reply(encode_reply(reply)) == reply


def test_a_map_with_splits_round_trips():
    founded = ShardMap.bootstrap(b"c" * 16, samples.SHARD_MAP.hosts[:3], 1)
    marks = (Mark(MarkKind.PLANNER_OFF, 0, 1, 1), Mark(MarkKind.RESHAPE, 0, 2, 1))
    request = PushMapRequest(1, attrs.evolve(founded.with_splits((Split(3, 1, 2, b"\x01\x00"),)), marks=marks))
    assert decode_request(encode_request(request)) == request


def test_a_large_map_is_converted_only_once_and_any_change_is_noticed():
    large = ShardMap.bootstrap(b"c" * 16, samples.SHARD_MAP.hosts[:3], UNCACHED_SHARDS_MAX + 1)
    moved = attrs.evolve(large, shards=(*large.shards[:-1], attrs.evolve(large.shards[-1], membership_index=9)))
    maps = [large, large, attrs.evolve(large, epoch=7), moved, large]
    decoded = [decode_request(encode_request(PushMapRequest(n, each))).shard_map for n, each in enumerate(maps)]
    assert decoded == maps
    assert decoded[0] is decoded[1]
