"""Health and removals count machines, and not only voters."""

import attrs
import pytest

from shardraft.admin.health.verdict import health_of
from shardraft.admin.members import MemberChange, change_hosts, remove_hosts
from shardraft.admin.operations import host_reports
from shardraft.admin.redundancy import machine_losses_survived, removal_warnings
from shardraft.admin.view import Unreachable, view_of
from shardraft.cli.status import _print_tables
from shardraft.config import HostConfig, PlannerConfig
from shardraft.gateway.ui.overview import overview_of
from shardraft.gateway.ui.rates import Rates
from shardraft.placement.state import state_of
from shardraft.requests import DiskStatus, Refused
from shardraft.requests.admin import DISK_STALLED, Readiness
from shardraft.shards.labels import HostLabel
from shardraft.shards.marks import DRAIN_LOST, DRAIN_REMOVED, Mark, MarkKind
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft.sim.machines import Zones
from shardraft.sim.operators.procedures import SimAdmin
from shardraft.sim.options import SimulationOptions
from shardraft.sim.workloads.keys import WorkloadOptions
from shardraft.sim.world import World
from shardraft.types import Membership
from tests.admin.test_health import cluster, losing

THIRD = "a third machine is needed"


def view_on(machines, voters=3, domain="zone", removed=0, down=()):
    """Return a view with one of ``machines`` for each host. ``removed`` is the drain mark of a host that has left."""
    addresses = tuple(HostAddress(host, f"{machine}:{host}") for host, machine in enumerate(machines, 1))
    shard_map = attrs.evolve(
        ShardMap.bootstrap(b"id", addresses, 1, voters_max=3),
        labels=tuple(HostLabel(each.host, 1, domain) for each in addresses),
        marks=(Mark(MarkKind.DRAIN, 9, 1, removed),) if removed else (),
    )
    replies = losing(cluster(Membership.of({host: host for host in range(1, voters + 1)})), *down)
    return view_of(replies, shard_map, [Unreachable(host, "", "refused") for host in down])


@pytest.mark.parametrize(
    ("view", "code", "remedy"),
    [
        (view_on("aabc"), "machine-majority", "wait for the planner"),
        (view_on("aab"), "machine-majority", THIRD),
        (view_on("aab", domain=""), "domain-majority", THIRD),
        (view_on("aaa", removed=DRAIN_REMOVED + 3), "machine-majority", "a second and a third machine are needed"),
        (view_on("abab", voters=2, removed=DRAIN_REMOVED + 3), "low-redundancy", THIRD),
        (view_on("abc", voters=2), "low-redundancy", "wait for the planner"),
        (view_on("aabc", domain=""), "domain-majority", "wait for the planner"),
        (view_on("aa", voters=2), "low-redundancy", "until three are in use"),
    ],
)
def test_a_shard_that_one_machine_can_stop_is_a_warning(view, code, remedy):
    (finding,) = health_of(view).findings
    assert (finding.severity, finding.code, finding.shards) == ("warning", code, (1,))
    assert remedy in finding.remedy


def test_the_finding_names_the_machine_and_its_hosts():
    (finding,) = health_of(view_on("abaca")).findings
    assert (finding.hosts, finding.domain) == ((1, 3, 5), "zone")
    assert finding.reason == "machine a holds a majority of the voters of shard 1"


@pytest.mark.parametrize("removed", [0, 1, DRAIN_REMOVED + 1])
@pytest.mark.parametrize("domain", ["", "zone"])
def test_a_cluster_that_was_always_on_one_machine_has_no_finding(domain, removed):
    assert health_of(view_on("aaa", domain=domain, removed=removed)).findings == ()


@pytest.mark.parametrize(("departed", "codes"), [((2,), []), ((2, 1002), ["machine-majority"])])
@pytest.mark.parametrize("mark", [1, DRAIN_LOST])
def test_one_lost_host_beside_a_processes_command_is_not_taken_for_a_machine(mark, departed, codes):
    hosts = (1, 1001, 2001)
    addresses = tuple(HostAddress(host, f"a:{7400 + host // 1000}") for host in hosts)
    marks = tuple(Mark(MarkKind.DRAIN, host, 1, mark) for host in departed)
    shard_map = attrs.evolve(ShardMap.bootstrap(b"id", addresses, 1), marks=marks)
    replies = cluster(Membership.of(dict(enumerate(hosts, 1))))
    assert [each.code for each in health_of(view_of(replies, shard_map)).findings] == codes


def test_one_machine_of_a_zone_can_be_checked_and_is_shown():
    view = view_on("aab")
    assert [health_of(view, name).can_stop.safe for name in ("a", "machine:2", "b", "zone")] == [0, 0, 1, 0]
    assert [each["machine"] for each in overview_of(view, Rates())["hosts"]] == ["a", "a", "b"]


def test_the_remedy_for_a_dead_machine_adds_another_before_the_removal():
    (finding,) = health_of(view_on("abcc", down=(3, 4))).findings
    assert "--join, and run `shardraft drain 3,4` and `shardraft member remove --host 3,4`" in finding.remedy


def test_a_dead_machine_that_held_a_quorum_is_not_to_be_removed():
    findings = health_of(view_on("abb", down=(2, 3))).findings
    (finding,) = [each for each in findings if each.code == "host-unreachable"]
    assert "shardraft recover" in finding.remedy
    assert "remove" not in finding.remedy


def test_a_machine_with_half_of_the_voters_is_a_warning():
    findings = health_of(view_on("abca", voters=4)).findings
    (finding,) = [each for each in findings if each.code == "machine-majority"]
    assert finding.reason == "machine a holds at least half of the voters of shard 1"
    assert "an even number of voters" in finding.remedy


def test_a_removal_warns_that_a_machine_is_needed():
    (warning,) = removal_warnings(view_on("abca"), 3, None)
    assert THIRD in warning


def running_on(layout):
    """Return a converged simulated cluster in one zone, whose host n is on machine ``layout[n - 1]``."""
    planner = PlannerConfig(dead_after_ms=4_000, suspect_after_ms=1_000, poll_ms=100, settle_ms=0, manual_ms=0)
    options = SimulationOptions(
        seed=0, spares=len(layout) - 3, shards=2, learners=(), planner=True, config=HostConfig(planner=planner),
        workload=WorkloadOptions(clients=0),
    )  # fmt: skip
    endpoints = {host: f"machine{machine}:{7000 + host}" for host, machine in enumerate(layout, 1)}
    while (zones := Zones(options)).endpoints != endpoints or len(set(zones.domains.values())) > 1:
        options = attrs.evolve(options, seed=options.seed + 1)
    world = World(options)
    world.placement.priorities.update(dict.fromkeys(endpoints, 1))
    world.start()
    for _ in range(options.spares):
        world.placement.join(world.processes[1])
    for host in endpoints:
        world.processes[host].host.addresses.founders = lambda: frozenset([1, 2, 3])
    world.run(4)
    return world, SimAdmin(world, list(endpoints.values())[:3])


def voters_by_machine(admin, layout):
    shards = state_of(admin.run(host_reports())).shards
    return {"".join(sorted(layout[host - 1] for host in shard.voters)) for shard in shards}


@pytest.mark.heavy
@pytest.mark.parametrize("selections", [["machine2"], [3, 6]])
def test_the_shards_of_a_removed_machine_keep_two_voters_until_an_operator_accepts_a_majority(selections):
    world, admin = running_on("012012")
    assert voters_by_machine(admin, "012012") == {"012"}
    for host in (3, 6):
        world.crash(host)
    world.run(6)
    events = []
    for selection in selections:
        admin.run(remove_hosts(selection, on_progress=events.append))
    assert THIRD in events[0].message
    assert admin.run(remove_hosts("machine:3")) == ()
    world.run(6)
    assert voters_by_machine(admin, "012012") == {"01"}
    (first, _), events = state_of(admin.run(host_reports())).shards, []
    sibling = min({1, 4} - {*first.voters})
    admin.run(change_hosts(MemberChange(add=sibling), shard=1, on_progress=events.append))
    assert events[0].message.startswith("warning: one machine will hold a majority of the voters of shard 1")
    assert voters_by_machine(admin, "012012") == {"001", "01"}


def test_a_cluster_that_was_founded_on_two_machines_heals_after_a_removal():
    world, admin = running_on("0101")
    admin.run(remove_hosts(3))
    world.run(6)
    assert voters_by_machine(admin, "0101") == {"011"}


@pytest.mark.heavy
@pytest.mark.parametrize("is_dead", [False, True])
def test_a_cluster_that_was_founded_on_two_machines_heals_after_it_has_replaced_one(is_dead):
    layout = "010122"
    world, admin = running_on(layout)
    if is_dead:
        world.crash(2)
        world.crash(4)
        world.run(2)
    admin.run(remove_hosts("machine1"))
    world.run(6)
    assert voters_by_machine(admin, layout) <= {"002", "022"}
    admin.run(remove_hosts(1))
    world.run(6)
    assert voters_by_machine(admin, layout) == {"022"}


@pytest.mark.heavy
@pytest.mark.parametrize(("removed", "healed"), [("machine2", {"001", "011"}), ("machine0", {"112", "122"})])
def test_a_cluster_that_was_founded_on_one_machine_heals_after_it_has_had_three(removed, healed):
    layout = "0001122"
    world, admin = running_on(layout)
    world.run(4)
    assert voters_by_machine(admin, layout) == {"012"}
    admin.run(remove_hosts(removed))
    world.run(6)
    assert voters_by_machine(admin, layout) <= healed


def test_founders_that_share_a_machine_are_separated():
    world, admin = running_on("0012")
    world.run(2)
    assert voters_by_machine(admin, "0012") == {"012"}


@pytest.mark.parametrize(
    ("machines", "down", "losses"),
    [("abc", (), 1), ("aab", (), 0), ("abcde", (), 2), ("aabcd", (), 1), ("abcde", (5,), 1)],
)
def test_the_losses_that_a_cluster_survives_count_machines(machines, down, losses):
    assert machine_losses_survived(view_on(machines, voters=len(machines), down=down)) == losses


def test_a_full_host_counts_as_a_loss():
    view = view_on("abc")
    full = attrs.evolve(view.hosts[-1], room=DiskStatus(0, Refused.PUTS, "full"))
    assert machine_losses_survived(view_of([*view.hosts[:-1], full], view.shard_map)) == 0


@pytest.mark.parametrize(
    ("readiness", "losses"), [(Readiness(False, DISK_STALLED, "it hangs"), 0), (Readiness(True), 1)]
)
def test_a_host_that_reports_that_it_is_not_ready_counts_as_a_loss(readiness, losses):
    view = view_on("abc")
    third = attrs.evolve(view.hosts[-1], readiness=readiness)
    assert machine_losses_survived(view_of([*view.hosts[:-1], third], view.shard_map)) == losses


@pytest.mark.parametrize(
    ("view", "sentence"),
    [
        (view_on("abcde", voters=5), "any 2 machines can be lost now"),
        (view_on("abc", down=(3,)), "no machine can be lost safely now"),
        (view_on("abc", down=(1,)), "the number of machines that can be lost is unknown"),
    ],
)
def test_status_says_how_many_machines_can_be_lost(view, sentence, capsys):
    _print_tables(view)
    assert sentence in capsys.readouterr().out
