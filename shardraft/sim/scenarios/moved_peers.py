"""Makes links between voter hosts depend on addresses, and drives the search of ``server.network.moved_peers``."""

from __future__ import annotations

from shardraft.host.control.address_search import AddressSearch
from shardraft.host.events import Tick
from shardraft.host.silence import POLL_US
from shardraft.sim.process import Process
from shardraft.sim.world import World
from shardraft.types import HostId


class MovedPeers:
    """Once this object exists, two hosts connect only if each has the other's current address."""

    def __init__(self, world: World) -> None:
        self.seeds: dict[HostId, tuple[str, ...]] = {}
        """The endpoints on each host's command line at its next start."""
        self._world = world
        self._searches: dict[tuple[HostId, int], AddressSearch] = {}
        """The search of each host, by its id and ``Process.boot``."""
        self._are_compatible = world.peers.are_compatible
        world.peers.are_compatible = self._can_connect
        self._poll()

    def _can_connect(self, one: Process, other: Process) -> bool:
        return self._reaches(one, other) and self._reaches(other, one) and self._are_compatible(one, other)

    def _reaches(self, process: Process, peer: Process) -> bool:
        return process.host is not None and self._listener(process.host.addresses.endpoint_of(peer.node)) is peer

    def _listener(self, endpoint: str) -> Process | None:
        return next((each for each in self._world.processes.values() if each.is_up and each.endpoint == endpoint), None)

    def _search_of(self, process: Process) -> AddressSearch:
        assert process.host is not None
        key = (process.node, process.boot)
        if key not in self._searches:
            self._searches[key] = AddressSearch(process.host.addresses, self.seeds.get(process.node, ()))
        return self._searches[key]

    def _poll(self) -> None:
        world = self._world
        world.agenda.after(POLL_US, self._poll)
        running = [process for process in world.voters() if process.is_up]
        for process in running:
            reached = [peer for peer in running if peer is not process and self._reaches(process, peer)]
            for peer in reached:
                self._search_of(peer).hello_received(process.node, process.endpoint)
            self._ask_later(process, self._search_of(process).poll([peer.node for peer in reached]))

    def _ask_later(self, process: Process, endpoints: list[str]) -> None:
        for endpoint in endpoints:
            sender = self._listener(endpoint)
            if sender is not None:
                delay_us = self._world.network.delay_us((sender.node, process.node))
                self._world.agenda.after(delay_us, self._receive_map, process, sender)

    def _receive_map(self, process: Process, sender: Process) -> None:
        shard_map = None if sender.host is None else sender.host.addresses.shard_map
        if process.host is None or shard_map is None:
            return
        search = self._search_of(process)
        self._ask_later(process, search.further_endpoints(shard_map))
        change = search.change_in(sender.node, shard_map)
        if change is not None and self._listener(change.new) is sender:
            self._world.record(f"{process.node} finds host {change.host} at {change.new}")
            process.host.addresses.replace_address(change.host, change.old, change.new)
            process.take(Tick)
            self._world.peers.links_changed()
