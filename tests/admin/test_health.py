"""The health verdict and the stop check, from hand-made status replies."""

from __future__ import annotations

import attrs
import pytest

from shardraft.admin.contact import CONNECTING_MS_MAX
from shardraft.admin.health.learners import LEARNER_AGE_SECONDS_MAX
from shardraft.admin.health.verdict import check_stop, health_of
from shardraft.admin.view import IN_SYNC_LAG_ENTRIES_MAX, IN_SYNC_SILENCE_MS_MAX, Unreachable, view_of
from shardraft.cli.status import as_value
from shardraft.reporting import NAMED_MAX, named
from shardraft.requests import DiskStatus, FollowerStatus, PeerStatus, Readiness, Refused
from shardraft.shards.marks import DRAIN_LOST, Mark, MarkKind
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft.types import Membership
from tests.admin.test_view import JOINT, THREE, process, shard
from tests.gateway.reports import ReportedCluster

COMMIT = 5_000


def cluster(membership=THREE, **third):
    """Return the status replies of a shard that host 1 leads. ``third`` overrides the leader's status of replica 3."""
    followers = [FollowerStatus(each.replica, COMMIT, 0, copying=False) for each in membership.members[1:]]
    followers = tuple(attrs.evolve(each, **third) if each.replica == 3 else each for each in followers)
    follower = attrs.evolve(shard(1, "follower", commit=COMMIT, applied=COMMIT, membership=membership), leader=1)
    leader = attrs.evolve(follower, role="leader", followers=followers)
    return [ready(process(each.host, leader if each.host == 1 else follower)) for each in membership.members]


def losing(replies, *hosts, is_running=False):
    """Return the replies of all hosts but ``hosts``, each reporting that it cannot connect to those."""
    peers = tuple(PeerStatus(host, is_running, f"h:{host}: failed") for host in hosts)
    return [attrs.evolve(reply, peers=peers) for reply in replies if reply.host not in hosts]


def ready(reply):
    return attrs.evolve(reply, readiness=Readiness(True))


def verdict_and_codes(view):
    health = health_of(view)
    return [health.verdict, *(finding.code for finding in health.findings)]


def stoppable(view):
    return [host for host in range(1, 10) if check_stop(view, host).safe]


def test_any_host_of_a_healthy_cluster_can_stop_but_an_unknown_host_cannot():
    view = view_of(cluster(match_index=COMMIT - IN_SYNC_LAG_ENTRIES_MAX, silent_ms=IN_SYNC_SILENCE_MS_MAX))
    assert (verdict_and_codes(view), stoppable(view)) == (["healthy"], [1, 2, 3])


def test_a_dead_voter_has_an_unknown_lag_and_the_other_voters_cannot_stop():
    view = view_of(losing(cluster(), 3), None, [Unreachable(3, "h:3", "refused")])
    assert (verdict_and_codes(view), stoppable(view)) == (["degraded", "host-unreachable", "replicas-missing"], [3])
    assert view.shards[0].follower_lags == {2: 0, 3: None}


def test_the_remedy_does_not_suggest_starting_a_fenced_host():
    shard_map = attrs.evolve(ReportedCluster(shards=1)._map(), marks=(Mark(MarkKind.DRAIN, 3, 1, DRAIN_LOST),))
    down = [Unreachable(host, f"h:{host}", "refused") for host in (2, 3)]
    findings = health_of(view_of(losing(cluster(), 2, 3), shard_map, down)).findings
    remedies = {each.hosts: each.remedy for each in findings if each.code == "host-unreachable"}
    assert remedies[2,].startswith("bring these hosts back")
    assert "cannot return" in remedies[3,]


@pytest.mark.parametrize(
    "third",
    [
        {"copying": True},
        {"silent_ms": IN_SYNC_SILENCE_MS_MAX + 1},
        {"match_index": COMMIT - IN_SYNC_LAG_ENTRIES_MAX - 1},
    ],
)
def test_a_lagging_voter_does_not_count_toward_the_remaining_quorum(third):
    view = view_of(cluster(**third))
    assert (verdict_and_codes(view), stoppable(view)) == (["degraded", "replicas-behind"], [3])


def test_a_leader_whose_only_follower_needs_a_snapshot_has_no_quorum():
    finding = health_of(view_of(losing(cluster(copying=True), 2))).findings[0]
    assert (finding.severity, finding.code) == ("unavailable", "no-quorum")
    assert "recover" not in finding.remedy


def test_a_leader_whose_only_follower_has_a_stalled_disk_has_no_quorum():
    first, second = losing(cluster(), 3)
    view = view_of([first, attrs.evolve(second, readiness=Readiness(False, "disk-stalled", "why"))])
    assert verdict_and_codes(view)[:2] == ["unavailable", "no-quorum"]


def test_unreachable_advertised_addresses_are_not_reported_as_a_lost_quorum():
    view = view_of(cluster()[1:2], None, [Unreachable(1, "h:1", "refused"), Unreachable(3, "h:3", "refused")])
    health = health_of(attrs.evolve(view, address_problem="only h:9 answers"), 2)
    assert [each.code for each in health.findings] == ["addresses-unreachable"]
    assert (health.verdict, health.can_stop.findings) == ("unavailable", health.findings)


def test_the_lag_of_a_new_replica_is_unknown_until_it_answers():
    view = view_of(cluster(attrs.evolve(THREE, voters=(1, 2), staging=(3,)), match_index=0))
    assert view.shards[0].staging[0].lag_entries is None


def test_an_emptied_host_counts_as_missing():
    emptied = process(3, shard(1, "follower", term=0, commit=0, applied=0))
    assert view_of([*cluster()[:2], emptied]).shards[0].missing == (3,)


def test_both_halves_of_a_joint_configuration_need_their_quorum():
    assert stoppable(view_of(cluster(JOINT, copying=True))) == [3, 9]


def test_a_sole_voter_is_healthy_but_cannot_stop():
    health = health_of(view_of(cluster(Membership.of({1: 1}))), 1)
    assert (health.verdict, [each.code for each in health.can_stop.findings]) == ("healthy", ["too-few-voters"])


def test_a_shard_with_no_reachable_replica_comes_from_the_map():
    addresses = tuple(HostAddress(host, f"h:{host}") for host in range(1, 8))
    view = view_of(losing(cluster(), 4, 5, 6), ShardMap.bootstrap(b"id", addresses, 2, voters_max=3))
    (finding,) = health_of(view).findings
    assert (finding.code, finding.shards, finding.hosts) == ("no-quorum", (2,), (4, 5, 6))
    lost = as_value(view)["shards"][1]
    assert (lost["leader"], lost["term"], lost["commit_index"], view.all_led) == (None, None, None, False)


def test_a_deposed_leader_is_not_reported_when_its_successor_is_unreachable():
    second = ready(process(2, attrs.evolve(shard(1, "follower", term=4), leader=3)))
    view = view_of([cluster()[0], second])
    assert verdict_and_codes(view) == ["unavailable", "addresses-unreachable"]
    assert (stoppable(view), view.lag_of(second)) == ([], None)


def test_without_a_reachable_voter_the_cluster_is_reported_unreachable():
    view = view_of([process(101, shard(1, "learner"), tier=1)])
    assert (verdict_and_codes(view), stoppable(view)) == (["unavailable", "cluster-unreachable"], [])
    assert view.learners[0].lag_entries is None


@pytest.mark.parametrize(("domains", "warns"), [("aab", 1), ("abc", 0), ("aaa", 0), (["", "", "a"], 0)])
def test_a_majority_in_one_of_several_domains_is_a_warning(domains, warns):
    view = view_of([attrs.evolve(reply, domain=domain) for reply, domain in zip(cluster(), domains, strict=True)])
    assert verdict_and_codes(view) == ["healthy"] + ["domain-majority"] * warns


@pytest.mark.parametrize(
    ("change", "expected", "can_stop"),
    [
        ({"readiness": Readiness(False, "new-cause", "why")}, ["degraded", "new-cause"], [3]),
        ({"room": DiskStatus(1, Refused.PUTS, "full")}, ["degraded", "disk-space"], [1, 2, 3]),
        ({"certificate_warning": "it expires soon"}, ["healthy", "certificate"], [1, 2, 3]),
    ],
)
def test_the_readiness_disk_and_certificate_of_a_host_become_findings(change, expected, can_stop):
    *others, third = cluster()
    view = view_of([*others, attrs.evolve(third, **change)])
    assert (verdict_and_codes(view), stoppable(view)) == (expected, can_stop)


@pytest.mark.parametrize(
    ("age", "verdict"),
    [(LEARNER_AGE_SECONDS_MAX, "healthy"), (LEARNER_AGE_SECONDS_MAX + 1, "degraded"), (None, "degraded")],
)
def test_a_lagging_learner_is_stale_if_its_age_is_too_high_or_unknown(age, verdict):
    learner = process(101, attrs.evolve(shard(1, "learner"), age_us=age and age * 10**6), tier=1, parent=1)
    health = health_of(view_of([*cluster(), ready(learner)]), 101)
    assert (health.verdict, health.can_stop.safe) == (verdict, True)


def test_a_long_list_of_ids_is_shortened():
    assert named("shard", range(2, 2 * (NAMED_MAX + 6), 2)).endswith(f", {2 * NAMED_MAX} and 5 more")
    assert named("shard", [*range(1, 1001), 1002, 1003, 1004]) == "shards 1-1000, 1002, 1003, 1004"


def founded_with(hosts, *marks):
    addresses = tuple(HostAddress(host, f"h:{host}") for host in range(1, hosts + 1))
    return attrs.evolve(ShardMap.bootstrap(b"id", addresses, 1), marks=marks)


@pytest.mark.parametrize(
    ("voters", "shard_map", "words"),
    [
        (1, founded_with(1), ""),
        (1, founded_with(2), "1 voter instead of 3"),
        (1, founded_with(1, Mark(MarkKind.DRAIN, 2, 1, 1)), ""),
        (1, founded_with(1, *(Mark(MarkKind.DRAIN, host, 1, DRAIN_LOST) for host in (2, 3))), "1 voter instead of 3"),
        (1, founded_with(3), "shard 1 has 1 voter instead of 3"),
        (2, founded_with(2), "shard 1 has 2 voters"),
        (3, founded_with(5), ""),
    ],
)
def test_too_few_voters_are_a_warning_unless_the_cluster_is_a_single_host(voters, shard_map, words):
    view = view_of(cluster(Membership.of({host: host for host in range(1, voters + 1)})), shard_map)
    assert verdict_and_codes(view) == ["healthy"] + ["low-redundancy"] * bool(words)
    assert all(words in finding.reason for finding in health_of(view).findings)


def test_a_host_that_others_cannot_dial_is_not_told_to_wait():
    replies = cluster(silent_ms=IN_SYNC_SILENCE_MS_MAX + 1)
    third = attrs.evolve(replies[2], uptime_ms=CONNECTING_MS_MAX)
    behind, link = health_of(view_of([*losing(replies, 3), third])).findings
    assert (behind.code, link.reason) == ("replicas-behind", "hosts 1, 2 cannot connect to host 3 (h:3: failed)")
    assert behind.remedy == link.remedy
    assert "wait" not in behind.remedy
    just_started = attrs.evolve(third, uptime_ms=CONNECTING_MS_MAX - 1)
    assert "link-failed" not in verdict_and_codes(view_of([*losing(replies, 3), just_started]))


def test_a_full_quota_is_not_blamed_on_the_disk():
    room = DiskStatus(0, Refused.PUTS, "its state holds 64 MiB of 64 MiB (state_bytes_max)")
    *others, third = cluster()
    (finding,) = health_of(view_of([*others, attrs.evolve(third, room=room)])).findings
    assert "disk" not in finding.reason + finding.remedy
    assert "refuses puts" in finding.reason
    assert "raise state_bytes_max" in finding.remedy


def test_several_hosts_or_a_domain_are_checked_together():
    view = view_of([attrs.evolve(reply, domain=domain) for reply, domain in zip(cluster(), "aab", strict=True)])
    checks = [health_of(view, selection).can_stop for selection in ([1, 3], "a", ["b", 3], [3, 9], "c")]
    assert [(each.safe, each.hosts, [finding.code for finding in each.findings]) for each in checks] == [
        (False, (1, 3), ["too-few-voters"]),
        (False, (1, 2), ["too-few-voters"]),
        (True, (3,), []),
        (False, (3, 9), ["unknown-host"]),
        (False, (), ["unknown-domain"]),
    ]


def with_refusals(replies, *levels):
    rooms = [DiskStatus(0, Refused(level), "full" if level else "") for level in levels]
    return view_of([attrs.evolve(reply, room=room) for reply, room in zip(replies, rooms, strict=True)])


@pytest.mark.parametrize(("levels", "expected"), [((0, 0, 2), [3]), ((1, 1, 2), [3]), ((2, 2, 2), [1, 2, 3])])
def test_a_host_cannot_stop_if_the_quorum_would_need_a_fuller_one(levels, expected):
    assert stoppable(with_refusals(cluster(), *levels)) == expected


def test_a_stop_that_would_make_a_shard_refuse_puts_has_a_warning():
    checks = [health_of(with_refusals(cluster(), 0, 0, Refused.PUTS), host).can_stop for host in (1, 3)]
    assert [(each.safe, [found.hosts for found in each.findings]) for each in checks] == [(True, [(3,)]), (True, [])]


def test_nobody_is_told_to_wait_for_a_host_without_space():
    health = health_of(with_refusals(cluster(match_index=0), 0, 0, Refused.WRITES), can_stop=1)
    advice = {each.code: each.remedy.split()[0] for each in (*health.findings, *health.can_stop.findings)}
    assert advice == {"replicas-behind": "first", "disk-space": "add", "would-lose-quorum": "first"}


@pytest.mark.parametrize(
    ("levels", "expected"),
    [((0, 0, 2), []), ((0, 1, 2), ["puts"]), ((0, 1), ["puts"]), ((0, 2, 2), ["all writes"]), ((1,), [])],
)
def test_the_shards_without_a_majority_that_has_space_are_named(levels, expected):
    findings = health_of(with_refusals(cluster()[: len(levels)], *levels)).findings
    reasons = [each.reason for each in findings if each.code == "disk-space" and each.shards == (1,)]
    assert [reason.partition(" are refused")[0] for reason in reasons] == expected


@pytest.mark.parametrize(("levels", "advice"), [((0, 1, 1), "make space"), ((0, 1), "start the hosts that are down")])
def test_a_shard_without_space_advises_a_start_only_if_a_voter_is_down(levels, advice):
    findings = health_of(with_refusals(cluster()[: len(levels)], *levels)).findings
    (remedy,) = (each.remedy for each in findings if each.code == "disk-space" and each.shards == (1,))
    assert remedy.startswith(advice)


def test_the_limits_of_a_learner_are_reported_without_the_voters():
    learner = attrs.evolve(process(101), tier=1, counters=(("connections", 9), ("connections_max", 10)))
    assert verdict_and_codes(view_of([learner])) == ["unavailable", "cluster-unreachable", "connections-low"]
