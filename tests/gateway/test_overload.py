"""An overloaded gateway sheds new list requests, and still lets callers renew and release their locks."""

import json
from functools import partial

import anyio
import trio
from trio.testing import MockClock

from shardraft.errors import Overloaded
from shardraft.gateway import Gateway, GatewayLimits
from shardraft.gateway.listings import CALM_SECONDS, ListingSlots
from tests.eventually import eventually
from tests.gateway.calling import head, served
from tests.router.server import serving
from tests.router.test_releases import refuse_marked_puts

SECONDS_PER_LIST = 0.01


async def pass_time(seconds):
    """Let ``seconds`` pass on the mock clock, which takes no real time."""
    with trio.move_on_after(seconds):
        await trio.Event().wait()


async def take_slot(slots, timeout_seconds, waits, continues=False):
    began = trio.current_time()
    try:
        await slots.acquire(timeout_seconds, continues)
    except Overloaded:
        return
    waits.append(trio.current_time() - began)
    await pass_time(SECONDS_PER_LIST)
    slots.release()


async def burst(slots, count, timeout_seconds, continues=False):
    waits = []
    async with trio.open_nursery() as nursery:
        for _ in range(count):
            nursery.start_soon(take_slot, slots, timeout_seconds, waits, continues)
    return waits


def test_list_requests_wait_briefly_only_after_one_has_waited_too_long():
    async def main():
        slots = ListingSlots(1)
        assert len(await burst(slots, 70, 1.0)) == 70
        await burst(slots, 200, 1.0)
        assert len(await burst(slots, 70, 1.0)) == 34
        assert len(await burst(slots, 70, 1.0, continues=True)) == 70
        await pass_time(CALM_SECONDS)
        assert len(await burst(slots, 70, 1.0)) == 70

    trio.run(main, clock=MockClock(autojump_threshold=0))


def test_a_full_gateway_still_serves_the_holder_of_a_lock_and_health(cluster):
    gateway = Gateway(
        cluster.endpoints, limits=GatewayLimits(requests_max=1, body_silence_ms_max=60_000), takes_plain=True
    )
    with served(gateway) as call:
        fencing = call("POST", "/v1/locks/kept?ttl=60").json["fencing"]
        with call.connect(head("PUT", "/v1/kv/unfinished", "Content-Length: 1")):
            eventually(lambda: gateway.usage.requests == 1)
            assert call("GET", "/v1/kv/refused").status == 503
            for method, path in [
                ("PUT", f"/v1/locks/kept?fencing={fencing}&ttl=60"),
                ("GET", "/v1/locks/kept"),
                ("GET", "/v1/health"),
                ("DELETE", f"/v1/locks/kept?fencing={fencing}"),
            ]:
                eventually(lambda: gateway.usage.requests == 1)
                assert call(method, path).status == 200


def test_refused_puts_that_fill_a_gateway_leave_room_for_reads_and_deletes():
    def run(server):
        def status(method, path, *body, **headers):
            eventually(lambda: gateway.usage.requests == 1)
            return call(method, path, *body, **headers).status

        def batch(**operation):
            body = json.dumps({"operations": [operation]}).encode()
            return status("POST", "/v1/batch", body, Content_Type="application/json")

        gateway = Gateway(server.endpoints, limits=GatewayLimits(requests_max=1), takes_plain=True)
        with served(gateway) as call:
            assert call("PUT", "/v1/kv/old", b"").status == 200
            eventually(lambda: gateway.usage.requests == 0)
            server.instead = partial(refuse_marked_puts, retry_after_ms=1000)
            with call.connect(head("PUT", "/v1/kv/refused?timeout=60", "Content-Length: 0")):
                eventually(lambda: status("GET", "/v1/kv/old") == 200)
                eventually(lambda: status("DELETE", "/v1/kv/old") == 200)
                eventually(lambda: batch(op="delete", key="old") == 200)
                assert status("PUT", "/v1/kv/new", b"") == status("POST", "/v1/add/new") == 503
                assert batch(op="put", key="new", value="") == 503
                server.instead = lambda endpoint, request: None

    async def main():
        async with serving(hosts=1, shards=1) as server:
            await anyio.to_thread.run_sync(run, server)

    anyio.run(main)
