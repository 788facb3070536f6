"""A command that is still waiting reports the unreachable hosts while it keeps retrying."""

from __future__ import annotations

import signal
import subprocess

import attrs
import pytest

from shardraft.cli.common.explaining import explain_waiting
from shardraft.cli.common.outages import diagnose_outage
from shardraft.errors import DeadlineExceeded, Unavailable
from shardraft.requests import PeerStatus
from shardraft.requests.admin import Readiness
from shardraft_router import HostUnreachable, open_router
from tests.admin.test_view import HEALTHY, process, shard
from tests.dev_cluster import SHARDRAFT
from tests.router.server import serving

REFUSED = [HostUnreachable(address, Unavailable(f"{address}: Connection refused")) for address in ("a:1", "b:1")]


@pytest.mark.parametrize("address", ["127.0.0.1:7400", "localhost:7400", "[::1]:7400"])
def test_an_unreachable_local_cluster_is_reported_with_a_hint_to_start_one(address) -> None:
    said = diagnose_outage([HostUnreachable(address, Unavailable(f"{address}: Connection refused"))])
    assert said.endswith("shardraft dev starts a local one")


def test_an_unreachable_remote_cluster_is_reported_with_a_hint_to_check_the_network() -> None:
    said = diagnose_outage(REFUSED)
    assert said.startswith("no host can be reached (a:1: Connection refused, b:1: Connection refused): ")
    assert said.endswith("is the cluster running? If so, check the address and any firewall")


def test_an_unreachable_url_is_reported_with_a_hint_to_forward_its_port() -> None:
    url = "https://localhost:7480"
    said = diagnose_outage([HostUnreachable(url, Unavailable(f"{url}: Connection refused"))])
    assert said.endswith("Connection refused): is the gateway running, and any port forwarding to it?")


def test_a_missing_majority_is_reported() -> None:
    alone = process(3, shard(1, "candidate"), shard(2, "follower"))
    alone = attrs.evolve(alone, peers=(PeerStatus(1, False, "refused"), PeerStatus(2, False, "refused")))
    said = diagnose_outage([alone, *REFUSED])
    assert said.startswith("there is no majority for shard 1: of hosts 1 2 3 only 3 can be reached (a:1: Connection ")
    assert said.endswith("; start the others")


@pytest.mark.parametrize("silent", [[], REFUSED[:1]])
def test_an_empty_host_is_reported_instead_of_the_hosts_that_nobody_asked(silent) -> None:
    reason = "host 3 is empty: it waits to rejoin its cluster"
    empty = attrs.evolve(process(3, shard(1, "follower")), readiness=Readiness(False, strict_reason=reason))
    assert diagnose_outage([empty, *silent]) == reason + (" (a:1: Connection refused)" if silent else "")


def test_empty_hosts_that_are_about_to_found_a_cluster_are_no_outage() -> None:
    founders = [
        attrs.evolve(process(host, shard(1, "follower")), readiness=Readiness(strict_reason=f"host {host} is empty"))
        for host in (1, 2, 3)
    ]
    assert diagnose_outage(founders) == ""


def test_no_outage_is_reported_for_a_healthy_or_electing_cluster() -> None:
    assert diagnose_outage(HEALTHY) == ""
    electing = [process(host, shard(1, "follower"), shard(2, "candidate")) for host in (1, 2)]
    assert diagnose_outage([*electing, REFUSED[0]]) == ""


@pytest.mark.trio
async def test_a_slow_first_connection_is_not_reported_as_a_stopped_cluster(autojump_clock, capsys) -> None:
    class BehindDistantProxy:
        async def status(self, timeout_seconds):
            return HEALTHY if timeout_seconds > 1 else [HostUnreachable("a:1", DeadlineExceeded("the deadline passed"))]

    await explain_waiting(BehindDistantProxy(), 10)
    assert capsys.readouterr().err == ""


@pytest.mark.slow
def test_a_command_reports_an_outage_long_before_its_deadline() -> None:
    command = [*SHARDRAFT, "get", "k", "--endpoint", "127.0.0.1:1", "--timeout", "60"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as ran:
        assert ran.stderr is not None
        said = ran.stderr.readline().decode()
        assert ran.poll() is None
        ran.send_signal(signal.SIGINT)
        assert ran.stderr.read().strip() == b"error: interrupted"  # An interrupted print may end its line twice.
    assert said.startswith("no host can be reached (127.0.0.1:1: Connection refused): ")
    assert said.endswith("; trying for 60 s\n")


@pytest.mark.trio
async def test_an_unresponsive_host_leaves_time_to_query_the_other_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    deadlines = []

    async def ask(driver: object, _: object, question: object, deadline_us: int) -> list[object]:
        deadlines.append(deadline_us)
        return []

    async with serving() as server, open_router(server.endpoints) as router:
        monkeypatch.setattr("shardraft_router.runtime.cluster_view.call_hosts", ask)
        await router.status(timeout_seconds=60)
    assert deadlines[-1] - deadlines[0] > 10_000_000


@pytest.mark.trio
async def test_a_command_that_needs_one_host_does_not_announce_a_wait_for_a_quorum(autojump_clock, capsys) -> None:
    class OneHostLeft:
        async def status(self, timeout_seconds):
            return [process(3, shard(1, "candidate")), *REFUSED]

    await explain_waiting(OneHostLeft(), 10, needs_quorum=False)
    assert capsys.readouterr().err == ""
    await explain_waiting(OneHostLeft(), 10)
    assert "trying for 10 s" in capsys.readouterr().err
