"""An explicit ``timeout`` covers the whole request. Without one, each step has the router's timeout."""

import math
import threading
import time

import anyio
import pytest

from shardraft.gateway import Gateway, GatewayLimits, served_request
from shardraft_router import Router
from shardraft_router.lock import Lease
from shardraft_router.runtime.paged_listing import PagedListing
from shardraft_router.runtime.whole_listing import WholeListing
from tests.eventually import eventually
from tests.gateway.calling import head, read_response, served
from tests.gateway.test_streams import next_event
from tests.ports import reserve_port


async def endless_steps(*_, **__):
    """Stands for a call whose steps each succeed within the timeout."""
    await anyio.sleep_forever()


@pytest.mark.parametrize(
    ("method", "path", "owner", "name"),
    [
        ("GET", "/v1/count", Router, "count"),
        ("GET", "/v1/children", Router, "children"),
        ("GET", "/v1/kv", Router, "scan_page"),
        ("GET", "/v1/watch?follow=true", WholeListing, "read"),
        ("GET", "/v1/watch?follow=true&whole=false", PagedListing, "read"),
        ("POST", "/v1/locks/slow?wait=0.01", Lease, "acquire_detached"),
    ],
)
@pytest.mark.replaces_code
def test_a_request_of_many_steps_ends_at_its_timeout(call, monkeypatch, method, path, owner, name):
    monkeypatch.setattr(owner, name, endless_steps)
    problem = call(method, f"{path}{'&' if '?' in path else '?'}timeout=0.1").problem(503)
    assert problem["applied"] == "no"


def test_without_a_timeout_only_the_steps_of_a_count_have_one(call, monkeypatch):
    async def count(_, *, timeout_seconds, **__):
        assert (timeout_seconds, anyio.current_effective_deadline()) == (None, math.inf)
        return 7

    monkeypatch.setattr(Router, "count", count)
    assert call("GET", "/v1/count").json == {"count": 7}


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("GET", "/v1/kv/late"),
        ("PUT", "/v1/kv/late"),
        ("POST", "/v1/add/late"),
        ("POST", "/v1/locks/late"),
        ("GET", "/v1/count"),
        ("GET", "/v1/watch"),
        ("GET", "/v1/health"),
    ],
)
def test_a_request_that_has_spent_its_timeout_in_a_queue_is_not_started(call, monkeypatch, method, path):
    def arrive_early(request, *arguments, create=served_request.ServedRequest.__init__):
        create(request, *arguments)
        request.arrived_at -= 30

    monkeypatch.setattr(served_request.ServedRequest, "__init__", arrive_early)
    problem = call(method, f"{path}?timeout=20").problem(503)
    assert (problem["code"], problem["applied"]) == ("request_timeout", "no")
    call("GET", "/v1/kv/late").problem(404)
    call("GET", "/v1/locks/late").problem(404)


def test_the_wait_for_a_listing_slot_counts(cluster, monkeypatch):
    timeouts, may_finish = [], threading.Event()

    async def children(*_, timeout_seconds, **__):
        timeouts.append(timeout_seconds)
        await anyio.to_thread.run_sync(may_finish.wait, 60)
        return []

    monkeypatch.setattr(Router, "children", children)
    gateway = Gateway(cluster.endpoints, limits=GatewayLimits(listings_max=1), takes_plain=True)
    request = head("GET", "/v1/children?timeout=50")
    with served(gateway) as call, call.connect(request) as first, call.connect(request) as second:
        eventually(lambda: gateway.usage.streams == 2)
        queued_at = time.monotonic()
        call("PUT", "/v1/kv/meanwhile", b"")
        waited_seconds = time.monotonic() - queued_at
        may_finish.set()
        assert read_response(first).status == read_response(second).status == 200
    assert timeouts[1] <= 50 - waited_seconds


def test_the_timeout_covers_the_body(cluster):
    limits = GatewayLimits(body_silence_ms_max=600_000, body_ms_max=600_000)
    with served(Gateway(cluster.endpoints, limits=limits, takes_plain=True)) as call:
        response = call.raw(head("PUT", "/v1/kv/unsent?timeout=0.1", "Content-Length: 1"))
        assert (response.json["code"], response.json["applied"]) == ("request_timeout", "no")


@pytest.mark.slow
def test_a_watch_and_the_wait_for_a_lock_outlast_the_timeout(call):
    fencing = call("POST", "/v1/locks/awaited?ttl=600").json["fencing"]
    with (
        call.open("GET", "/v1/watch/outlasting?timeout=3") as stream,
        call.connect(head("POST", "/v1/locks/awaited?wait=60&timeout=3")) as waiter,
    ):
        assert next_event(stream)["event"] == "ready"
        call("PUT", "/v1/kv/hourglass?ttl=3.3", b"")
        eventually(lambda: call("GET", "/v1/kv/hourglass").status == 404)
        call("PUT", "/v1/kv/outlasting", b"")
        call("DELETE", f"/v1/locks/awaited?fencing={fencing}")
        assert next_event(stream)["event"] == "put"
        assert read_response(waiter).json["fencing"] > fencing


def test_only_a_write_that_times_out_is_called_not_applied():
    with served(Gateway(f"127.0.0.1:{reserve_port()}", timeout_seconds=0.05, takes_plain=True)) as call:
        for path in ("/v1/kv/a", "/v1/kv", "/v1/count"):
            assert "nothing was read" in call("GET", path).problem(503)["detail"]
        assert "it was not applied" in call("PUT", "/v1/kv/a", b"").problem(503)["detail"]
