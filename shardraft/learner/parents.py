"""A learner's links upward: who could be a parent, whom to dial and when, and the links that stand."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

import attrs

from shardraft.config import TransportConfig
from shardraft.learner.messages import ChildHello, DescendantAddress, LearnerMessage, ParentHello
from shardraft.shards.shard_map import ShardMap
from shardraft.types import NEVER_US, NO_HOST, HostId, ShardId


@attrs.define(slots=True, eq=False)
class Uplink:
    """One connection to a parent, or to a host that this learner only visits, for a proof or a copy (``is_guest``)."""

    connection: int
    endpoint: str
    host: HostId
    is_guest: bool
    opened_us: int
    heard_us: int
    used_us: int
    hello: ParentHello | None = None
    has_news: bool = False
    """The map in ``hello`` has not been looked at."""
    outbox: list[LearnerMessage] = attrs.field(factory=list)

    @property
    def level(self) -> int:
        """The feature level that the other side knows."""
        return 0 if self.hello is None else self.hello.level


@attrs.define(slots=True, eq=False)
class _Address:
    """What came of the attempts at one endpoint. ``host`` is who listens there: one host may have several names."""

    host: HostId = NO_HOST
    is_dialing: bool = False
    as_guest: bool = False
    dialed_us: int = 0
    failures: int = 0
    rests_until_us: int = 0


@attrs.frozen(slots=True)
class Reach:
    """A link that can be used now, or else when to look again; ``is_pending``: an attempt is worth waiting for."""

    link: Uplink | None = None
    due_us: int = NEVER_US
    is_pending: bool = False


class Parents:
    """All links of one learner. The driver makes one attempt at each of ``dials``, and says what came of it.

    ``given`` are the parents that an operator named, best first; ``introduction`` is what each link begins with.
    """

    def __init__(self, given: tuple[str, ...], introduction: ChildHello, timing: TransportConfig) -> None:
        self.given = given
        self.introduction = introduction
        self.referred: tuple[str, ...] = ()
        """Children of a parent that had no room."""
        self.ancestors: tuple[str, ...] = ()
        """Who fed the last parent, and so on upward."""
        self.links: dict[int, Uplink] = {}
        self.dials: list[str] = []
        self.closes: list[int] = []
        self.has_messages = False
        self._host = introduction.child
        self._timing = timing
        self._random = Random(introduction.child)
        self._addresses: dict[str, _Address] = {}

    # Who there is.

    def voters(self, shard_map: ShardMap | None, shard: ShardId) -> list[str]:
        """All voter hosts, those of ``shard`` first. Each learner begins with another, so that they spread."""
        if shard_map is None:
            return []
        members = [one.host for each in shard_map.shards if each.shard == shard for one in each.membership.members]
        endpoints: list[str] = []
        for is_member in (True, False):
            group = [place.endpoint for place in shard_map.hosts if (place.host in members) is is_member]
            first = self._host % max(len(group), 1)
            endpoints += group[first:] + group[:first]
        return endpoints

    def is_given(self, link: Uplink) -> bool:
        """Whether an operator named this parent, or named none."""
        return not self.given or any(self._link_at(endpoint) is link for endpoint in self.given)

    def reach(self, endpoints: Sequence[str], tried: set[HostId], timeout_us: int, now_us: int, guest: bool) -> Reach:
        """A link to the first of ``endpoints`` that answers, other than the hosts that were ``tried``.

        An attempt that takes longer than ``timeout_us`` goes on, and the next one begins beside it.
        """
        due_us = NEVER_US
        for endpoint in endpoints:
            address, link = self._address(endpoint), self._link_at(endpoint)
            if address.host in tried or address.host == self._host:
                continue
            if link is not None and link.hello is not None:
                return Reach(link)
            if link is None and not address.is_dialing:
                if now_us < address.rests_until_us:
                    due_us = min(due_us, address.rests_until_us)
                    continue
                address.is_dialing, address.as_guest, address.dialed_us = True, guest, now_us
                self.dials.append(endpoint)
            # One that just failed again holds nobody up, or a long list of dead hosts would never be got through.
            is_hopeless = address.failures > 1 and not guest
            if now_us < address.dialed_us + timeout_us and not is_hopeless:
                return Reach(None, address.dialed_us + timeout_us, True)
        return Reach(None, due_us)

    def _address(self, endpoint: str) -> _Address:
        address = self._addresses.get(endpoint)
        if address is None:
            address = self._addresses[endpoint] = _Address()
        return address

    def _link_at(self, endpoint: str) -> Uplink | None:
        host = self._address(endpoint).host
        for link in self.links.values():
            if link.endpoint == endpoint or (host != NO_HOST and link.host == host):
                return link
        return None

    # What comes of attempts.

    def connected(self, connection: int, endpoint: str, host: HostId, now_us: int) -> None:
        """An attempt succeeded. A second link to one host is closed unused: the host would end the first for it."""
        address = self._address(endpoint)
        address.is_dialing, address.host = False, host
        if host == self._host or (host != NO_HOST and any(link.host == host for link in self.links.values())):
            self.closes.append(connection)
            return
        link = self.links[connection] = Uplink(connection, endpoint, host, address.as_guest, now_us, now_us, now_us)
        self._introduce(link)

    def failed(self, endpoint: str, now_us: int) -> None:
        """Nobody answers there, or the link ended: the next attempt waits, twice as long each time."""
        address, timing = self._address(endpoint), self._timing
        address.is_dialing = False
        address.failures += 1
        longest_us = min(timing.reconnect_ms_min << min(address.failures, 16), timing.reconnect_ms_max) * 1000
        address.rests_until_us = now_us + self._random.randint(longest_us // 2, longest_us)

    def shun(self, endpoint: str, until_us: int) -> None:
        """Another attempt there would be in vain before then."""
        self._address(endpoint).rests_until_us = until_us

    def lost(self, link: Uplink, now_us: int) -> None:
        """The link ended against this learner's will. One that did not last counts as one more attempt in vain."""
        del self.links[link.connection]
        if now_us - link.opened_us >= self._timing.settled_ms_min * 1000:
            self._address(link.endpoint).failures = 0
        self.failed(link.endpoint, now_us)

    def release(self, link: Uplink) -> None:
        """Close a link that is not needed any more."""
        del self.links[link.connection]
        self._address(link.endpoint).failures = 0
        self.closes.append(link.connection)

    # What is said.

    def post(self, link: Uplink, message: LearnerMessage) -> None:
        link.outbox.append(message)
        self.has_messages = True

    def become_child(self, link: Uplink) -> None:
        """Ask for a place among the children of a host that was only visited so far."""
        if link.is_guest:
            link.is_guest = False
            self._introduce(link)

    def tell_descendants(self, descendants: tuple[DescendantAddress, ...]) -> None:
        """Tell all parents who is below this learner now."""
        self.introduction = attrs.evolve(self.introduction, descendants=descendants)
        for link in self.links.values():
            if not link.is_guest:
                self._introduce(link)

    def _introduce(self, link: Uplink) -> None:
        hello = self.introduction
        self.post(link, attrs.evolve(hello, descendants=(), is_guest=True) if link.is_guest else hello)

    def take_messages(self) -> tuple[tuple[int, tuple[LearnerMessage, ...]], ...]:
        """What was posted, by connection."""
        self.has_messages = False
        messages: list[tuple[int, tuple[LearnerMessage, ...]]] = []
        for link in self.links.values():
            if link.outbox:
                messages.append((link.connection, tuple(link.outbox)))
                link.outbox.clear()
        return tuple(messages)
