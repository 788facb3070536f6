"""Scenarios of snapshot transfers: over slow links, during continuous writes, and from senders that fail."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from shardraft.config import HostConfig, Limits
from shardraft.sim.report import SENT_BY_FOLLOWER
from shardraft.types import HostId
from tests.sim.cluster import Cluster

WRITES_WHILE_DOWN = 500
"""About 100 KB of log, three times as much as these scenarios retain for a follower that is down."""


def config_of(**limits: int) -> HostConfig:
    """Return a configuration with logs of 3 KB, retained up to 30 KB, where a snapshot of 300 keys takes two
    seconds.
    """
    chosen = {"log_bytes_max": 3_000, "log_held_bytes_max": 30_000, "snapshot_bytes_per_second_max": 20_000, **limits}
    return HostConfig(limits=Limits(flush_age_ms_max=100, **chosen))


class Scenario:
    """A cluster with a writer that does not wait for lagging replicas."""

    def __init__(self, seed: int = 1, *, hosts: int = 3, learners: tuple[int, ...] = (), **limits: int) -> None:
        self.cluster = Cluster(hosts=hosts, seed=seed, learners=learners, config=config_of(**limits))
        self.written = 0
        self.leader = self.cluster.elect()

    def write(self, count: int) -> None:
        """Do ``count`` sequential writes of 100 bytes, cycling through 300 keys."""
        for _ in range(count):
            self.written += 1
            call = self.cluster.put(b"key-%d" % (self.written % 300), b"." * 100)
            self.cluster.wait(call)
            assert call.error is None

    def write_until(self, condition: Callable[[], bool], *, seconds_max: float = 20.0) -> None:
        """Keep writing until ``condition`` holds."""
        limit_ms = self.cluster.now_ms + 1000 * seconds_max
        while not condition():
            assert self.cluster.now_ms < limit_ms, "it did not come to pass"
            self.write(1)

    def fall_behind(self, behind: HostId) -> None:
        """Crash ``behind``, write until the entries that it lacks are compacted, and restart it."""
        self.cluster.settle()
        self.cluster.crash(behind)
        self.write(WRITES_WHILE_DOWN)
        self.cluster.restart(behind)

    def has_caught_up(self, node: HostId) -> bool:
        """Returns whether ``node`` has applied all committed entries, except at most the last five."""
        replica = self.cluster.host(node).replicas[1]
        return replica.machine.last_applied >= self.cluster.world.invariants.commit_index(1) - 5

    @property
    def sent_by_followers(self) -> int:
        return self.cluster.world.effect_counts.get(SENT_BY_FOLLOWER, 0)

    @property
    def snapshots_installed(self) -> int:
        return self.cluster.world.snapshots_installed


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.heavy
def test_a_follower_under_a_fast_writer_needs_one_snapshot_and_then_only_the_log(seed: int) -> None:
    """Many times the log's limit is written during the snapshot transfer, yet no second snapshot is needed."""
    scenario = Scenario(seed)
    behind = scenario.cluster.followers()[0]
    scenario.fall_behind(behind)
    scenario.write_until(lambda: scenario.has_caught_up(behind))
    scenario.write(1000)
    assert scenario.has_caught_up(behind)
    assert (scenario.snapshots_installed, scenario.sent_by_followers) == (1, 1)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.heavy
def test_a_learner_under_a_fast_writer_needs_one_snapshot_and_then_only_the_log(seed: int) -> None:
    scenario = Scenario(seed, learners=(1,))
    (learner,) = scenario.cluster.learners()
    scenario.fall_behind(learner)
    scenario.write_until(lambda: scenario.has_caught_up(learner))
    scenario.write(1000)
    assert scenario.has_caught_up(learner)
    assert scenario.snapshots_installed == 1


def test_a_follower_that_is_down_briefly_needs_no_snapshot() -> None:
    """About ten times the log's limit is written while the follower is down."""
    scenario = Scenario()
    behind = scenario.cluster.followers()[0]
    scenario.cluster.crash(behind)
    scenario.write(130)
    scenario.cluster.restart(behind)
    scenario.cluster.settle()
    assert scenario.snapshots_installed == 0


@pytest.mark.heavy
def test_a_dead_follower_does_not_pin_the_log() -> None:
    scenario = Scenario(log_held_bytes_max=1 << 20, log_hold_ms_max=2_000)
    scenario.cluster.crash(scenario.cluster.followers()[0])
    scenario.write(130)
    log = scenario.cluster.host(scenario.leader).voters[1].log
    assert log.log_bytes > 20_000
    scenario.cluster.run(seconds=2)
    scenario.write(1)
    assert log.log_bytes <= 3_000


@pytest.mark.heavy
def test_the_leader_takes_over_when_the_follower_that_sends_a_snapshot_dies() -> None:
    scenario = Scenario(snapshot_bytes_per_second_max=5_000, snapshot_order_ms_max=1_000)
    behind, source = scenario.cluster.followers()
    scenario.fall_behind(behind)
    outbound = scenario.cluster.host(source).snapshots
    scenario.write_until(lambda: outbound.index_in_flight_to(1, behind) > 0)
    scenario.cluster.crash(source)
    scenario.cluster.run_until(lambda: scenario.snapshots_installed > 0, seconds_max=60)
    assert scenario.sent_by_followers == 0
    scenario.cluster.restart(source)
    scenario.cluster.run_until(
        lambda: scenario.has_caught_up(behind) and scenario.has_caught_up(source), seconds_max=60
    )
