"""Hosts that only the client cannot reach are never reported as lost, by any report of the cluster's health."""

from __future__ import annotations

import attrs
import pytest

from shardraft.admin.contact import CONNECTING_MS_MAX, needs_confirmation
from shardraft.admin.health.verdict import health_of
from shardraft.admin.view import Unreachable, view_of
from shardraft.cli.common.outages import why_unavailable
from shardraft.gateway.ui.overview import overview_of
from shardraft.gateway.ui.rates import Rates
from shardraft.host.control.reports import PEER_SILENCE_US_MAX
from shardraft.requests import PeerStatus, Readiness, StatusRequest
from tests.admin.test_health import cluster, losing, ready, verdict_and_codes
from tests.admin.test_view import process, shard
from tests.sim.cluster import Cluster
from tests.sim.health.test_health import ask

LEADERLESS = attrs.evolve(ready(process(3, shard(1, "pre-candidate"))), uptime_ms=CONNECTING_MS_MAX)


def seen_alone(reply, shard_map=None, hosts=(1, 2, 3)):
    """Return the view of a client that reaches only the host of ``reply``."""
    return view_of([reply], shard_map, [Unreachable(n, f"h:{n}", "timed out") for n in hosts if n != reply.host])


def advice(view):
    return f"{health_of(view, view.hosts[0].host)} {overview_of(view, Rates())} {why_unavailable(view)}"


def assert_unjudged(view):
    said = advice(view).replace("recovery.md#a-process-is-down-or-behind", "")  # That section only checks a process.
    assert "cannot be judged from here" in said
    assert [words for words in ("no-quorum", "recover", "no majority", "replace", "'missing'") if words in said] == []
    assert health_of(view).verdict != "healthy"


@pytest.mark.parametrize(
    "reply",
    [
        cluster()[0],
        cluster()[1],
        attrs.evolve(LEADERLESS, peers=(PeerStatus(1, True), PeerStatus(2, True))),
        losing([LEADERLESS], 1, 2, is_running=True)[0],
        attrs.evolve(LEADERLESS, uptime_ms=CONNECTING_MS_MAX - 1),
        attrs.evolve(LEADERLESS, readiness=Readiness(False, "refused", "its certificate has expired")),
    ],
    ids=["leader", "follower", "electing", "rejected", "starting", "rejected before any link"],
)
def test_hosts_that_the_reachable_host_has_not_lost_cannot_be_judged(reply):
    assert_unjudged(seen_alone(reply))


def test_one_lost_voter_and_one_that_only_the_client_cannot_reach_are_not_a_lost_quorum():
    view = seen_alone(attrs.evolve(LEADERLESS, peers=(PeerStatus(1, False, "refused"), PeerStatus(2, True))))
    worst = health_of(view).findings[0]
    assert (worst.code, worst.hosts) == ("addresses-unreachable", (2,))
    assert "recover" not in advice(view)


def test_a_shard_without_a_reachable_replica_needs_evidence_about_its_hosts():
    spare = ready(process(4))
    shard_map = Cluster(spares=1).world.shard_map
    assert_unjudged(seen_alone(spare, shard_map))
    assert "no-quorum" in advice(seen_alone(losing([spare], 1, 2, 3)[0], shard_map))


def test_a_loss_that_only_the_replicas_show_is_confirmed_by_a_later_sample():
    inferred, reported = seen_alone(LEADERLESS), seen_alone(losing([LEADERLESS], 1, 2)[0])
    assert [verdict_and_codes(view)[1] for view in (inferred, reported)] == ["no-quorum"] * 2
    assert [needs_confirmation(view) for view in (inferred, reported)] == [True, False]


def test_simulated_hosts_without_link_reports_are_lost_only_after_they_crash():
    simulated = Cluster()
    simulated.settle()
    simulated.run(seconds=5)

    def view_from(host):
        return seen_alone(ask(simulated, host, StatusRequest(0)), simulated.world.shard_map)

    for host in (1, 2, 3):
        assert_unjudged(view_from(host))
    simulated.crash(1, 2)
    simulated.run(seconds=5)
    assert "shardraft recover" in health_of(view_from(3)).findings[0].remedy


def test_a_peer_that_cannot_be_dialed_counts_as_running_while_it_sends():
    simulated = Cluster()
    simulated.settle()
    reporter = simulated.host(simulated.leader() % 3 + 1).reporter
    leader = simulated.leader()
    reporter.outbound[leader] = PeerStatus(leader, False, "refused")
    until_us = reporter.heard_us[leader] + PEER_SILENCE_US_MAX
    assert [reporter.peer_statuses(at_us)[0].is_running for at_us in (until_us, until_us + 1)] == [True, False]


def test_a_host_at_its_connection_limit_is_not_reported_as_stopped():
    full = Unreachable(1, "h:1", "this host has its limit of 12 connections")
    said = why_unavailable(view_of([], None, [full]))
    assert "connections_max" in said
    assert "shardraft dev" not in said


@pytest.mark.parametrize(("silent_ms", "remedy"), [(0, "check this client's network"), (4_000, "start it")])
def test_an_idle_link_does_not_hide_that_the_leader_has_lost_a_host(silent_ms, remedy):
    peers = (PeerStatus(2, True), PeerStatus(3, True))
    leader, follower, _ = (attrs.evolve(each, peers=peers) for each in cluster(silent_ms=silent_ms))
    (finding,) = health_of(view_of([leader, follower], None, [Unreachable(3, "h:3", "timed out")])).findings
    assert finding.remedy.startswith(remedy)
    assert_unjudged(seen_alone(leader))
