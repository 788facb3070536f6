"""The hosts of one machine fail together, whatever their labels say (docs/operate/shards.md, "Machines")."""

import cProfile

import attrs
import pytest

from shardraft.admin.checks import drain_warnings, member_warnings
from shardraft.admin.members import substitute_host
from shardraft.admin.selection import selected_hosts
from shardraft.cli.plan import _described
from shardraft.errors import InvalidArgument
from shardraft.placement.planner import plan
from shardraft.shards.machines import machines_max, machines_of
from shardraft.shards.marks import DRAIN_LOST, DRAIN_REMOVED, Mark, MarkKind
from shardraft.shards.shard_map import HostAddress, ShardMap
from tests.placement.test_domains import large, move
from tests.placement.test_planner import DEAD, actions, cluster
from tests.placement.test_reshaping import waits

DRAINED = {"drain": 1}
REMOVED = {"drain": 1, "is_drain_implied": True}


def zone(machines, shards, hosts=None, had=0, domains=None, **first):
    """Like ``cluster``, with one of ``machines`` for each host. ``had`` is the most machines that it has had."""
    fields = {
        host: {"endpoint": f"{machine}:{host}", "domain": domains[host - 1] if domains else "zone"}
        | (hosts or {}).get(host, {})
        for host, machine in enumerate(machines, 1)
    }
    return attrs.evolve(cluster(len(machines), shards, fields, **first), machines_max=had)


@pytest.mark.parametrize(
    ("hosts", "expected"),
    [
        ({1: "a:1 z", 2: "a:9 z", 3: "b:1 z"}, {"a": (1, 2), "b": (3,)}),
        ({1: "a:1 x", 2: "a:2 y"}, {"machine:1": (1,), "machine:2": (2,)}),
        ({1: "a:1 x", 1001: "a:2 y", 2001: "a:3 a"}, {"a": (1, 1001, 2001)}),
        ({1: "a:1 x", 2: "a:5 y", 1001: "a:2 a", 1002: "a:6 a"}, {"machine:1": (1, 1001), "machine:2": (2, 1002)}),
        ({1: "a:1 x", 1001: "a:7 y"}, {"machine:1": (1,), "machine:1001": (1001,)}),
        ({1: "name:1 z", 1001: "a:2 z"}, {"name": (1, 1001)}),
        ({1: "name:1 z", 1001: "10.0.0.1:2 z"}, {"name": (1, 1001)}),
        ({1: "10.0.0.1:1 z", 1001: "10.0.0.2:2 z"}, {"10.0.0.1": (1,), "10.0.0.2": (1001,)}),
        ({1: "a:1 z", 1001: "b:1 z"}, {"a": (1,), "b": (1001,)}),
        ({1: "a:1 a", 1001: "b:2 b"}, {"a": (1,), "b": (1001,)}),
        ({1: " z", 2: " z"}, {"machine:1": (1,), "machine:2": (2,)}),
    ],
)
def test_hosts_share_a_machine_by_address_and_either_domain_or_command(hosts, expected):
    endpoints, domains = ({host: text.split(" ")[part] for host, text in hosts.items()} for part in (0, 1))
    assert {each.name: each.hosts for each in machines_of(endpoints, domains).values()} == expected


@pytest.mark.parametrize(
    ("present", "departed", "expected"),
    [
        ({1: "a", 2: "b"}, {3: DRAIN_REMOVED + 3}, 3),
        ({1: "a", 2: "b"}, {3: DRAIN_REMOVED + 2}, 2),
        ({1: "a", 2: "a"}, {3: DRAIN_REMOVED + 2}, 2),
        ({1: "a", 2: "b"}, {3: 1, 1003: 1}, 3),
        ({1: "a", 2: "b"}, {1002: 1, 3: 0}, 2),
        ({1: "a", 2: "a"}, {3: 1, 4: DRAIN_LOST}, 1),
        ({1: "a", 2: "a", 3: "b", 5: "b"}, {4: 1}, 2),
        ({7001: "a", 7002: "a", 7004: "a"}, {7003: 1}, 1),
        ({1: "a", 1001: "a"}, {2: DRAIN_LOST, 3: DRAIN_LOST}, 3),
        ({1: "a", 1001: "a"}, {2: DRAIN_LOST}, 1),
        ({1: "a"}, {2: DRAIN_LOST, 1002: DRAIN_LOST}, 2),
    ],
)
def test_the_machines_that_have_left_are_counted_from_their_drain_marks(present, departed, expected):
    endpoints = {host: f"{address}:{host}" for host, address in present.items()}
    shard_map = ShardMap.bootstrap(b"id", tuple(HostAddress(*each) for each in endpoints.items()), 1)
    marks = tuple(Mark(MarkKind.DRAIN, host, 1, value) for host, value in departed.items())
    assert machines_max(attrs.evolve(shard_map, marks=marks), machines_of(endpoints, present)) == expected


STOPPED = {"stopped": (3,), "silent_ms": {3: 600_001}}
CASES = {
    "voters are separated": (zone("aabc", "312"), move(1, 4)),
    "balance does not join them": (zone("abca", "123 213 312"), ["shard 2: move from host 1 to host 4"]),
    "domains come first": (zone("abcd", "213", domains="xxxy"), move(1, 4)),
    "then their machines": (zone("aabc", "312", domains="xxyx"), move(1, 4)),
    "a host is replaced on its own machine": (zone("abcabc", "123", {3: DEAD}), move(3, 6)),
    "a third machine gets the third voter": (zone("abac", "12", had=3), ["shard 1: add host 4"]),
    "one machine heals": (zone("aaaa", "123", {3: DEAD}), move(3, 4)),
    "two machines heal": (zone("aaba", "123", {3: DEAD}), move(3, 4)),
    "and grow": (zone("aba", "12", had=2), ["shard 1: add host 3"]),
    "and recreate a replica": (zone("aba", "123", **STOPPED), ["shard 1: remove host 3"]),
    "a single voter grows": (zone("aab", "1", had=3), ["shard 1: add hosts 3 2"]),
    "an accepted majority is repaired": (zone("abaa", "123", {3: DEAD}, had=3), move(3, 4)),
    "but not given up for a new replica": (zone("aba", "123", had=3, **STOPPED), []),
    "a removal does not shrink five voters onto one machine": (zone("aabbc", "12345", {5: REMOVED}), []),
}
BLOCKED = {
    "a dead machine": zone("abcabc", "123", {3: DEAD, 6: DEAD}),
    "a removed machine": zone("abab", "12", had=3),
    "a machine that is being removed": zone("abca", "123", {3: DEAD | REMOVED}),
    "a running machine that is being removed": zone("abca", "123", {3: REMOVED}),
    "a drained machine": zone("abca", "12", {3: DRAINED}),
    "a full disk": zone("abca", "123", {3: {"free_bytes": 80}}),
    "two domains": zone("abca", "123", {3: DEAD}, domains="xyyx"),
    "a larger majority": zone("aabac", "123", {3: DEAD, 5: DEAD}),
}


@pytest.mark.parametrize("name", CASES)
def test_rule(name):
    state, expected = CASES[name]
    assert actions(state) == expected


@pytest.mark.parametrize("name", BLOCKED)
def test_the_planner_waits_instead_of_putting_a_majority_on_one_machine(name):
    assert actions(BLOCKED[name]) == []
    assert "would put a majority of the voters on one machine" in waits(BLOCKED[name])


@pytest.mark.parametrize("machines", ["abca", "aabbc"])
def test_a_drain_overrides_the_rule_with_a_warning(machines):
    voters, drained = "123" if len(machines) == 4 else "12345", machines.index("c") + 1
    assert "one machine will hold a majority" in drain_warnings(zone(machines, voters), [drained])[0]
    (step,) = plan(zone(machines, voters, {drained: DRAINED}))
    assert drained in step.remove
    assert " will hold a majority of the voters" in step.reason


def test_member_commands_warn_of_a_new_majority_on_one_machine():
    state = zone("abcabc", "123")
    assert member_warnings(state, 6, 3, [1]) == drain_warnings(state, [3]) == []
    assert "one machine will hold a majority" in member_warnings(state, 4, 3, [1])[0]
    assert "one machine will hold a majority" in member_warnings(zone("aba", "12", had=3), 3, 0, [1])[0]
    assert {substitute_host(state, [1, 2], [4, 5, 6], shard) for shard in range(3)} == {6}


def test_a_machine_is_selected_by_its_address_or_by_any_of_its_hosts():
    endpoints = {1: "a:1", 1001: "a:2", 2: "[::2]:1", 3: "c:1", 4: "c:5", 5: "zone:1"}
    domains = {1: "zone", 1001: "a", 2: "zone", 3: "x", 4: "y", 5: "machine:3"}
    for names, expected in [
        (("a", "machine:a", "machine:1", "machine:1001"), (1, 1001)),
        (("::2", "[::2]"), (2,)),
        (("zone", "a, machine:2"), (1, 2, 1001)),
        (("machine:zone", "machine:3"), (5,)),
    ]:
        assert {selected_hosts(name, domains, endpoints) for name in names} == {expected}
    for name, problem in [
        ("c", "have the address c: write machine:3 or machine:4"),
        ("machine:9", "no machine 'machine:9'"),
        ("machine:", "no machine 'machine:'"),
        ("domain:a", "no failure domain 'a'"),
        ("b", "and its machines are a, "),
    ]:
        with pytest.raises(InvalidArgument, match=problem):
            selected_hosts(name, domains, endpoints)


def test_shards_that_wait_for_the_same_reason_share_a_line_of_the_plan():
    (line,) = _described(plan(zone("abab", "12 21 34 43", had=3)))
    assert line.startswith("each of shards 1-4 waits: it has too few voters")


def test_a_machine_keeps_its_name_after_its_first_host_was_removed():
    assert selected_hosts("machine:3", {1003: "z", 2003: "z"}, {1003: "c:2", 2003: "c:3"}) == (1003, 2003)


@pytest.mark.sweep
@pytest.mark.parametrize("machines", [3, 1000])
@pytest.mark.parametrize("situation", ["steady", "doubled", "outage"])
def test_the_cost_of_a_plan_for_one_zone_grows_about_linearly(machines, situation):
    def calls(count):
        state, profile = large(count, machines, situation), cProfile.Profile()
        hosts = {
            host: attrs.evolve(each, domain="zone", endpoint=f"m{each.domain}:{host}")
            for host, each in state.hosts.items()
        }
        profile.runcall(plan, attrs.evolve(state, hosts=hosts))
        return sum(entry.callcount for entry in profile.getstats())

    assert calls(48) < 6 * calls(12)
