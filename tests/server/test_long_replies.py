"""Replies that list many shards are encoded outside the main loop."""

from types import SimpleNamespace

import pytest

from shardraft.config import Limits
from shardraft.requests import MapReply
from shardraft.server.loop.driver import ENCODING_REPLIES_MAX, Driver
from shardraft.server.loop.inbox import Inbox
from shardraft.server.loop.turns import LISTED_SHARDS_MAX, Network
from shardraft.wire.client import decode_reply
from tests.host.cluster import Cluster

pytestmark = pytest.mark.trio


async def test_a_limited_number_of_long_replies_is_sent_after_the_short_ones():
    few, many = Cluster(hosts=1, shards=LISTED_SHARDS_MAX), Cluster(hosts=1, shards=LISTED_SHARDS_MAX + 1)
    network, inbox, frames, failures = Network(), Inbox(100), [], []
    store = SimpleNamespace(
        cancel_background_work=lambda: None, maintain=lambda: 60, on_merge_request=lambda callback: None
    )
    driver = Driver(few.processes[1].host, store, network, inbox, Limits(), print, failures.append, print)
    network.connections[1] = SimpleNamespace(send=lambda frame: not frames.append(frame))
    long_ids = list(range(1, ENCODING_REPLIES_MAX + 1))
    for reply in [
        *(MapReply(number, many.shard_map, ()) for number in [*long_ids, 98]),
        MapReply(99, few.shard_map, ()),
    ]:
        network.reply(((1, (reply,)),))
    assert await driver._encoder.stop()
    inbox.arrivals.read_now()
    assert [decode_reply(frame).request_id for frame in frames] == [98, 99, *long_ids]
    assert await driver.close()
    assert failures == []
