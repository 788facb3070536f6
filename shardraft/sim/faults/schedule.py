"""The fault schedule: draws from the seed which faults are injected, and when.

Unless its options name the kinds of faults, each world chooses a random subset of them. So some worlds get many faults
of one kind, and others a few of each. Faults end by themselves after a while. Any number of hosts may be down at once:
their disks survive, so the cluster can always recover after healing.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Final, TypeAlias

from shardraft.errors import InvalidArgument
from shardraft.sim.faults.copied_routers import CopiedRouter
from shardraft.sim.faults.crash_points import SNAPSHOT_POINTS, CrashPoint, Point
from shardraft.sim.faults.disks import DOWN_US, DiskFaults
from shardraft.sim.faults.hosts import HostFaults
from shardraft.sim.faults.leaders import LeaderFaults
from shardraft.sim.faults.links import LinkFaults
from shardraft.sim.faults.members import MemberFaults
from shardraft.sim.faults.modes import RareModes
from shardraft.sim.faults.moves import MoveFaults
from shardraft.sim.faults.overload import OverloadFaults
from shardraft.sim.faults.parents import ParentFaults
from shardraft.sim.faults.splits import SplitFaults
from shardraft.sim.faults.throttling import ThrottlingFaults
from shardraft.sim.faults.transactions import TransactionFaults
from shardraft.sim.network import LinkQuality, Node, bad_quality, both_ways, show_directions
from shardraft.sim.process import Process
from shardraft.sim.world import World

_BETWEEN_US: Final = (50_000, 2_500_000)
"""The range of the delay between two faults. Several faults may be active at once."""
_KINDS_MIN: Final = 3

Fault: TypeAlias = Callable[[], bool | None]
"""Injects one fault. Returns False if the fault could not be injected."""


def name_of(fault: Fault) -> str:
    """Return the name of a kind of fault, as the trace, the report and ``--kinds`` use it."""
    return fault.__name__.strip("_").replace("_", " ")


def named(kinds: Sequence[Fault], names: Sequence[str]) -> list[Fault]:
    """Return the faults of ``kinds`` whose names are in ``names``, in the order of ``kinds``.

    Raises ``InvalidArgument`` for an unknown name.
    """
    by_name = {name_of(kind): kind for kind in kinds}
    for name in names:
        if name not in by_name:
            raise InvalidArgument(
                f'this world has no faults of the kind "{name}"; its kinds are {", ".join(sorted(by_name))}'
            )
    return [kind for name, kind in by_name.items() if name in names]


class Faults:
    """Injects faults into a world, from ``start`` until ``stop``.

    Faults are numbered from 1, including those that ``only_faults`` omits. Each has its own random generator, so
    omitting a fault does not change the random choices of the others.
    """

    def __init__(self, world: World) -> None:
        self.count = 0
        """The number of faults attempted so far, without those that ``only_faults`` omits."""
        self.faults_drawn = 0
        """The highest fault number so far, including omitted faults."""
        self.by_kind: dict[str, int] = {}
        """The number of faults of each kind that took effect."""
        self.world = self._world = world
        self._only = world.options.only_faults
        self._when = Random(world.random.getrandbits(64))
        self._seed = world.random.getrandbits(64)
        self.random = world.random
        """The random generator of the most recent fault."""
        self.is_running = False
        self.leaders = LeaderFaults(self)
        self.moves = MoveFaults(self)
        self._overload = OverloadFaults(self)
        self.throttling = ThrottlingFaults(self)
        self._modes = RareModes(world)
        self._kinds = self._choose_kinds()

    def _choose_kinds(self) -> list[Fault]:
        kinds, names = self.kinds(), self._world.options.kinds
        if names is not None:
            return named(self.available(), names)
        chosen = self.random.sample(kinds, self.random.randint(_KINDS_MIN, len(kinds)))
        chosen += self._of_transactions() * (len(chosen) // 5)
        if self._world.options.slowness:
            chosen += self._of_slowness() * (1 + len(chosen) // 8)
        chosen += self._of_splits() * (1 + len(chosen) // 12)
        # Repeat the host faults in the list, so that nearly half of all faults make the planner act.
        return chosen + self._of_hosts() * (1 + len(chosen) // 8)

    def _of_transactions(self) -> list[Fault]:
        return list(TransactionFaults(self).kinds) if self._world.options.transactions else []

    def _of_slowness(self) -> list[Fault]:
        return [*DiskFaults(self).of_slowness, *self.throttling.kinds, *self._overload.kinds]

    def _of_splits(self) -> list[Fault]:
        splitter = self._world.splitter
        return [] if splitter is None else list(SplitFaults(self, splitter).kinds)

    def _of_hosts(self) -> list[Fault]:
        placement = self._world.placement
        return [] if placement is None else list(HostFaults(self, placement, self.moves).kinds)

    def available(self) -> list[Fault]:
        """The kinds that ``--kinds`` may name in this world."""
        return [*self.kinds(), *self._of_hosts(), *self._of_splits(), *self.named_only()]

    def kinds(self) -> list[Fault]:
        """The kinds of faults from which the seed chooses a subset for this world."""
        kinds: list[Fault] = [
            *self.leaders.kinds,
            self._crash_any,
            self._crash_at_point,
            self._crash_in_copy,
            self._crash_all,
            self._isolate,
            self._split,
            self._cut_one_way,
            self._cut_between_two,
            self._flap,
            self._worsen_network,
            self._slow_link,
            self._pause,
            self._cut_client,
            *DiskFaults(self).kinds,
        ]
        if self._world.options.spares:
            kinds += MemberFaults(self, self.leaders).kinds
        if self._world.locks is not None:
            kinds += self._world.locks.fault_kinds
        kinds += self._of_transactions()
        if self._world.learners():
            kinds += [self._crash_learner, self._cut_learner]
        return kinds

    def named_only(self) -> list[Fault]:
        """The kinds that are injected only if ``--kinds`` names them.

        Adding a kind to those that the seed chooses from would change the run of every seed.
        """
        everywhere = [
            *DiskFaults(self).named_only,
            *self._of_slowness(),
            *LinkFaults(self).kinds,
            *ParentFaults(self).kinds,
            self._copy_router,
        ]
        if not self._world.options.spares:
            return everywhere
        return [*everywhere, *MemberFaults(self, self.leaders).named_only, *self.moves.kinds]

    def start(self) -> None:
        """Start injecting faults at random intervals."""
        self.is_running = True
        self._modes.start()
        self._schedule()

    def stop(self) -> None:
        """Stop injecting faults, and cancel the actions scheduled with ``later``. Active faults last until healing."""
        self.is_running = False
        self._modes.stop()
        self.throttling.stop()

    def _schedule(self) -> None:
        self._world.agenda.after(self._when.randrange(*_BETWEEN_US), self._inject)

    def _inject(self) -> None:
        if not self.is_running:
            return
        self.faults_drawn += 1
        if self._only is None or self.faults_drawn in self._only:
            self.count += 1
            self.random = Random(self._seed + self.faults_drawn)
            fault = self.random.choice(self._kinds)
            name = name_of(fault)
            self._world.record(f"fault {self.faults_drawn}: {name}")
            if fault() is not False:
                self.by_kind[name] = self.by_kind.get(name, 0) + 1
        self._schedule()

    def later(self, between_us: tuple[int, int], action: Callable[[], object]) -> None:
        """Run ``action`` after a random delay in the range ``between_us``, unless the schedule has stopped by then."""
        self._world.agenda.after(self.random.randrange(*between_us), self._end, action)

    def _end(self, action: Callable[[], object]) -> None:
        if self.is_running:
            action()

    # Crashes.

    def crash(self, process: Process, down_us: tuple[int, int] = DOWN_US) -> None:
        """Kill a process, and restart it after a random delay in the range ``down_us``."""
        if process.is_up:
            self._world.crash(process.node)
        self.later(down_us, lambda: self.start_again(process))

    def start_again(self, process: Process) -> None:
        """Start ``process`` if it is down."""
        if not process.is_up:
            self._world.start_process(process.node)

    def _crash_any(self) -> None:
        self.crash(self.random.choice(self._world.voters()))

    def _crash_learner(self) -> None:
        self.crash(self.random.choice(self._world.learners()))

    def _crash_all(self) -> None:
        for process in self._world.voters():
            self.crash(process)

    def _crash_at_point(self) -> None:
        """Make a process crash at a random crash point, on one of the next four times that it reaches the point."""
        process = self.random.choice(list(self._world.processes.values()))
        points = [point for point in Point if point not in SNAPSHOT_POINTS]
        crash = CrashPoint(self.random.choice(points), self.random.randint(1, 4), self.random.randrange(4_000_000))
        self._world.record(f"{process.node} will crash when {crash.point.value}, {crash.times} times from now")
        process.crash_point = crash

    def _crash_in_copy(self) -> None:
        """For a while, make every process crash when it reaches one random point of a snapshot transfer."""
        point, down_us = self.random.choice(SNAPSHOT_POINTS), self.random.randrange(4_000_000)
        self._world.record(f"processes will crash when {point.value}")
        armed = [(process, CrashPoint(point, 1, down_us)) for process in self._world.processes.values()]
        for process, crash in armed:
            process.crash_point = crash
        self.later((1_000_000, 6_000_000), lambda: self._disarm(armed))

    def _disarm(self, armed: list[tuple[Process, CrashPoint]]) -> None:
        for process, crash in armed:
            if process.crash_point is crash:
                process.crash_point = None

    def _pause(self) -> None:
        process = self.random.choice(list(self._world.processes.values()))
        pause_us = self.random.randrange(5_000, 2_000_000)
        self._world.record(f"pause {process.node} for {pause_us // 1000} ms")
        process.pause(pause_us)

    def _copy_router(self) -> None:
        CopiedRouter(self._world, Random(self.random.getrandbits(64))).start()

    # The network.

    def cut(self, what: str, directions: list[tuple[Node, Node]], between_us: tuple[int, int]) -> None:
        """Cut the network in ``directions`` for a random time in ``between_us``, and record ``what`` in the trace."""
        self._world.record(what)
        self._world.cut(directions)
        self.later(between_us, lambda: self.uncut(directions))

    def uncut(self, directions: list[tuple[Node, Node]]) -> None:
        """Restore the network in ``directions``."""
        self._world.record(f"uncut {show_directions(directions)}")
        self._world.uncut(directions)

    def _hosts(self) -> list[Node]:
        return [process.node for process in self._world.voters()]

    def _others(self) -> list[Node]:
        """The nodes of all learners and clients."""
        learners = [process.node for process in self._world.learners()]
        return learners + [client.node for client in self._world.clients]

    def _isolate(self) -> None:
        host = self.random.choice(self._hosts())
        others = [other for other in self._hosts() if other != host]
        if self.random.random() < 0.5:
            others += self._others()
        self.cut(f"isolate {host}", both_ways([host], others), (100_000, 4_000_000))

    def _split(self) -> None:
        nodes = self._hosts() + self._others()
        side = [node for node in nodes if self.random.random() < 0.5]
        rest = [node for node in nodes if node not in side]
        self.cut(f"split {side} from {rest}", both_ways(side, rest), (100_000, 4_000_000))

    def _cut_one_way(self) -> None:
        """Cut either all outgoing or all incoming messages between one host and the other hosts."""
        host = self.random.choice(self._hosts())
        others = [other for other in self._hosts() if other != host]
        if self.random.random() < 0.5:
            directions = [(host, other) for other in others]
        else:
            directions = [(other, host) for other in others]
        self.cut(f"cut one way {show_directions(directions)}", directions, (100_000, 4_000_000))

    def _cut_between_two(self) -> bool:
        """Cut the link between two hosts, which both still reach all other hosts (partial connectivity)."""
        if len(self._hosts()) > 1:
            one, other = self.random.sample(self._hosts(), 2)
            self.cut(f"cut between {one} and {other}", both_ways([one], [other]), (100_000, 5_000_000))
        return len(self._hosts()) > 1

    def _cut_client(self) -> None:
        if self._world.clients:
            client = self.random.choice(self._world.clients).node
            self.cut(f"cut client {client}", both_ways([client], self._hosts()), (50_000, 3_000_000))

    def _cut_learner(self) -> None:
        learner = self.random.choice(self._world.learners()).node
        nodes = [node for node in self._world.processes if node != learner]
        self.cut(f"cut learner {learner}", both_ways([learner], nodes), (50_000, 3_000_000))

    def _flap(self) -> bool:
        """Cut and restore the link between two hosts several times."""
        if len(self._hosts()) > 1:
            one, other = self.random.sample(self._hosts(), 2)
            for _ in range(self.random.randint(2, 6)):
                self.later((0, 1_500_000), lambda: self._flap_once(one, other))
        return len(self._hosts()) > 1

    def _flap_once(self, one: Node, other: Node) -> None:
        self.cut(f"flap between {one} and {other}", both_ways([one], [other]), (10_000, 200_000))

    def _worsen_network(self) -> None:
        quality = bad_quality(self.random)
        self._world.record(f"the network: {quality}")
        self._world.network.quality = quality
        self.later((200_000, 4_000_000), self._better_network)

    def _better_network(self) -> None:
        self._world.record("the network is good")
        self._world.network.quality = LinkQuality()

    def _slow_link(self) -> bool:
        if len(self._hosts()) > 1:
            one, other = self.random.sample(self._hosts(), 2)
            quality = LinkQuality(delay_us=self.random.randrange(5_000, 300_000), jitter_us=50_000)
            self._world.record(f"slow link from {one} to {other}: {quality.delay_us} us")
            self._world.network.special[one, other] = quality
            self.later((200_000, 4_000_000), lambda: self._good_link(one, other))
        return len(self._hosts()) > 1

    def _good_link(self, one: Node, other: Node) -> None:
        self._world.network.special.pop((one, other), None)
