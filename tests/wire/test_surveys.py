"""What a host reports about splits and load survives the wire."""

import attrs
import pytest

from shardraft.config import PlannerConfig
from shardraft.shards.splits import BOUNDARY_BYTES_MAX
from shardraft.wire.client import decode_reply, encode_reply
from tests.wire import samples


@pytest.mark.parametrize("load", [None, 0, 9])
def test_a_report_with_the_longest_boundaries(load):
    survey, key = samples.REPLIES["survey"], b"k" * (BOUNDARY_BYTES_MAX - 1)
    report = attrs.evolve(
        survey.replicas[0], end=key + b"3", measured_bytes=1, middle=key + b"1", is_measuring=True,
        operations_per_second=load, load_boundary=key + b"2", together_ms=2, retry_ms=3,
    )  # fmt: skip
    config = PlannerConfig(split_bytes=4, together_ms=0, load_window_ms=6, busy_operations_per_second=7)
    reply = attrs.evolve(survey, replicas=(report,) * 100, config=config, level=2)
    assert decode_reply(encode_reply(reply)) == reply


def test_a_status_with_size_and_operations():
    status = samples.REPLIES["status"]
    reply = attrs.evolve(status, shards=(attrs.evolve(status.shards[0], size_bytes=5, operations=0),) * 100)
    assert decode_reply(encode_reply(reply)) == reply
