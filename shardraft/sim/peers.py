"""Who is connected to whom: the links between voter hosts, and each learner's links to its parents.

What a server's transport does in the background: it notices that a connection closed, tries again
after a while, and says so to the host.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Final

import attrs

from shardraft.errors import ProtocolError
from shardraft.host.events import ParentConnected, ParentUnreachable, PeerConnected, PeerDisconnected
from shardraft.host.silence import POLL_US, Silence
from shardraft.sim.clock import Agenda
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.network import Direction, Network
from shardraft.sim.process import Process
from shardraft.types import HostId

_CONNECT_US: Final = (1_000, 40_000)
_RESET_US: Final = (100, 3_000)
"""A dying process closes its sockets; its peers hear of it after this."""


@attrs.define(slots=True, eq=False)
class _Swallowed:
    """What a host says on a connection that stands, and that passes nothing on; ``silence`` is how it judges that."""

    silence: Silence
    sent: int = 0


class PeerLinks:
    """One link per pair of voter hosts. A link is up when both ends are and neither direction is cut.

    Whoever connects shows its start, as in a hello. ``on_refused`` hears of a host whose disk another one
    knows not to be its newest, and why. Each of the two speaks on a connection of its own, which may be swallowed; it
    finds out by the silence there, as a server does.
    """

    def __init__(
        self,
        agenda: Agenda,
        random: Random,
        network: Network,
        voters: dict[HostId, Process],
        on_refused: Callable[[Process, str], None],
    ) -> None:
        self._agenda = agenda
        self._random = random
        self._network = network
        self._voters = voters
        self._on_refused = on_refused
        self._up: set[tuple[HostId, HostId]] = set()
        """Both directions of each link that is up. Only asked for membership, so its order never matters."""
        self.go_along: Callable[[Process, Process], bool] = lambda one, other: True
        """Whether the programs of two hosts have a link."""
        self.on_connected: Callable[[Process, Process], None] = lambda one, other: None
        self._swallowed: dict[Direction, _Swallowed] = {}

    def are_connected(self, one: HostId, other: HostId) -> bool:
        """Whether frames may travel between the two."""
        return (one, other) in self._up

    def passes_on(self, source: HostId, target: HostId) -> bool:
        """Whether a frame that ``source`` sends gets on its way."""
        swallowed = self._swallowed.get((source, target)) if self._swallowed else None
        if swallowed is not None:
            swallowed.sent += 1
            return False
        return self.are_connected(source, target)

    def swallow(self, source: HostId, target: HostId) -> bool:
        """Let what ``source`` says go nowhere until it connects anew; whether it is connected."""
        if not self.are_connected(source, target) or (source, target) in self._swallowed:
            return False
        transport = self._voters[source].config.transport
        swallowed = self._swallowed[source, target] = _Swallowed(Silence(transport.unanswered_ms_max))
        self._agenda.after(POLL_US, self._look, source, target, swallowed)
        return True

    def _look(self, source: HostId, target: HostId, swallowed: _Swallowed) -> None:
        if self._swallowed.get((source, target)) is not swallowed:
            return
        if self._voters[source].is_paused or not swallowed.silence.is_too_long(swallowed.sent, 0):
            self._agenda.after(POLL_US, self._look, source, target, swallowed)
            return
        del self._swallowed[source, target]
        if self._network.reaches_both_ways(source, target):
            self._voters[target].take(PeerConnected, source)
        else:
            self._set_down(source, target)

    def process_started(self, process: Process) -> None:
        """It connects to every peer that it can reach."""
        assert process.host is not None
        process.host.fencing.is_connected = lambda peer: self.are_connected(process.node, peer)
        for host in self._voters:
            if host != process.node:
                self._connect_later(process.node, host)

    def process_died(self, process: Process) -> None:
        """Its sockets close: peers that can be reached hear of it soon, the others when their links time out."""
        for host in self._voters:
            if self.are_connected(process.node, host):
                reset = self._network.reaches(process.node, host) and (process.node, host) not in self._swallowed
                self._set_down(process.node, host)
                delay_us = self._random.randrange(*_RESET_US) if reset else self._network.notice_us()
                self._agenda.after(delay_us, self._tell_lost, host, process.node)

    def links_changed(self) -> None:
        """Links were cut or healed: cut connections break in a while, or never; healed ones come back."""
        hosts = sorted(self._voters)
        for one in hosts:
            for other in hosts:
                if one < other:
                    self._link_changed(one, other)

    def _link_changed(self, one: HostId, other: HostId) -> None:
        if self._network.reaches_both_ways(one, other):
            if not self.are_connected(one, other):
                self._connect_later(one, other)
        elif self.are_connected(one, other) and self._random.random() < 0.5:
            # Half of all cuts are silent: the connection stays, and nothing arrives on it.
            self._agenda.after(self._network.notice_us(), self._break, one, other)

    def reset(self, one: HostId, other: HostId) -> None:
        """A connection is reset: ``one`` hears of it at once, ``other`` only when it next notices anything."""
        if self.are_connected(one, other):
            self._set_down(one, other)
            self._agenda.after(self._random.randrange(*_RESET_US), self._tell_lost, one, other)
            self._agenda.after(self._network.notice_us(), self._tell_lost, other, one)

    def _break(self, one: HostId, other: HostId) -> None:
        if self.are_connected(one, other) and not self._network.reaches_both_ways(one, other):
            self._set_down(one, other)
            self._tell_lost(one, other)
            self._tell_lost(other, one)

    def _set_down(self, one: HostId, other: HostId) -> None:
        self._up.difference_update(((one, other), (other, one)))
        if self._swallowed:
            self._swallowed.pop((one, other), None)
            self._swallowed.pop((other, one), None)

    def _tell_lost(self, host: HostId, peer: HostId) -> None:
        if not self.are_connected(host, peer):
            self._voters[host].take(PeerDisconnected, peer)

    def _connect_later(self, one: HostId, other: HostId) -> None:
        self._agenda.after(self._random.randrange(*_CONNECT_US), self._connect, one, other)

    def _connect(self, one: HostId, other: HostId) -> None:
        possible = self._voters[one].is_up and self._voters[other].is_up and self._network.reaches_both_ways(one, other)
        possible = possible and self.go_along(self._voters[one], self._voters[other])
        if possible and not self.are_connected(one, other) and self._greet(one, other) and self._greet(other, one):
            self._up.update(((one, other), (other, one)))
            self._voters[one].take(PeerConnected, other)
            self._voters[other].take(PeerConnected, one)
            self.on_connected(self._voters[one], self._voters[other])

    def _greet(self, host: HostId, judge: HostId) -> bool:
        """Whether ``judge`` lets ``host`` in; a host that is not let in is told so and ends."""
        process, theirs = self._voters[host], self._voters[judge]
        try:
            theirs.disk.store.met.meet(host, process.disk.store.start)
        except ProtocolError as error:
            self._on_refused(process, str(error))
            return False
        if process.impersonates and not theirs.impersonates:
            raise SimulationFailure(f"host {judge} lets host {host} in, which does not run from its newest disk")
        return True


@attrs.frozen(slots=True)
class TreeEdge:
    """A connection that a learner made."""

    child: Process
    parent: Process
    number_at_parent: int


class ParentDialer:
    """Connects a learner to whom it names; ``process_at`` finds them."""

    def __init__(
        self,
        agenda: Agenda,
        random: Random,
        network: Network,
        child: Process,
        process_at: Callable[[str], Process],
    ) -> None:
        self.child = child
        self.edges: dict[int, TreeEdge] = {}
        """By the child's number of the connection."""
        self.go_along: Callable[[Process, Process], bool] = lambda parent, child: True
        self.on_linked: Callable[[TreeEdge], None] = lambda edge: None
        self._agenda = agenda
        self._random = random
        self._network = network
        self._process_at = process_at
        child.on_dial = self._dial

    def look(self) -> None:
        """Something swallowed open connections. If it was one of these, the child finds out that it is not answered."""
        for number in self.edges:
            silence = Silence(self.child.config.transport.unanswered_ms_max)
            self._agenda.after(POLL_US, self._look, number, silence)

    def _look(self, number: int, silence: Silence) -> None:
        if number not in self.child.streams:
            return
        stream, end = self.child.streams[number]
        if not self.child.is_paused and silence.is_too_long(stream.sent_in_vain[end], 0):
            self.child.close(number)
            return
        if silence.is_doubtful:
            stream.send(end, ())
        self._agenda.after(POLL_US, self._look, number, silence)

    def process_started(self) -> None:
        """The child has no connection yet."""
        self.edges.clear()

    def connection_closed(self, number: int) -> None:
        """A connection of the child is gone."""
        self.edges.pop(number, None)

    def _dial(self, endpoint: str) -> None:
        self._agenda.after(self._random.randrange(*_CONNECT_US), self._connect, self.child.boot, endpoint)

    def _fail(self, boot: int, endpoint: str) -> None:
        if boot == self.child.boot:
            self.child.take(ParentUnreachable, endpoint)

    def _connect(self, boot: int, endpoint: str) -> None:
        child, parent = self.child, self._process_at(endpoint)
        if boot != child.boot:
            return
        if not self._network.reaches_both_ways(child.node, parent.node):
            self._agenda.after(child.config.transport.connect_timeout_ms * 1000, self._fail, boot, endpoint)
            return
        if not parent.is_up or not self.go_along(parent, child):
            self._fail(boot, endpoint)
            return
        number, ours = child.new_connection()
        their_number, theirs = parent.new_connection()
        stream = self._network.open_stream(ours, theirs)
        child.opened(number, stream, 0)
        parent.opened(their_number, stream, 1)
        child.take(ParentConnected, number, endpoint, parent.node)
        edge = self.edges[number] = TreeEdge(child, parent, their_number)
        self.on_linked(edge)
