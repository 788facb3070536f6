"""A host or learner that hangs does not delay a gateway's probe, and delays only its first view."""

import os
import signal

import anyio
import pytest

from shardraft import testing
from shardraft.gateway import Gateway, monitoring
from shardraft.requests import MapRequest
from shardraft_router.core.routing.holds import IDLE_US_MAX, REDIAL
from tests.eventually import eventually
from tests.gateway.calling import served
from tests.sim.cluster import Cluster


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("silent", [3, 101])
def test_a_gateway_stays_ready_and_reports_a_hung_process_until_it_resumes(silent):
    with testing.cluster(shards=1, learners=1) as cluster, served(Gateway(cluster.endpoints, takes_plain=True)) as call:
        eventually(lambda: len(call("GET", "/v1/status").json["learners"]) == 1)
        os.kill(cluster.pids[silent], signal.SIGSTOP)
        try:
            assert call("GET", "/readyz").status == 200
            assert cluster.endpoint_of(silent) in str(call("GET", "/v1/status").json["unreachable"])
        finally:
            os.kill(cluster.pids[silent], signal.SIGCONT)
        eventually(lambda: not call("GET", "/v1/status").json["unreachable"])


def test_the_probe_does_not_wait_for_the_whole_view(call, monkeypatch):
    monkeypatch.setattr(monitoring, "_own_view", lambda _: anyio.sleep_forever())
    assert call("GET", "/readyz").body == b"ready\nsome hosts or learners have not answered yet\n"


def test_a_router_that_redials_fails_further_calls_at_once_until_nobody_has_asked_for_long():
    cluster = Cluster()
    cluster.write(b"key", b"")
    client = cluster.client()
    client.core.redial_unanswered()
    follower = cluster.followers()[0]
    endpoint = cluster.world.shard_map.host_by_id(follower).endpoint
    cluster.crash(follower)
    cluster.wait(ask(client, endpoint))
    cluster.run(seconds=30)
    assert ask(client, endpoint).error is not None
    links = client.core._links
    assert links.holds.of(REDIAL)
    links.release_unused([], client.clock.now_us() + IDLE_US_MAX)
    assert not links.holds.of(REDIAL)


def ask(client, endpoint):
    call = client.core.call_host(endpoint, MapRequest, client.clock.now_us() + 10_000_000)
    call.waiter = None
    client.pump()
    return call
