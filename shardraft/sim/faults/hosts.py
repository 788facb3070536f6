"""Faults that the planner must handle: hosts join, drain, enter maintenance or are lost; replicas or domains stop."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from shardraft.placement.maps import map_to_push
from shardraft.requests.placement import HostReport, HostReportRequest, PushMapRequest
from shardraft.shards.marks import MarkKind
from shardraft.sim.faults.disks import Schedule
from shardraft.sim.faults.moves import MoveFaults
from shardraft.sim.operators.placement import SimPlacement
from shardraft.sim.process import Process
from shardraft.types import HostId


class HostFaults:
    """The kinds of faults of ``--planner``. A fault returns False if it could not be injected."""

    def __init__(self, schedule: Schedule, placement: SimPlacement, moves: MoveFaults) -> None:
        self._schedule = schedule
        self._world = schedule.world
        self._placement = placement
        self._moves = moves
        self.kinds: tuple[Callable[[], bool | None], ...] = (
            self._join_host,
            self._join_hanging_host,
            self._drain_host,
            self._drain_most_hosts,
            self._service_host,
            self._lose_host,
            self._lose_replica,
            self._stop_domain,
        )
        if self._world.options.addresses:
            self.kinds += (self._reuse_address,)

    def _present(self) -> list[Process]:
        return [process for process in self._world.voters() if process.node not in self._world.absent]

    def _join(self) -> Process | None:
        running = self._placement.running()
        return (
            self._placement.join(self._schedule.random.choice(running)) if running and self._placement.spares else None
        )

    def _join_host(self) -> bool:
        return self._join() is not None

    def _join_hanging_host(self) -> bool:
        """Add a host whose disk hangs: it replies to the placement coordinator, but cannot persist its log."""
        process = self._join()
        if process is not None:
            process.disk.hang(log=True, state=self._schedule.random.random() < 0.5)
            self._schedule.later((3_000_000, 9_000_000), process.disk.release)
        return process is not None

    def _drain_host(self) -> bool:
        """Drain a host, whether or not enough hosts remain. Half of the time, cancel the drain later."""
        host = self._schedule.random.choice(self._present()).node
        if self._schedule.random.random() < 0.5:
            self._schedule.later((100_000, 5_000_000), lambda: self._set_mark(MarkKind.DRAIN, host, 0))
        return self._set_mark(MarkKind.DRAIN, host, 1)

    def _drain_most_hosts(self) -> None:
        """Drain a majority of the hosts at once, as uncoordinated operators might, and cancel each drain later."""
        present = self._present()
        for process in self._schedule.random.sample(present, len(present) // 2 + 1):
            self._set_mark(MarkKind.DRAIN, process.node, 1)
            self._schedule.later((500_000, 5_000_000), partial(self._set_mark, MarkKind.DRAIN, process.node, 0))

    def _service_host(self) -> bool:
        process = self._schedule.random.choice(self._present())
        self._schedule.later((100_000, 500_000), lambda: self._schedule.crash(process, (1_000_000, 6_000_000)))
        return self._set_mark(MarkKind.AWAY, process.node, 4_500)

    def _stop_domain(self) -> None:
        """Crash all hosts of a failure domain, or of a machine in a zone, mostly for longer than ``dead_after_ms``."""
        domains, present = self._placement.domains, self._present()
        if self._world.zones.domains:
            domains = {process.node: process.endpoint.rpartition(":")[0] for process in present}
        domain = domains[self._schedule.random.choice(present).node]
        self._world.record(f"{domain} stops")
        for process in present:
            if domains[process.node] == domain:
                self._schedule.crash(process, (2_500_000, 7_000_000))

    def _set_mark(self, kind: MarkKind, host: HostId, value: int) -> bool:
        """Change an operator's setting for ``host``, such as a drain or maintenance. Returns False if no host is
        running.

        The operator acts from a random running host: it requests host reports, and sends the setting to the hosts that
        reply.
        """
        running = self._placement.running()
        if running:
            beside = self._schedule.random.choice(running)
            self._world.record(f"an operator at {beside.node} says {kind.name.lower()} {value} of host {host}")
            self._placement.collect_reports(
                beside, HostReportRequest(0), partial(self._push_mark, beside.node, (kind, host, value))
            )
        return bool(running)

    def _push_mark(self, source: HostId, mark: tuple[MarkKind, HostId, int], replies: list[HostReport]) -> None:
        request = PushMapRequest(0, map_to_push(replies, mark))
        for reply in replies:
            self._placement.push_map(source, reply.host, request)

    def _is_healthy(self) -> bool:
        """Returns whether every shard would survive another loss, because the planner has repaired all earlier ones."""
        world = self._world
        for shard in world.shard_map.shards:
            membership = world.invariants.members.committed(shard.shard)
            if len(membership.voters) < 3 or 0 < len(membership.voters_outgoing) < 3:
                return False
            for member in membership.members:
                if member.host in world.absent or shard.shard in world.processes[member.host].stopped:
                    return False
        return True

    def _lose_host(self) -> bool:
        return self._lose(self._schedule.random.choice(self._present()))

    def _reuse_address(self) -> bool:
        """Lose a host permanently, and let a spare with a new id join at the same address."""
        old = self._schedule.random.choice(self._present())
        if not self._placement.spares or not self._lose(old):
            return False
        new = self._world.reassigned[old.endpoint] = self._world.processes[self._placement.spares[0]]
        new.endpoint = old.endpoint
        return self._join_host()

    def _lose(self, process: Process) -> bool:
        if not self._is_healthy():
            return False
        self._world.record(f"host {process.node} is lost for good")
        self._world.absent.add(process.node)
        if process.is_up:
            self._world.crash(process.node)
        return True

    def _lose_replica(self) -> bool:
        choice = self._schedule.random.choice
        shard, process = choice(self._world.shard_map.shards).shard, choice(self._present())
        leader = self._world.leader_of(shard)
        if leader is None or leader is process or not self._is_healthy():
            return False
        return self._moves.stop(shard, leader, process)
