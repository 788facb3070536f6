"""Failure domains and leader priorities (docs/operate/shards.md), and the cost of a plan for many hosts."""

import cProfile

import attrs
import pytest

from shardraft.admin.checks import check_drain, check_maintenance, drain_warnings, member_warnings
from shardraft.admin.members import substitute_host
from shardraft.admin.selection import selected_hosts
from shardraft.errors import Conflict, InvalidArgument
from shardraft.placement.planner import describe, plan
from shardraft.placement.state import ShardState
from tests.placement.test_planner import DEAD, actions, cluster
from tests.placement.test_reshaping import BUSY, loaded, waits

FAR = {"leader_priority": 0}


def machines(domains, shards, hosts=None, **first):
    """Like ``cluster``, with one of ``domains`` for each host."""
    fields = {host: {"domain": domain} | (hosts or {}).get(host, {}) for host, domain in enumerate(domains, 1)}
    return cluster(len(domains), shards, fields, **first)


def move(source, target):
    return [f"shard 1: move from host {source} to host {target}"]


CASES = {
    "a host is replaced on its own machine": (machines("abcabc", "123", {3: DEAD}), move(3, 6)),
    "a machine is replaced by a fourth": (machines("abcabd", "123", {3: DEAD}), move(3, 6)),
    "one domain heals": (machines("aaaa", "123", {3: DEAD}), move(3, 4)),
    "two domains heal": (machines("aaba", "123", {3: DEAD}), move(3, 4)),
    "a drained domain does not count": (machines("aabac", "123", {3: DEAD, 5: {"drain": 1}}), move(3, 4)),
    "an existing majority is repaired": (machines("abaac", "123", {3: DEAD, 5: DEAD}), move(3, 4)),
    "two of five may share a domain": (machines("aabccab", "12345", {4: DEAD, 5: DEAD}), move(4, 7)),
    "a blocked repair does not block the next": (machines("aacbba", "21345", {1: DEAD, 3: DEAD}), move(1, 6)),
    "nor in the other order": (machines("cabbaa", "21345", {1: DEAD, 5: DEAD}), move(5, 6)),
    "three of five are separated": (machines("aaabcb", "41235"), move(1, 6)),
    "a single voter grows": (machines("aabc", "1", {4: DEAD}), ["shard 1: add hosts 3 2"]),
    "leaders leave a distant host": (cluster(3, "312", {3: FAR}), ["shard 1: let host 1 lead"]),
    "for the highest priority": (cluster(3, "312", {2: {"leader_priority": 2}, 3: FAR}), ["shard 1: let host 2 lead"]),
    "balance does not bring them back": (cluster(3, "123 123 213 213", {3: FAR}), []),
    "nor does load": (loaded(cluster(3, "123 123 213 213", {3: FAR}), *[BUSY] * 4), []),
    "maintenance may": (cluster(3, "123", {1: {"away_ms": 1}, 2: FAR, 3: FAR}), ["shard 1: let host 2 lead"]),
    "a distant host still heals": (cluster(4, "123", {3: DEAD, 4: FAR}), move(3, 4)),
    "a shard gets a voter that can lead": (machines("abcd", "213", dict.fromkeys((1, 2, 3), FAR)), move(1, 4)),
}
BLOCKED = {
    "a dead machine": machines("abcabc", "123", {3: DEAD, 6: DEAD}),
    "a stopped replica": machines("abca", "123", stopped=(3,)),
    "a full disk": machines("abca", "123", {3: {"free_bytes": 80}}),
    "a neighbor that has just started": machines("abcabc", "123", {3: DEAD, 6: {"uptime_ms": 1}}),
    "a third voter": machines("abca", "12", {3: DEAD}),
    "three of five": machines("aabbca", "12345", {5: DEAD}),
    "a larger majority": machines("aabac", "123", {3: DEAD, 5: DEAD}),
}


@pytest.mark.parametrize("name", CASES)
def test_rule(name):
    state, expected = CASES[name]
    assert actions(state) == expected


@pytest.mark.parametrize("name", BLOCKED)
def test_the_planner_waits_instead_of_putting_a_majority_in_one_domain(name):
    assert actions(BLOCKED[name]) == []
    assert "would put a majority of the voters in one failure domain" in waits(BLOCKED[name])


@pytest.mark.parametrize("host", [DEAD, {}])
def test_a_drain_overrides_the_rule_with_a_warning(host):
    (step,) = plan(machines("abca", "123", {3: host | {"drain": 1}}))
    assert describe(step).startswith(move(3, 4)[0])
    assert "warning: failure domain 'a' will hold a majority" in step.reason


def test_a_drain_of_a_dead_host_waits_for_a_new_host_that_avoids_the_majority():
    state = machines("abcad", "123", {3: DEAD | {"drain": 1}, 5: {"uptime_ms": 1}})
    assert actions(state) == drain_warnings(state, [3]) == []
    assert "host 5, which avoids a majority in one failure domain, is not ready yet" in waits(state)


def test_a_drain_warns_if_the_host_in_the_right_domain_is_full():
    state = machines("abcac", "123", {3: {"drain": 1}, 5: {"free_bytes": 80}})
    assert actions(state) == move(3, 4)
    assert drain_warnings(state, [3])


def test_a_replacement_that_the_planner_has_overtaken_keeps_the_domains_apart():
    state = machines("abcabc", "123")
    assert {substitute_host(state, [1, 2], [4, 5, 6], shard) for shard in range(3)} == {6}
    assert {substitute_host(state, [1], [4, 5, 6], shard) for shard in range(3)} == {5, 6}


def test_commands_warn_only_of_a_new_majority():
    state = machines("abcabc", "123 456")
    assert drain_warnings(state, [3]) == member_warnings(state, 6, 3, [1]) == member_warnings(state, 4, 0, [1]) == []
    assert "a majority of the voters of shards 1, 2," in drain_warnings(state, [3, 6])[0]
    assert "a majority of the voters of shard 1," in member_warnings(state, 4, 3, [1])[0]


def test_hosts_are_checked_together():
    state = machines("abcabc", "123 456")
    check_maintenance(state, [1, 4])
    check_drain(state, [1, 2, 4])
    with pytest.raises(Conflict, match="without hosts 1, 2, shard 1 would have no majority"):
        check_maintenance(state, [1, 2])
    with pytest.raises(Conflict, match="would leave 2 live hosts"):
        check_drain(state, [1, 2, 4, 5])


def test_hosts_are_selected_by_id_or_domain():
    domains = {1: "a", 2: "1", 3: "a", 4: ""}
    assert [selected_hosts(each, domains) for each in (1, "a", "domain:1", [3, "a", 2])] == [
        (1,),
        (1, 3),
        (2,),
        (1, 2, 3),
    ]
    for name in ("b", ""):
        with pytest.raises(InvalidArgument, match="its domains are '1', 'a'"):
            selected_hosts(name, domains)


def large(hosts, domains, situation):
    """Return a cluster with 16 shards for every three hosts."""
    used = hosts // 2 if situation == "doubled" else hosts
    shards = [
        ShardState(
            shard=number + 1,
            voters=tuple(sorted((number + step) % used + 1 for step in range(3))),
            leader=number % used + 1,
            operations_per_second=BUSY,
        )
        for number in range(16 * hosts // 3)
    ]
    dead = dict.fromkeys(range(1, hosts + 1, domains), DEAD) if situation == "outage" else {}
    return attrs.evolve(machines([str(host % domains) for host in range(hosts)], "1", dead), shards=tuple(shards))


@pytest.mark.sweep
@pytest.mark.parametrize("domains", [1, 3, 1000])
@pytest.mark.parametrize("situation", ["steady", "doubled", "outage"])
def test_the_cost_of_a_plan_grows_about_linearly(domains, situation):
    def calls(hosts):
        profile = cProfile.Profile()
        profile.runcall(plan, large(hosts, domains, situation))
        return sum(entry.callcount for entry in profile.getstats())

    assert calls(48) < 6 * calls(12)


def test_a_drain_warns_if_too_few_hosts_remain_for_five_voters():
    assert "will have fewer voters" in drain_warnings(cluster(5, "12345"), [5])[-1]
    assert drain_warnings(cluster(6, "12345"), [5]) == []
