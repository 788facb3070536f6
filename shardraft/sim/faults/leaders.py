"""Faults that target leaders and their successors, to produce the situations that Raft's safety rules exist for."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shardraft.host.events import StopRequested
from shardraft.sim.disk import SimDisk
from shardraft.sim.faults.disks import Schedule
from shardraft.sim.network import LinkQuality, Node, both_ways
from shardraft.sim.process import Process
from shardraft.types import ShardId

_ISOLATE_AFTER_US_MAX: Final = (300, 2_500)
"""Two alternative limits on the delay between a leader's election and its isolation.

Within the shorter limit, the leader's messages have reached no follower. Within the longer limit, they may have reached
some followers, or the leader may have committed the first entry of its term.
"""


class LeaderFaults:
    """The kinds of faults that target a current or future leader. A fault returns False if it finds no leader.

    Other families of faults use ``await_leader`` to be notified of new leaders.
    """

    def __init__(self, schedule: Schedule) -> None:
        self._schedule = schedule
        self._world = schedule.world
        self._crashes_new_leaders = self._isolates_new_leaders = False
        self._isolated: list[Node] = []
        self._awaiting: list[Callable[[Process], bool]] = []
        self._world.on_elected = self._elected
        self.kinds: tuple[Callable[[], bool | None], ...] = (
            self._crash_leader,
            self._depose_leader,
            self._silence_leader,
            self._shorten_reigns,
            self._cut_new_leaders,
            self._stop_leader,
            self._restart_followers,
            self._keep_one_follower,
            self._bring_back_leader,
        )

    def _hosts(self) -> list[Node]:
        return [process.node for process in self._world.voters()]

    def _others(self, host: Node) -> list[Node]:
        return [other for other in self._hosts() if other != host]

    def _leader(self) -> Process | None:
        leaders = [leader for shard in self._world.shard_map.shards if (leader := self._world.leader_of(shard.shard))]
        return self._schedule.random.choice(leaders) if leaders else None

    def await_leader(self, on_leader: Callable[[Process], bool], us_max: int) -> None:
        """Call ``on_leader`` with each process that wins any election, until it returns True or ``us_max`` has
        passed.
        """
        self._awaiting.append(on_leader)
        self._schedule.later((us_max, us_max + 1), lambda: self._await_no_more(on_leader))

    def _await_no_more(self, on_leader: Callable[[Process], bool]) -> None:
        self._awaiting = [other for other in self._awaiting if other is not on_leader]

    def _elected(self, process: Process) -> None:
        """Inject the faults that were waiting for a new leader. Called when ``process`` wins an election."""
        schedule = self._schedule
        if not schedule.is_running:
            return
        if self._crashes_new_leaders and schedule.random.random() < 0.7:
            schedule.later((50, 20_000), lambda: schedule.crash(process))
        if self._isolates_new_leaders:
            schedule.later((1, schedule.random.choice(_ISOLATE_AFTER_US_MAX)), lambda: self.isolate(process))
        self._awaiting = [on_leader for on_leader in self._awaiting if not on_leader(process)]

    # Leaders that crash or stop.

    def _crash_leader(self) -> bool:
        leader = self._leader()
        if leader is not None:
            self._schedule.crash(leader)
        return leader is not None

    def _shorten_reigns(self) -> None:
        """For a while, crash most new leaders soon after their election (Figure 8 of the Raft paper)."""
        self._world.record("short reigns")
        self._crashes_new_leaders = True
        self._schedule.later((500_000, 3_000_000), self._stop_crashing_leaders)

    def _stop_crashing_leaders(self) -> None:
        self._crashes_new_leaders = False

    def _stop_leader(self) -> bool:
        """Request a graceful stop of a leader's host, and crash it soon after, often during its leadership transfers.

        The host may also be isolated before it learns who the new leaders are.
        """
        schedule, leader = self._schedule, self._leader()
        if leader is not None:
            self._world.record(f"{leader.node} is asked to stop")
            leader.take(StopRequested)
            if schedule.random.random() < 0.5:
                schedule.later((200, 3_000), lambda: self.isolate(leader))
            schedule.later((100, 1_500_000), lambda: schedule.crash(leader))
        return leader is not None

    # Leaders that do not know that they are deposed.

    def _depose_leader(self) -> bool:
        """Cut a leader off from its peers but not from clients. The peers see their connections close at once.

        The peers elect a new leader while the old one still acts as leader, and clients can reach both. Half of the
        time only the old leader's outgoing messages are cut, so it still receives delayed messages from its peers.

        Among five or more hosts, one peer may stay on the old leader's side, and keep following it.
        """
        schedule, leader = self._schedule, self._leader()
        if leader is None:
            return False
        host, others = leader.node, self._others(leader.node)
        if len(others) >= 4 and schedule.random.random() < 0.3:
            kept = others.pop(schedule.random.randrange(len(others)))
            self._depose(host, others, both_ways([host, kept], others))
            return True
        outward, inward = [(host, other) for other in others], [(other, host) for other in others]
        if schedule.random.random() < 0.5:
            self._depose(host, others, outward + inward)
            return True
        for direction in inward:
            quality = LinkQuality(delay_us=schedule.random.randrange(50_000, 500_000), jitter_us=1_000)
            self._world.network.special[direction] = quality
        schedule.later((100_000, 700_000), lambda: self._depose(host, others, outward))
        return True

    def _depose(self, host: Node, others: list[Node], directions: list[tuple[Node, Node]]) -> None:
        self._reset(host, others)
        self._schedule.cut(f"depose {host}", directions, (100_000, 2_500_000))
        self._schedule.later((500_000, 2_500_000), lambda: self._good_links(host))

    def _reset(self, host: Node, others: list[Node]) -> None:
        """Reset the connections between ``host`` and ``others``, which notice at once. ``host`` notices later."""
        for other in others:
            self._world.peers.reset(other, host)

    def _good_links(self, host: Node) -> None:
        for other in self._hosts():
            self._world.network.special.pop((other, host), None)

    def _silence_leader(self) -> bool:
        """Silently cut a leader off. Its peers detect the dead connections only after they have elected a new leader.

        The new leader has had no reply from the old leader in the new term, so it replicates to the old leader from the
        start of the log. Meanwhile the old leader has appended more writes from clients.
        """
        leader = self._leader()
        if leader is None or not self._others(leader.node):
            return False
        host, others = leader.node, self._others(leader.node)
        self._schedule.cut(f"silence {host}", both_ways([host], others), (1_100_000, 2_500_000))
        self._schedule.later((900_000, 1_100_000), lambda: self._reset(host, others))
        return True

    def _restart_followers(self) -> bool:
        """Briefly crash all hosts except a shard's leader, and cut that leader off while they restart.

        The leader's lease depends on the followers' earlier acknowledgements, so they must honor it after the restart.
        The preferred leader campaigns first after a restart, so it must be among the followers; if it leads, its
        leadership is transferred first.
        """
        shard = self._schedule.random.choice(self._world.shard_map.shards).shard
        leader = self._world.leader_of(shard)
        if leader is None or leader.host is None or not self._others(leader.node):
            return False
        raft = leader.host.voters[shard].raft
        if raft.preferred != raft.replica:
            self._restart(shard)
            return True
        successor = self._schedule.random.choice(self._others(leader.node))
        self._world.record(f"shard {shard}: host {successor} is to lead, and the others are to start over")
        self._world.operator.transfer(shard, successor)
        self._schedule.later((50_000, 300_000), lambda: self._restart(shard))
        return True

    def _restart(self, shard: ShardId) -> None:
        leader = self._world.leader_of(shard)
        if leader is None:
            return
        others = [process for process in self._world.voters() if process is not leader]
        for process in others:
            self._schedule.crash(process, down_us=(500, 30_000))
        directions = both_ways([leader.node], [process.node for process in others])
        self._schedule.cut(f"cut {leader.node} off while its followers restart", directions, (400_000, 2_000_000))

    # Leaders that reach few followers.

    def _bring_back_leader(self) -> bool:
        """Isolate a leader, then isolate its successor as soon as it is elected, so that the old leader may be elected
        again (Figure 8 of the Raft paper).

        By then the old leader has entries of its own, and the successor has the first entry of its term. No other
        replica has any of these entries.
        """
        leader = self._leader()
        if leader is None or not self._others(leader.node):
            return False
        host, others = leader.node, self._others(leader.node)
        if self._schedule.random.random() < 0.5:
            self._reset(host, others)
        directions = both_ways([host], others)
        self._schedule.cut(f"cut {host} off, until another leads", directions, (1_500_000, 3_000_000))
        self.await_leader(lambda successor: self._swap(host, successor), 1_500_000)
        return True

    def _swap(self, host: Node, successor: Process) -> bool:
        if successor.node == host:
            return False
        others = self._others(successor.node)
        self._reset(successor.node, others)
        self._schedule.cut(f"cut {successor.node} off", both_ways([successor.node], others), (1_500_000, 2_500_000))
        self._schedule.uncut(both_ways([host], [other for other in others if other != host]))
        return True

    def _keep_one_follower(self) -> bool:
        """Cut a leader off from all followers except one, whose log is slow.

        If the other hosts can elect a new leader without that follower, the follower must overwrite entries that it has
        not persisted yet. It cannot acknowledge the new entries until they are persisted, so after a brief
        disconnection the new leader sends them again.
        """
        schedule, leader = self._schedule, self._leader()
        if leader is None or not self._others(leader.node):
            return False
        others = self._others(leader.node)
        kept = schedule.random.choice(others)
        others.remove(kept)
        disk = self._world.processes[kept].disk
        disk.log_slowness = schedule.random.choice((200, 400, 1_000))
        schedule.cut(f"{leader.node} keeps {kept}", both_ways([leader.node], others), (800_000, 2_000_000))
        schedule.later((1_200_000, 2_500_000), lambda: self._restore_log_speed(disk))
        self.await_leader(lambda successor: self._interrupt(successor.node, kept), 1_500_000)
        return True

    def _interrupt(self, host: Node, other: Node) -> bool:
        for after_us in (50_000, 200_000) if host != other else ():
            self._schedule.later((after_us, 2 * after_us), lambda: self._interrupt_once(host, other))
        return host != other

    def _interrupt_once(self, host: Node, other: Node) -> None:
        self._reset(host, [other])
        self._schedule.cut(f"interrupt {host} and {other}", both_ways([host], [other]), (1_000, 10_000))

    def _restore_log_speed(self, disk: SimDisk) -> None:
        disk.log_slowness = 1

    def _cut_new_leaders(self) -> None:
        """For a while, isolate each leader soon after its election, so that logs end in different terms (Figure 8)."""
        self._world.record("lonely reigns")
        self._isolates_new_leaders = True
        leader = self._leader()
        if leader is not None:
            self.isolate(leader)
        self._schedule.later((1_000_000, 5_000_000), self._stop_isolating_leaders)

    def _stop_isolating_leaders(self) -> None:
        self._isolates_new_leaders = False

    def isolate(self, process: Process) -> None:
        """Cut a host off from most other hosts for a while.

        Half of the time, they see their connections close at once.
        """
        schedule, host = self._schedule, process.node
        others = [other for other in self._hosts() if other != host and schedule.random.random() < 0.8]
        if schedule.random.random() < 0.5:
            self._reset(host, others)
        self._world.record(f"leave {host} alone")
        self._world.cut(both_ways([host], others))
        self._isolated.append(host)
        schedule.later((50_000, 1_500_000), lambda: self._end_isolation(host))

    def _end_isolation(self, host: Node) -> None:
        """Reconnect ``host`` to all hosts that are not isolated themselves."""
        self._isolated.remove(host)
        reached = [other for other in self._hosts() if other != host and other not in self._isolated]
        self._schedule.uncut(both_ways([host], reached))
