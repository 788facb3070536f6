"""A turn lets further requests gather only if enough callers are waiting. ``test_inbox`` tests the gathering itself."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest
import trio

from shardraft.host.events import RequestReceived, Tick
from shardraft.host.host import Host
from shardraft.kv.commands import PUT, Batch
from shardraft.requests import WriteRequest
from shardraft.server.loop.driver import Driver
from shardraft.server.loop.inbox import Inbox
from shardraft.server.loop.turns import GATHER_PENDING_MIN, Network
from shardraft.server.options import ServerOptions
from shardraft.server.startup.boot import open_voter_store
from shardraft.storage.log.clock import now_us
from shardraft.types import Endpoint
from shardraft.wire.client import CapnpBatchCodec

pytestmark = pytest.mark.trio


@pytest.mark.parametrize(("callers", "gathers"), [(GATHER_PENDING_MIN - 1, False), (GATHER_PENDING_MIN, True)])
async def test_requests_gather_after_a_turn_that_leaves_enough_pending(tmp_path: Path, callers, gathers) -> None:
    address, codec, failures = Endpoint.of("127.0.0.1:1"), CapnpBatchCodec(), []
    options = ServerOptions(data_dir=tmp_path / "h1", host=1, listen=address, peers=((1, address),), shards=1)
    store, recovered = open_voter_store(options)
    config = options.config
    host = Host(recovered=recovered, store=store, codec=codec, config=config, random=Random(1), now_us=now_us())
    inbox = Inbox(config.limits.inbox_events_max)
    driver = Driver(host, store, Network(), inbox, config.limits, lambda _: None, failures.append, lambda _: None)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(inbox.run_timer)
        await driver.run(until=lambda: host.leads() == (1,) and host.voters[1].machine.last_applied > 0)
        nursery.cancel_scope.cancel()
    inbox.arrivals.lacks_cpu = True
    for caller in range(1, callers + 1):
        batch = Batch(bytes([caller]) * 16, 1, 1, True, False, 1, bytes([PUT]), [b"\0\0key"], [b"value"])
        inbox.put(RequestReceived(now_us(), caller, WriteRequest(1, 1, 1, 10_000, codec.encode_batch(batch))))
    driver._turns.take()
    assert host.pending.count == callers
    assert (inbox.arrivals.clients_due_us > 0) is gathers
    # A turn without a new request must not extend the time, or the clients would never be read.
    inbox.arrivals.clients_due_us = 0
    inbox.put(Tick(now_us()))
    driver._turns.take()
    assert inbox.arrivals.clients_due_us == 0
    assert await driver.close()
    store.close()
    assert failures == []
