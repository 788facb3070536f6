"""Finds the new addresses of peers that have moved. The search needs no quorum and no leader.

Addresses have no version, so each host is the authority on its own: the entry for itself in its shard map. Hellos, the
command line and other hosts' maps only say where to ask. Those endpoints are never stored, because they may be
outdated, belong to a load balancer, or work only from this machine.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import attrs

from shardraft.host.control.addresses import AddressBook
from shardraft.shards.shard_map import ShardMap
from shardraft.types import HostId, is_endpoint

PAUSE_POLLS_MAX: Final = 16
"""The pause between two searches doubles up to this many polls, so that a dead host costs little."""
CONNECTED_PEERS_ASKED_MAX: Final = 2
"""How many connected peers one search asks. Successive searches rotate through all of them."""


@attrs.frozen(slots=True)
class AddressChange:
    """A peer advertises the address ``new``, but this host has stored ``old``."""

    host: HostId
    old: str
    new: str


class AddressSearch:
    """Decides when and where a voter host asks for shard maps. ``seeds`` are the endpoints on its command line.

    The driver requests the map at each endpoint that ``poll`` or ``further_endpoints`` returns. It stores the result of
    ``change_in`` only if the peer passes the identity checks at the new address, and does not at the old one.
    """

    def __init__(self, book: AddressBook, seeds: tuple[str, ...]) -> None:
        self._book = book
        self._seeds = seeds
        self._announced: dict[HostId, str] = {}
        """The endpoint in each peer's latest hello."""
        self._missing: list[HostId] = []
        """The peers to which this host had no outbound connection at the last poll."""
        self._asked: set[str] = set()
        """The endpoints of the current search."""
        self._rotation = 0
        self._pause_polls = 1
        self._polls_left = 0

    def hello_received(self, host: HostId, endpoint: str) -> None:
        if self._book.knows(host) and self._announced.get(host) != endpoint:
            self._announced[host] = endpoint
            self._pause_polls, self._polls_left = 1, 0

    def poll(self, connected: Collection[HostId]) -> list[str]:
        """Return the first endpoints of a new search, or none if no search is due. Call this about once a second.

        ``connected`` are the peers to which this host has an outbound connection.
        """
        book, former = self._book, self._missing
        self._missing = [host for host in book.others if host not in connected and not book.is_fenced(host)]
        if self._missing != former:
            self._pause_polls, self._polls_left = 1, 0
        self._polls_left -= 1
        # A peer must be missing at two polls in a row, because most lost connections are back by the second.
        if self._polls_left > 0 or not any(host in former for host in self._missing):
            return []
        self._polls_left, self._pause_polls = self._pause_polls, min(2 * self._pause_polls, PAUSE_POLLS_MAX)
        working = [book.endpoint_of(host) for host in book.others if host in connected]
        endpoints = [self._announced.get(host, "") for host in self._missing]
        endpoints += [book.endpoint_of(host) for host in self._missing]  # Hosts may have swapped their addresses.
        endpoints += [seed for seed in self._seeds if seed not in working]
        for _ in range(min(len(working), CONNECTED_PEERS_ASKED_MAX)):
            self._rotation += 1
            endpoints.append(working[self._rotation % len(working)])
        self._asked = set()
        return self._take_unasked(endpoints)

    def further_endpoints(self, shard_map: ShardMap) -> list[str]:
        """Return the addresses of missing peers in a received map, except those that this search has already asked."""
        return self._take_unasked([each.endpoint for each in shard_map.hosts if each.host in self._missing])

    def change_in(self, sender: HostId, shard_map: ShardMap) -> AddressChange | None:
        """Return the change of address that the map of a missing peer shows for that peer, if any."""
        advertised, stored = shard_map.host_by_id(sender), self._book.endpoint_of(sender)
        if sender not in self._missing or advertised is None or advertised.endpoint == stored:
            return None
        return AddressChange(sender, stored, advertised.endpoint)

    def _take_unasked(self, endpoints: list[str]) -> list[str]:
        unasked = [each for each in dict.fromkeys(endpoints) if each not in self._asked and is_endpoint(each)]
        self._asked.update(unasked)
        return unasked
