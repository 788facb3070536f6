"""A watch of a prefix shows where each whole group of changes ends."""

import json

import pytest

from shardraft.gateway.limits import PIECE_BYTES
from tests.gateway.test_streams import next_event


def write_batch(call, keys, value):
    operations = [{"op": "put", "key": key, "value": value} for key in keys]
    assert (
        call("POST", "/v1/batch", json.dumps({"operations": operations}), content_type="application/json").status == 200
    )


@pytest.mark.parametrize("prefix", ["{one-shard}/", "all-shards/"])
@pytest.mark.parametrize("value_bytes", [1, PIECE_BYTES // 3])
def test_only_the_last_change_of_a_batch_lacks_more(call, prefix, value_bytes):
    keys = [f"{prefix}{number}" for number in range(12)]
    with call.open("GET", f"/v1/watch?prefix={prefix}") as stream:
        assert next_event(stream)["event"] == "ready"
        for letter in "ab":
            write_batch(call, keys, letter * value_bytes)
            events = [next_event(stream) for _ in keys]
            assert [event.get("more") for event in events] == [True] * 11 + [None]
    with call.open("GET", f"/v1/watch?prefix={prefix}&token={events[4]['id']}") as stream:
        assert next_event(stream)["event"] == "ready"
        resumed = [next_event(stream) for _ in events[5:]]
    assert {event["key"] for event in resumed} == {event["key"] for event in events[5:]}
    assert [event.get("more") for event in resumed] == [True] * 6 + [None]


def test_a_watch_that_need_not_be_whole_has_no_groups(call):
    keys = ["{loose}/a", "{loose}/b"]
    with call.open("GET", "/v1/watch?prefix={loose}/&whole=false") as stream:
        assert next_event(stream)["event"] == "ready"
        write_batch(call, keys, "")
        assert not any("more" in next_event(stream) for _ in keys)
