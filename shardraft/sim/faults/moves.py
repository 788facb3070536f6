"""Faults that replace voters while a replica misses the change: a leader or follower is cut off, stopped or down.

Each kind is a scenario of several steps, which many other faults would interrupt. So these faults are injected only if
``--kinds`` names them, and a shard runs only one scenario at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from shardraft.host.events import PeerFrameReceived
from shardraft.host.messages import HashCheck
from shardraft.sim.checks.invariants import is_settled
from shardraft.sim.faults.disks import Schedule
from shardraft.sim.network import Node, both_ways
from shardraft.sim.process import Process
from shardraft.types import HostId, Membership, ShardId

Scenario = Iterator[int]
"""A generator that yields the number of microseconds to wait before its next step."""

_STEP_US: Final = 100_000
_WAIT_STEPS_MAX: Final = 30
"""The maximum number of steps that a scenario waits for a condition."""
_SILENT_US: Final = 2_000_000
"""A peer that has sent nothing for this long is considered silent, even on the slowest clock."""


class MoveFaults:
    """The kinds of faults that replace voters in several steps. A fault returns False if it cannot start."""

    def __init__(self, schedule: Schedule) -> None:
        self.leaves_silence = False
        """Whether a fault has isolated a host that must catch up after healing while its groups are quiescent.

        If so, the run requires the host to catch up before it sends any write, which would wake the groups.
        """
        self._schedule = schedule
        self._world = schedule.world
        self._in_flight: set[ShardId] = set()
        self.kinds: tuple[Callable[[], bool | None], ...] = (
            self._give_number_twice,
            self._remove_beside_stopped,
            self._replace_all_others,
            self._return_unheard,
        )

    def _give_number_twice(self) -> bool:
        return self._begin(self._two_leaders)

    def _remove_beside_stopped(self) -> bool:
        return self._begin(self._stopped_follower)

    def _replace_all_others(self) -> bool:
        return self._begin(self._long_absence)

    def _return_unheard(self) -> bool:
        return self._begin(self._unknown_leader)

    # Running scenarios.

    def _begin(self, scenario_of: Callable[[ShardId, Process], Scenario]) -> bool:
        """Start a scenario on a random shard. Returns False if it cannot start.

        The shard must have a leader and at least three voters, and must not be in another scenario.
        """
        shard = self._schedule.random.choice(self._world.shard_map.shards).shard
        leader = self._world.leader_of(shard)
        if leader is None or shard in self._in_flight or len(self._members(shard).voters) < 3:
            return False
        self._in_flight.add(shard)
        return self._run_step(shard, scenario_of(shard, leader))

    def _run_step(self, shard: ShardId, scenario: Scenario) -> bool:
        """Run the next step of a scenario, and schedule the one after it. Returns False if the scenario has ended."""
        wait_us = next(scenario, None)
        if wait_us is None:
            self._in_flight.discard(shard)
            return False
        self._schedule.later((wait_us, wait_us + _STEP_US), lambda: self._run_step(shard, scenario))
        return True

    def _until(self, condition: Callable[[], bool]) -> Scenario:
        """Wait until ``condition`` holds, for at most ``_WAIT_STEPS_MAX`` steps."""
        for _ in range(_WAIT_STEPS_MAX):
            if condition():
                return
            yield _STEP_US

    def _replace(self, shard: ShardId, joining: list[HostId], leaving: list[HostId]) -> Scenario:
        """Replace host ``leaving[0]`` with ``joining[0]``. Retries at the current leader until it succeeds or times
        out.
        """
        if not joining or not leaving:
            return
        joins, leaves = joining[0], leaving[0]
        self._world.record(f"shard {shard}: host {joins} is to replace host {leaves}")
        for _ in range(_WAIT_STEPS_MAX):
            membership = self._members(shard)
            if membership.replica_on(joins) in membership.voters and not membership.replica_on(leaves):
                return
            if is_settled(self._world.leader_of(shard), shard):
                self._world.operator.change_members(shard, add=joins, remove=leaves)
            yield _STEP_US

    def _let_lead(self, shard: ShardId, host: HostId) -> Scenario:
        self._world.record(f"shard {shard}: host {host} is to lead")
        self._world.operator.transfer(shard, host)
        yield from self._until(lambda: self._leads(shard, host))

    # Choosing hosts.

    def _members(self, shard: ShardId) -> Membership:
        return self._world.invariants.members.committed(shard)

    def _voters_besides(self, shard: ShardId, *hosts: HostId) -> list[HostId]:
        """Return the hosts of the shard's voters except ``hosts``, in random order."""
        membership = self._members(shard)
        voters = [membership.host_of(replica) for replica in membership.voters]
        return self._mixed([host for host in voters if host not in hosts])

    def _outsiders(self, shard: ShardId, *but: HostId) -> list[HostId]:
        members = self._members(shard)
        nodes = [process.node for process in self._world.voters()]
        return self._mixed([node for node in nodes if node not in but and not members.replica_on(node)])

    def _mixed(self, hosts: list[HostId]) -> list[HostId]:
        return self._schedule.random.sample(hosts, len(hosts))

    def _others(self, host: Node) -> list[Node]:
        return [process.node for process in self._world.voters() if process.node != host]

    def _leads(self, shard: ShardId, host: HostId) -> bool:
        leader = self._world.leader_of(shard)
        return leader is not None and leader.node == host

    # The scenarios.

    def _two_leaders(self, shard: ShardId, leader: Process) -> Scenario:
        """Cut a leader off just as it adds a host. Its successor adds another host, which then becomes the leader."""
        outsiders, old = self._outsiders(shard), leader.node
        if len(outsiders) < 2:
            return
        lost, joins = outsiders[:2]
        self._world.record(f"shard {shard}: host {lost} is to join, and {old} is cut off")
        self._world.operator.change_members(shard, add=lost)
        directions = both_ways([old], self._others(old))
        self._world.cut(directions)
        yield from self._until(lambda: not self._leads(shard, old))
        successor = self._world.leader_of(shard)
        if successor is not None and successor is not leader:
            yield from self._replace(shard, [joins], self._voters_besides(shard, old, successor.node))
            yield from self._let_lead(shard, joins)
        self._schedule.uncut(directions)

    def _stopped_follower(self, shard: ShardId, leader: Process) -> Scenario:
        """Stop a follower's replica but not its host, and remove another voter once the group is idle.

        Then replace the stopped replica with one on a spare host, and move that replica back to the original host.
        """
        if any(shard in process.stopped for process in self._world.processes.values()):
            return
        stopped, leaves = self._voters_besides(shard, leader.node)[:2]
        if self._world.processes[stopped].is_paused:
            return  # It would answer its backlog before it stops, so the leader could rightly count it as live.
        if not self.stop(shard, leader, self._world.processes[stopped]):
            return
        # The replica still acknowledges the entries that its disk is writing, and so counts as live until then.
        yield from self._until(lambda: not self._is_writing(shard, stopped))
        if self._is_writing(shard, stopped):
            return
        clients = [client.node for client in self._world.clients]
        nodes = [process.node for process in self._world.voters()]
        self._schedule.cut("silence clients", both_ways(clients, nodes), (2 * _SILENT_US, 3 * _SILENT_US))
        yield _SILENT_US
        if self._leads(shard, leader.node) and shard in self._world.processes[stopped].stopped:
            self._world.record(f"shard {shard}: host {leaves} is to leave, and the replica on {stopped} has stopped")
            self._world.operator.change_members(shard, remove=leaves)
            yield _SILENT_US
            outsiders = self._outsiders(shard)
            yield from self._replace(shard, outsiders, [stopped])
            yield from self._replace(shard, [stopped], outsiders)

    def _is_writing(self, shard: ShardId, node: HostId) -> bool:
        host = self._world.processes[node].host
        voter = None if host is None else host.voters.get(shard)
        return voter is not None and voter.raft.log.persisted_index < voter.raft.log.last_index

    def stop(self, shard: ShardId, leader: Process, process: Process) -> bool:
        """Stop the replica on ``process`` by sending it a wrong applied hash in the leader's name.

        Returns False if the leader is down, or the follower has no hash to compare.
        """
        follower = None if process.host is None else process.host.voters.get(shard)
        if leader.host is None or follower is None or not follower.machine.hash_checks:
            return False
        raft = leader.host.voters[shard].raft
        index, applied_hash = max(follower.machine.hash_checks.items())
        self._world.record(f"shard {shard}: the replica on {process.node} is to stop")
        process.stopped.add(shard)
        check = HashCheck(shard, raft.term, raft.replica, follower.raft.replica, index, applied_hash ^ 1)
        process.take(PeerFrameReceived, leader.node, (check,))
        return True

    def _long_absence(self, shard: ShardId, leader: Process) -> Scenario:
        """Keep a host down while all voters that it knows are replaced, some by new replicas on the same hosts."""
        absent, *others = self._voters_besides(shard, leader.node)
        process = self._world.processes[absent]
        if not process.is_up or not self._outsiders(shard):
            return
        self._world.crash(absent)
        for leaves in (absent, *others, leader.node):
            yield from self._replace(shard, self._outsiders(shard, absent), [leaves])
        self._schedule.start_again(process)

    def _unknown_leader(self, shard: ShardId, leader: Process) -> Scenario:
        """Cut a follower off, often silently, until its group is led by a new member that it does not know."""
        absent, leaves = self._voters_besides(shard, leader.node)[:2]
        outsiders = self._outsiders(shard)
        if not outsiders:
            return
        self.leaves_silence = True
        directions = both_ways([absent], self._others(absent))
        self._schedule.cut(f"cut {absent} off", directions, (8 * _SILENT_US, 9 * _SILENT_US))
        yield from self._replace(shard, outsiders, [leaves])
        yield from self._let_lead(shard, outsiders[0])
        yield 8 * _SILENT_US
