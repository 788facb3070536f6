"""Scenarios in which the read tree heals itself (docs/protocol/tree.md)."""

from __future__ import annotations

from collections import Counter

import pytest

from shardraft.config import HostConfig, Limits, RaftConfig
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.faults.parents import KINDS, is_following, read_at, sources_of
from shardraft.sim.network import LinkQuality, both_ways
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import Simulation, simulate
from shardraft.sim.workloads.keys import WorkloadOptions
from shardraft.types import HostId
from tests.sim.cluster import Cluster

BRANCHES = {101: (1, 2), 102: (2, 1), 103: (101, 102), 104: (102, 101), 105: (103, 104)}
"""The configured parents of each learner: two learners in the first tier, two in the second, and one leaf."""
SHORT_LOGS = {"log_bytes_max": 4_000, "flush_age_ms_max": 50}


class Scenario(Cluster):
    """A cluster with some data, led by host 3. Its learners have the ``given`` parents, and are down until
    ``begin``.
    """

    def __init__(self, given: dict[HostId, tuple[HostId, ...]], raft: RaftConfig | None = None, **limits: int) -> None:
        config = HostConfig(raft=raft or RaftConfig(), limits=Limits(**limits))
        super().__init__(learners=(len(given),), config=config)
        self.crash(*given)
        for learner, parents in given.items():
            self.process(learner).parents = tuple(self.process(parent).endpoint for parent in parents)
        for number in range(20):
            self.write(b"k%d" % number, b"v" * 500)
        self.answer(self.transfer(3))
        self.run(seconds=0.5)

    def begin(self) -> Scenario:
        self.restart(*[node for node in self.learners() if not self.process(node).is_up])
        self.settle()
        self.run_until(lambda: all(map(is_following, self.world.learners())))
        return self

    def parents(self) -> dict[HostId, HostId]:
        return {each.node: sources_of(each)[1] for each in self.world.learners() if each.is_up}

    def read_for(self, seconds: float) -> None:
        for _ in range(int(seconds * 10)):
            for learner in self.world.learners():
                read_at(learner, 200_000)
            self.run(seconds=0.1)

    def has_all(self, learner: HostId) -> bool:
        return self.world.is_caught_up(self.process(learner))

    def snapshots_sent_by(self, host: HostId) -> list[int]:
        """Return a list that collects the connections on which ``host`` completes a snapshot transfer from now on."""
        sent: list[int] = []
        feed = self.host(host).tree.feed
        finished = feed.snapshot_finished
        feed.snapshot_finished = lambda connection, *rest: (sent.append(connection), finished(connection, *rest))
        return sent


@pytest.mark.sweep
@pytest.mark.parametrize(("fault", "seconds"), [("dead", 0.2), ("silent", 1.2), ("cut off", 1.5)])
def test_a_learner_leaves_a_failed_parent_and_keeps_its_own_children(fault: str, seconds: float) -> None:
    scenario = Scenario(BRANCHES).begin()
    links = list(scenario.world.parents[105].edges)
    if fault == "dead":
        scenario.crash(101)
    elif fault == "silent":
        scenario.process(101).pause(60_000_000)
    else:
        scenario.world.cut(both_ways([101], [1, 2, 3]))
    scenario.write(b"k", b"new")
    scenario.read_for(seconds)
    assert scenario.parents()[103] == 102
    assert scenario.has_all(105)
    scenario.run(seconds=4)
    assert list(scenario.world.parents[105].edges) == links


def test_a_learner_leaves_an_unresponsive_parent_even_without_reads() -> None:
    scenario = Scenario(BRANCHES).begin()
    scenario.isolate(101)
    scenario.run(seconds=1.2)
    assert scenario.parents()[103] == 102


def test_only_the_first_tier_leaves_a_voter_that_is_cut_off() -> None:
    scenario = Scenario(BRANCHES).begin()
    before = scenario.parents()
    scenario.world.cut(both_ways([1], [2, 3]))
    scenario.write(b"k", b"new")
    scenario.read_for(4)
    assert scenario.parents() == before | {101: 2}
    assert scenario.has_all(105)


@pytest.mark.heavy
def test_an_election_causes_no_change_of_parent() -> None:
    scenario = Scenario(BRANCHES).begin()
    before = scenario.parents()
    scenario.isolate(3)
    scenario.read_for(5)
    assert scenario.leader() != 3
    assert scenario.parents() == before


def test_a_learner_does_not_switch_to_a_standby_parent_only_for_a_newer_proof() -> None:
    scenario = Scenario({101: (1, 2)}).begin()
    read_at(scenario.process(2), 0)
    scenario.run(seconds=0.1)
    scenario.world.cut(both_ways([1, 2, 3], [1, 2, 3]))
    read_at(scenario.process(101), 60_000_000)
    scenario.run(seconds=3)
    assert read_at(scenario.process(101), 60_000_000), "the backup's proof serves readers"
    assert scenario.parents() == {101: 1}


@pytest.mark.heavy
def test_a_learner_leaves_a_parent_whose_disk_hangs() -> None:
    scenario = Scenario(BRANCHES, RaftConfig(in_flight_messages_max=4)).begin()
    before = scenario.parents()
    scenario.process(1).disk.hang(log=True, state=True)
    for _ in range(10):  # Exceed the leader's window: the parent forwards entries within it from memory.
        scenario.write(b"k", b"new")
    scenario.read_for(3)
    assert scenario.parents() == before | {101: 2}
    assert scenario.has_all(105)


def test_an_unresponsive_standby_parent_does_not_delay_failover() -> None:
    scenario = Scenario({101: (1,), 102: (1,), 103: (1,), 104: (101, 102, 103)}).begin()
    scenario.isolate(102)
    scenario.crash(101)
    scenario.run(seconds=0.4)
    assert scenario.parents()[104] == 103


def test_a_learner_follows_an_ancestor_until_its_only_parent_is_back() -> None:
    scenario = Scenario({101: (1,), 102: (101,), 103: (102,), 104: (103,)}).begin()
    scenario.crash(102)
    scenario.run(seconds=0.2)
    assert scenario.parents() == {101: 1, 103: 101, 104: 103}
    assert scenario.host(104).tier == 3
    scenario.restart(102)
    scenario.run(seconds=3)
    assert scenario.parents() == {101: 1, 102: 101, 103: 102, 104: 103}
    assert len(scenario.world.parents[103].edges) == 1


def test_a_learner_does_not_return_to_a_parent_that_is_still_partitioned() -> None:
    scenario = Scenario({101: (1,)}).begin()
    scenario.world.cut(both_ways([1], [2, 3]))
    scenario.read_for(1.5)
    for _ in range(100):
        scenario.read_for(0.1)
        assert scenario.parents()[101] != 1


def test_a_restarted_learner_waits_before_it_falls_back_to_the_voters() -> None:
    scenario = Scenario({101: (1,), 102: (101,)}, parent_search_ms_max=3_000).begin()
    scenario.crash(101, 102)
    scenario.restart(102)
    scenario.run(seconds=2.9)
    assert scenario.parents() == {102: 0}
    scenario.run(seconds=0.5)
    assert scenario.parents()[102] in scenario.members()


def test_learners_that_name_themselves_and_each_other_form_no_loop() -> None:
    scenario = Scenario(dict.fromkeys((101, 102, 103), (101, 102, 103, 1))).begin()
    scenario.crash(1)
    scenario.write(b"k", b"new")
    scenario.run_until(lambda: all(map(scenario.has_all, scenario.learners())), seconds_max=15)


def test_a_host_with_two_names_gets_one_link() -> None:
    scenario = Scenario({101: (1,)})
    scenario.process(101).parents = ("node1:7001", "node1:7002")
    scenario.begin()
    links = list(scenario.world.parents[101].edges)
    scenario.crash(2, 3)
    scenario.read_for(3)
    assert list(scenario.world.parents[101].edges) == links


@pytest.mark.heavy
def test_a_leader_sheds_its_children_except_those_without_another_parent() -> None:
    scenario = Scenario(dict.fromkeys(range(101, 107), (3, 1)) | {107: (3,)}, leader_children_max=0).begin()
    assert set(scenario.parents().values()) == {3}
    for number in range(110):
        scenario.put(b"k", b"%d" % number)
        scenario.run(seconds=0.1)
        assert all(map(scenario.has_all, scenario.learners())), "they move without a pause"
    assert Counter(scenario.parents().values()) == {1: 6, 3: 1}


def test_learners_of_a_follower_do_not_wait_for_a_piggyback() -> None:
    scenario = Scenario({101: (1,)}, RaftConfig(commit_push_ms=40)).begin()
    scenario.write(b"k", b"first")
    for _ in range(10):
        scenario.write(b"k", b"v")
        scenario.run_until(lambda: scenario.has_all(101), seconds_max=0.01)


def test_a_full_parent_refers_learners_to_its_children() -> None:
    scenario = Scenario(dict.fromkeys(range(101, 111), (1,)), children_max=2, guests_max=2).begin()
    assert max(Counter(scenario.parents().values()).values()) == 2
    assert len(scenario.host(1).tree.learner_addresses()) == 10


@pytest.mark.heavy
@pytest.mark.replaces_code
@pytest.mark.parametrize(("learners", "referrals", "copies"), [(100, 2, 1), (5, 0, 5)])
def test_new_learners_get_snapshots_from_each_other(learners: int, referrals: int, copies: int) -> None:
    scenario = Scenario(dict.fromkeys(range(101, 101 + learners), (1,)), snapshot_referrals_max=referrals, **SHORT_LOGS)
    sent = scenario.snapshots_sent_by(1)
    scenario.begin()
    assert len(sent) == copies
    assert scenario.world.snapshots_installed == learners
    assert scenario.get_everywhere(b"k0") == b"v" * 500


def test_neighbors_that_cannot_reach_each_other_are_served_by_their_parent() -> None:
    scenario = Scenario(dict.fromkeys(range(101, 105), (1,)), **SHORT_LOGS)
    scenario.world.cut(both_ways(scenario.learners(), scenario.learners()))
    assert scenario.begin().get_everywhere(b"k0") == b"v" * 500


def test_a_slow_snapshot_transfer_delays_a_neighbor_only_for_a_limited_time() -> None:
    scenario = Scenario({101: (1,), 102: (1,)}, snapshot_queue_ms_max=1_000, **SHORT_LOGS)
    scenario.world.network.special[1, 101] = LinkQuality(bytes_per_second=1_000)
    scenario.restart(101)
    scenario.run(seconds=2)
    scenario.restart(102)
    scenario.run(seconds=0.9)
    assert not scenario.has_all(102)
    scenario.run(seconds=1)
    assert (scenario.has_all(101), scenario.has_all(102)) == (False, True)


def test_an_idle_leaf_wakes_three_times_a_second() -> None:
    scenario = Scenario({101: (1,)}).begin()
    scenario.run(seconds=6)
    turns = scenario.process(101).turns
    scenario.run(seconds=10)
    assert 29 <= scenario.process(101).turns - turns <= 31


@pytest.mark.seeds
@pytest.mark.parametrize("mode", ["plain", "regions", "snapshots", "upgrades"])
def test_the_tree_heals_while_the_fault_lasts(mode: str) -> None:
    options = {
        "config": HostConfig(limits=Limits(log_bytes_max=2_000, log_held_bytes_max=2_000, flush_age_ms_max=100))
        if mode == "snapshots"
        else HostConfig(),
        "workload": WorkloadOptions(clients=1, tasks=1, think_ms=100 if mode == "snapshots" else 500),
        "regions": 2 if mode == "regions" else 0,
        "upgrades": mode == "upgrades",
        "seconds": 60 if mode == "upgrades" else 30,
    }
    reports = [simulate(SimulationOptions(seed=seed, learners=(2, 3, 2), kinds=KINDS, **options)) for seed in range(4)]
    assert all(report.faults for report in reports)
    if mode == "snapshots":
        reports = [report for report in reports if report.copies]
    for name in ("healed_learners", "kept_parents"):
        assert sum(report.checked[name] for report in reports), name


def quiet_tree(**options):
    workload = WorkloadOptions(clients=1, tasks=1, think_ms=200)
    return Simulation(SimulationOptions(shards=1, kinds=("kill parent",), seconds=12, workload=workload, **options))


@pytest.mark.heavy
def test_a_learner_that_is_stuck_although_it_has_space_fails_the_run():
    simulation = quiet_tree(seed=1, learners=(1,))
    world = simulation.world
    (process,) = world.learners()

    def pause_once_the_parent_is_down():
        if not all(voter.is_up for voter in world.voters()):
            process.host.tree.learner.set_pause_reason("of a bug", process.clock.now_us())
        world.agenda.after(10_000, pause_once_the_parent_is_down)

    world.agenda.after(10_000, pause_once_the_parent_is_down)
    with pytest.raises(SimulationFailure, match="the tree has not healed"):
        simulation.run()


@pytest.mark.seeds
@pytest.mark.parametrize("seed", range(3))
def test_a_learner_without_space_need_not_keep_its_parent(seed):
    assert quiet_tree(seed=seed, learners=(2, 2), modes=("low space",)).run().faults_by_kind["kill parent"]
