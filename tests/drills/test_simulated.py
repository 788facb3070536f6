"""Drills that need disks or links in states that only the simulator can provoke cheaply."""

import pytest

from shardraft.admin.health.verdict import health_of
from shardraft.admin.procedure import request_all
from shardraft.admin.view import view_of
from shardraft.cli.tree import draw
from shardraft.gateway.metrics import OF_PROCESSES
from shardraft.host.events import DiskSpace
from shardraft.host.turn import DiskUsage
from shardraft.requests import StatusReply, StatusRequest
from shardraft.sim.network import both_ways
from shardraft.sim.operators.procedures import SimAdmin
from tests.drills import drill as steps
from tests.drills.drill import drill
from tests.sim.cluster import Cluster

pytestmark = pytest.mark.heavy

FIRST_MAKE_SPACE = "first make space on that host"
START_THE_HOSTS = "start the hosts that are down; for those that are running, see their own findings"


class SimulatedSite(Cluster):
    """A simulated cluster that remembers its acknowledged writes."""

    def __init__(self, **options):
        super().__init__(**options)
        self._endpoints = {node: f"node{node}:7000" for node in self.world.processes}
        self._admin = SimAdmin(self.world, list(self._endpoints.values()))
        self._keys = []
        self.write_more()
        self.settle()

    def write_more(self):
        self._keys.append(b"%d" % len(self._keys))
        self.write(self._keys[-1], b"value")

    def check_writes(self):
        self.write_more()
        assert {self.read(key) for key in self._keys} == {b"value"}

    def set_free_space(self, host, free_bytes):
        self.process(host).take(DiskSpace, DiskUsage(free_bytes))

    def make_low(self, host):
        self.set_free_space(host, self.world.config.limits.disk_free_bytes_min - 1)

    def make_space(self, host):
        self.world.free_disk_space(self.process(host))

    def view(self):
        running = [endpoint for node, endpoint in self._endpoints.items() if self.process(node).is_up]
        outcomes = self._admin.run(request_all(running, StatusRequest(0)))
        return view_of([each for each in outcomes if isinstance(each, StatusReply)], self.world.shard_map)

    def findings(self, can_stop):
        health = health_of(self.view(), can_stop)
        return (health.can_stop or health).findings

    def wait_for(self, check):
        """Like ``run_until``, but with long steps, because each check asks all processes."""
        for _ in range(40):
            if check():
                return
            self.run(seconds=0.25)
        raise AssertionError("the condition does not hold within 10 s")

    def reported(self, code, remedy, can_stop=None):
        return steps.reported(lambda: self.findings(can_stop), code, remedy=remedy, wait=self.wait_for)

    def cleared(self, *codes, can_stop=None):
        steps.cleared(lambda: self.findings(can_stop), *codes, wait=self.wait_for)
        self.check_writes()


@drill("disk-space")
def test_space_is_made_before_another_host_stops():
    site = SimulatedSite()
    low, stopping = site.followers()
    site.make_low(low)
    assert site.reported("disk-space", FIRST_MAKE_SPACE, can_stop=stopping).hosts == (low,)
    site.make_space(low)
    site.cleared("disk-space", can_stop=stopping)
    site.crash(stopping)
    site.check_writes()


@drill("replicas-behind", "catching-up", "would-lose-quorum")
def test_a_paused_host_catches_up_once_it_has_space(monkeypatch):
    monkeypatch.setattr("shardraft.admin.view.IN_SYNC_LAG_ENTRIES_MAX", 0)
    site = SimulatedSite()
    full, stopping = site.followers()
    site.set_free_space(full, 0)
    site.write_more()
    for code, can_stop in (("catching-up", None), ("replicas-behind", None), ("would-lose-quorum", stopping)):
        assert site.reported(code, FIRST_MAKE_SPACE, can_stop).hosts == (full,)
    site.make_space(full)
    site.cleared("replicas-behind", "catching-up")
    site.cleared("would-lose-quorum", can_stop=stopping)
    site.crash(stopping)
    site.check_writes()


@drill("disk-space")
def test_puts_resume_once_the_stopped_host_is_started():
    site = SimulatedSite()
    low, stopped = site.followers()
    site.make_low(low)
    site.crash(stopped)
    assert site.reported("disk-space", START_THE_HOSTS).reason.startswith("puts are refused")
    site.restart(stopped)
    site.check_writes()
    assert site.reported("disk-space", "remove other files").hosts == (low,)
    site.make_space(low)
    site.cleared("disk-space")


@drill("no-quorum")
def test_a_leader_regains_its_quorum_once_the_stopped_host_is_started():
    site = SimulatedSite()
    hung, stopped = site.followers()
    site.process(hung).disk.hang(log=True, state=True)
    site.write_more()
    site.reported("disk-stalled", "check that machine's disk")
    site.crash(stopped)
    assert site.reported("no-quorum", START_THE_HOSTS).hosts == (hung, stopped)
    site.restart(stopped)
    site.cleared("no-quorum")


@drill("learner-stale")
def test_the_tree_shows_the_broken_link_above_a_stale_learner(monkeypatch):
    monkeypatch.setattr("shardraft.admin.health.learners.LEARNER_AGE_SECONDS_MAX", 3)
    site = SimulatedSite(hosts=1, learners=(1, 1))
    upper, lower = site.learners()
    site.world.cut(both_ways([upper, lower], [1]))
    site.write_more()
    assert site.reported("learner-stale", "find the slow or broken link with `shardraft tree`").hosts == (lower,)
    site.wait_for(lambda: "no parent" in draw(site.view()))
    lines = draw(site.view())
    broken = int(lines[lines.index("no parent") + 1].split()[1])
    site.world.uncut(both_ways([broken], [1]))
    site.cleared("learner-stale")


@drill("learner-cut-off")
def test_the_links_of_a_learner_with_a_substitute_parent_are_repaired():
    site = SimulatedSite(learners=(2,))
    site.run(seconds=1)
    site.world.cut(both_ways([102], [1, 2, 3]))
    site.write_more()
    finding = site.reported("learner-cut-off", "repair its links to its parents")
    assert (finding.severity, finding.hosts) == ("warning", (102,))
    _, gauge = OF_PROCESSES["tree_has_substitute_parent"]
    assert {each.host: gauge(each) for each in site.view().processes} == {1: None, 2: None, 3: None, 101: 0, 102: 1}
    site.heal()
    site.run_until(lambda: site.host(102).tree.tier == 1, seconds_max=60)
    site.cleared("learner-cut-off")
