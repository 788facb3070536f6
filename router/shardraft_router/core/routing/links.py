"""The core's view of a router's connections: one link per endpoint, with its requests in flight."""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum
from typing import Protocol

import attrs

from shardraft.errors import ShardraftError, Unavailable
from shardraft.requests import ClientReply
from shardraft.shards.shard_map import ShardMap
from shardraft.types import HostId, is_endpoint, is_url


class Attempt(Protocol):
    """One request in flight on a link, and the handler for its reply or loss."""

    sent_us: int
    timeout_from_us: int
    """The time from which the request's timeouts are measured.

    It starts as ``sent_us``, and is postponed by delays in the send buffer and by any time for which the host may defer
    its reply, as in a long poll.
    """

    def answered(self, link: Link, reply: ClientReply, now_us: int) -> None:
        """Handle the reply. Raises ``ProtocolError`` if it does not match the request."""
        ...

    def lost(self, link: Link, now_us: int, reason: ShardraftError) -> None:
        """Handle the loss of the request. A later reply is ignored, and whether the host executed it is unknown."""
        ...


class LinkState(Enum):
    """The state of a connection. A newly wanted link is CONNECTING until the driver reports success or failure."""

    CONNECTING = "connecting"
    UP = "up"
    DOWN = "down"


class Link:
    """The connection to one endpoint."""

    __slots__ = (
        "answered_us",
        "endpoint",
        "feature_level",
        "has_reported",
        "host",
        "last_received_us",
        "partial_reply_us",
        "pending",
        "reason",
        "state",
        "tier",
    )  # fmt: skip

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        self.host: HostId = 0
        """The id of the host at the endpoint; 0 until a hello or the shard map provides it."""
        self.tier = 0
        """The host's tier in the read tree, 0 for a voter. It is not meaningful while ``host`` is 0."""
        self.feature_level: int | None = None
        """The feature level in use that the host last reported with its shard map; None before its first report."""
        self.state = LinkState.CONNECTING
        self.pending: dict[int, Attempt] = {}
        """The unanswered requests by request id, oldest first."""
        self.last_received_us = 0
        """When anything was last received from the host."""
        self.answered_us = 0
        """The latest ``timeout_from_us`` of any answered request, excluding long polls.

        If a much earlier request is still unanswered, it is lost, and not merely queued behind large replies.
        """
        self.partial_reply_us = 0
        """When part of an incomplete reply last arrived."""
        self.has_reported = False
        """Whether the host has reported its learners at least once, or has turned out to be unreachable."""
        self.reason = ""
        """The reason why the connection is down; empty while it is up."""

    @property
    def up(self) -> bool:
        return self.state is LinkState.UP


class Links:
    """All links of a router, and the choice of endpoints to stay connected to."""

    def __init__(self, seeds: Iterable[str]) -> None:
        self.by_endpoint: dict[str, Link] = {}
        self.by_host: dict[HostId, Link] = {}
        """The best link to each host. A host may be reachable at a seed endpoint as well as at its advertised one."""
        self.voters: tuple[HostId, ...] = ()
        self.changed = True
        """Whether the wanted endpoints must be computed again."""
        self.seeds = tuple(self.at(endpoint) for endpoint in dict.fromkeys(seeds))
        self._wanted: dict[str, None] = {}
        self._listed: dict[str, set[HostId]] = {}
        """For each endpoint, the hosts in the last shard map that was received from it."""
        self._advertised: dict[HostId, Link] = {}
        """For each voter host, the link to the endpoint that the shard map advertises."""

    def at(self, endpoint: str) -> Link:
        """Return the link to ``endpoint``, creating it if necessary."""
        link = self.by_endpoint.get(endpoint)
        if link is None:
            link = self.by_endpoint[endpoint] = Link(endpoint)
        return link

    def of(self, host: HostId) -> Link | None:
        """Return the best link to a voter host or connected learner; None if unknown, or if another host has its
        address.
        """
        link = self.by_host.get(host)
        return link if link is not None and link.host == host else None

    def up_voters(self) -> list[Link]:
        """Return the connected links to voter hosts, in order of host id."""
        return [link for host in self.voters if (link := self.of(host)) is not None and link.up]

    def reactivate(self, endpoint: str) -> None:
        """Mark ``endpoint`` as needed again.

        If the router had stopped connecting to it, its link becomes CONNECTING, because the last failure may be
        outdated.
        """
        link = self.at(endpoint)
        if endpoint not in self._wanted and not link.up:
            link.state = LinkState.CONNECTING
        self.changed = True

    def connected(self, endpoint: str, host: HostId, tier: int, now_us: int) -> Link:
        link = self.at(endpoint)
        assert not link.pending, f"requests from the previous connection to {endpoint} are still pending"
        link.host, link.tier = host, tier
        link.state, link.reason, link.last_received_us = LinkState.UP, "", now_us
        best = self.of(host)
        # Keep a working link to this host: a seed endpoint and the advertised endpoint may both reach it. Never route
        # by a URL, which serves only for discovery, because the next connection to it may reach another host.
        if (best is None or not best.up) and not is_url(endpoint):
            self.by_host[host] = link
        self.changed = True
        return link

    def disconnected(self, link: Link, reason: str) -> None:
        link.state, link.reason, link.has_reported = LinkState.DOWN, reason, True
        self.changed = True
        if self.by_host.get(link.host) is link:
            addressed = [other for other in self.by_endpoint.values() if not is_url(other.endpoint)]
            twins = (other for other in addressed if other.host == link.host and other.up)
            self.by_host[link.host] = next(twins, self._advertised.get(link.host, link))

    def connectivity_error(self) -> Unavailable | None:
        """Return an error that explains why the cluster is unreachable, or None if enough hosts are connected.

        The cluster is unreachable if a majority of the voter hosts is unreachable. Before the shard map is known, it is
        unreachable if no seed is connected.
        """
        if (error := self.address_problem()) is not None:
            return error
        if not self.voters:
            links = list(self.seeds)
        else:
            links = [link for host in self.voters if (link := self.of(host)) is not None]
        if any(link.up for link in links):
            down = [f"{link.endpoint}: {link.reason}" for link in links if link.state is LinkState.DOWN]
            if not self.voters or 2 * len(down) <= len(links):
                return None
            return Unavailable("no majority of the hosts can be reached: " + "; ".join(down))
        reasons = [f"{link.endpoint}: {link.reason or 'not connected yet'}" for link in links]
        if learners := [seed.endpoint for seed in self.seeds if seed.up and seed.tier]:
            reasons.append(f"only a learner answers, at {learners[0]}")
        return Unavailable("no host can be reached: " + "; ".join(reasons))

    def address_problem(self) -> Unavailable | None:
        """Return the error for a client that reaches a seed but no advertised address, as behind a forwarded port; or
        None.
        """
        # A learner keeps answering while all voters are down, so it proves nothing about their addresses.
        answering = next((seed for seed in self.seeds if seed.up and not seed.tier), None)
        advertised = [self._advertised[host] for host in self.voters]
        if answering is None or len(self.up_voters()) == len(self.voters) or any(link.up for link in advertised):
            return None
        reasons = "; ".join(f"{link.endpoint}: {link.reason or 'not connected yet'}" for link in advertised)
        if is_url(answering.endpoint):
            if any(link.state is not LinkState.DOWN for link in advertised):
                return None
            return Unavailable(
                f"{answering.endpoint} answers, but its tunnel reaches no advertised address ({reasons})"
            )
        return Unavailable(
            f"{answering.endpoint} answers, but the addresses that the cluster advertises are unreachable from here "
            f"({reasons}). Clients connect to every host directly, so one forwarded port is not enough: check that "
            "the hosts are running and advertise addresses that this client can reach, or start a gateway with "
            "--http-tunnel and use its URL as the endpoint (docs/tunnel.md)"
        )

    def merge(self, known: ShardMap, source: Link, received: ShardMap) -> ShardMap:
        """Return ``known`` updated with the map that ``source`` sent; the same object if nothing changes.

        Addresses have no version, so an address that works is kept, and any other is replaced by the one just received.
        An unreachable host is removed once it holds no replica and no connected process lists it.
        """
        addresses = {address.host: address for address in received.hosts}
        self._listed[source.endpoint] = set(addresses)
        if source in self.seeds and self.by_host.get(source.host) is not source:
            self.changed = True  # The seed may have stayed connected only for this map.
        joined = known.joined_with(received)
        hosts = []
        for address in joined.hosts:
            link, latest = self.at(address.endpoint), addresses.get(address.host)
            if link.up and link.host == address.host:
                hosts.append(address)
            elif latest is not None and is_endpoint(latest.endpoint):
                hosts.append(latest)
            elif self._is_listed(address.host) or any(
                each.membership.replica_on(address.host) for each in joined.shards
            ):
                hosts.append(address)
        return joined if tuple(hosts) == joined.hosts else attrs.evolve(joined, hosts=tuple(hosts))

    def _is_listed(self, host: HostId) -> bool:
        return any(host in hosts and self.at(source).up for source, hosts in self._listed.items())

    def adopt(self, shard_map: ShardMap) -> None:
        """Set the voter hosts and their links from ``shard_map``."""
        for address in shard_map.hosts:
            link = self._advertised[address.host] = self.at(address.endpoint)
            if not link.up:
                link.host = address.host
            best = self.of(address.host)
            if best is None or not best.up:
                self.by_host[address.host] = link
        self.voters = tuple(sorted(address.host for address in shard_map.hosts))
        self.changed = True

    def wanted(self, others: Iterable[Link]) -> tuple[str, ...]:
        """Return the endpoints to stay connected to: the voter hosts, ``others``, and the seeds while no voter is
        connected.
        """
        links = [self.by_host[host] for host in self.voters]
        has_voter = bool(self.up_voters())
        if any(link.reason for link in links):
            # Some voter host is unreachable. Also connect to the advertised addresses of the hosts that are reached
            # through a seed address. If those fail too, ``address_problem`` reports that the advertised addresses are
            # unreachable from this client, instead of that hosts are down.
            links += [self._advertised[host] for host in self.voters]
        links += [seed for seed in self.seeds if self._seed_is_wanted(seed, has_voter)]
        links += others
        # A link that is no longer needed stays connected until its requests are answered.
        links += [link for link in map(self.at, self._wanted) if link.up and link.pending]
        wanted = {link.endpoint: None for link in links}
        for link in links:
            if link.endpoint not in self._wanted and not link.up:
                link.state = LinkState.CONNECTING
        self._wanted = wanted
        self.changed = False
        return tuple(wanted)

    def _seed_is_wanted(self, seed: Link, has_voter: bool) -> bool:
        if not has_voter or seed.state is LinkState.CONNECTING:
            return True
        best = self.by_host.get(seed.host)
        return best is not None and (best is seed or not best.up)
