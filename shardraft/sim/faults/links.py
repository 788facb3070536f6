"""Link faults other than cuts and losses: silently dropped connections, half-open links, and low bandwidth.

These faults are injected only if ``--kinds`` names them, so that they do not change the runs of other seeds.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shardraft.sim.faults.disks import Schedule
from shardraft.sim.network import Direction, LinkQuality, Node, both_ways, show_directions

HALF_OPEN: Final = "half open link"
"""The name of the fault under which ``--transactions`` also checks progress."""

_RATES: Final = (3_000, 10_000, 50_000)
"""Bytes per second. At these rates a snapshot chunk or a few batches take from 0.1 to more than 1 second."""


class LinkFaults:
    """The kinds of faults of links between hosts, learners and clients. A fault returns False if it had no effect."""

    def __init__(self, schedule: Schedule) -> None:
        self._schedule = schedule
        self._world = schedule.world
        self.kinds: tuple[Callable[[], bool | None], ...] = (
            self._forget_connections,
            self._narrow_link,
            self._half_open_link,
        )

    def _half_open_link(self) -> bool:
        """For a while, discard the frames between two hosts, one way or both ways, while the receiving ends stay open.

        The senders cannot reconnect, and the receivers see no sign of the fault except silence.
        """
        random, peers = self._schedule.random, self._world.peers
        hosts = [process.node for process in self._world.voters()]
        if len(hosts) < 2:
            return False
        one, other = random.sample(hosts, 2)
        count = random.randint(1, 2)
        directions = both_ways([one], [other])[:count]
        self._world.record(f"half open: {show_directions(directions)}")
        peers.leave_half_open(directions)
        self._schedule.later((1_000_000, 10_000_000), lambda: peers.reopen(directions))
        return True

    def _forget_connections(self) -> bool:
        """Silently discard the traffic of open connections between two random sets of nodes, as a middlebox might.

        Sends still succeed, and new connections work. Sometimes only one direction is affected. The fault never ends by
        itself, so the nodes must detect it.
        """
        random = self._schedule.random
        nodes = [*self._world.processes, *(client.node for client in self._world.clients)]
        side = [node for node in nodes if random.random() < 0.4]
        directions = both_ways(side, [node for node in nodes if node not in side])
        if random.random() < 0.3:
            directions = directions[::2]
        hit = self._world.swallow(directions)
        self._world.record(f"{hit} open connections are forgotten between {side} and the others")
        return hit > 0

    def _narrow_link(self) -> bool:
        """Limit the bandwidth between a host or learner and one or all other hosts for a while, one way or both
        ways.
        """
        random = self._schedule.random
        hosts: list[Node] = [process.node for process in self._world.voters()]
        one = random.choice(list(self._world.processes))
        others = [host for host in hosts if host != one]
        if not others:
            return False
        others = others if random.random() < 0.5 else [random.choice(others)]
        directions = both_ways([one], others)
        if random.random() < 0.5:
            first = random.randrange(2)
            directions = directions[first::2]
        quality = LinkQuality(bytes_per_second=random.choice(_RATES))
        self._world.record(f"{quality.bytes_per_second} bytes per second: {show_directions(directions)}")
        for direction in directions:
            self._world.network.special[direction] = quality
        self._schedule.later((500_000, 8_000_000), lambda: self._widen(directions, quality))
        return True

    def _widen(self, directions: list[Direction], quality: LinkQuality) -> None:
        special = self._world.network.special
        for direction in directions:
            if special.get(direction) is quality:
                del special[direction]
