"""Where the hosts of the cluster listen, and the map that clients are told: both change while a cluster runs.

The map that a host keeps has the hosts, the operators' marks, and for shards that lie elsewhere the configuration that
the steward told last. Those of its own shards are replicated state, and the kept map may be far behind them. Clients
are told the kept map with the configurations that are committed here (docs/protocol.md, "Host addresses").
"""

from __future__ import annotations

from collections.abc import Callable

import attrs

from shardraft.errors import Conflict, InvalidArgument, Overloaded, ShardraftError, Unavailable
from shardraft.host.context import HostContext
from shardraft.host.events import HostDiscovered, ShardMapPersisted
from shardraft.requests import AddressReply, AddressRequest, ErrorReply
from shardraft.requests.placement import PushMapRequest
from shardraft.shards.marks import Mark, MarkKind, gist, newest
from shardraft.shards.shard_map import HostAddress, Partitioning, Shard, ShardMap
from shardraft.types import NO_HOST, Endpoint, HostId, Index, Membership, ShardId, is_endpoint


class AddressBook:
    """The book of places of one voter host; a learner's never changes and is what its parent said.

    ``on_change`` is called with the map that clients are told from then on, whenever its hosts changed.
    """

    def __init__(self, context: HostContext, shard_map: ShardMap | None, on_change: Callable[[ShardMap], None]) -> None:
        self._host = context.host
        self._map = shard_map
        self.followed_map: ShardMap | None = None
        """On a learner, which changes no map: the one that it heard from a parent and keeps."""
        self._voters = context.voters
        self._hosts_max = context.config.limits.hosts_max
        self._outbox = context.outbox
        self._on_change = on_change
        self._forgotten: set[HostId] = set()
        self.linked: set[HostId] = set()
        """The voter hosts from which there is a connection."""
        self.changes = 0
        """How often the kept map has changed."""
        self.marked_us = 0
        """From when the times in the kept marks run. A start begins them anew, until another host knows better."""
        self._to_keep: ShardMap | None = None
        self.has_changed = shard_map is not None
        """A turn is due, in which the driver hears where the others are: without shards, nothing else begins one."""
        self._asked: list[tuple[int, int]] = []
        """Requests whose answer waits for the next map to be kept, and then those for the map being kept."""
        self._keeping: list[list[tuple[int, int]]] = []
        self._present: tuple[tuple[tuple[ShardId, Index], ...], ShardMap | None] = ((), None)

    # What happens.

    def welcomes(self, host: HostId, endpoint: str) -> bool:
        """Whether a host that says hello may be a voter host: a known one, or one that says where it listens."""
        if host in (NO_HOST, self._host) or host in self._forgotten or self._map is None:
            return False
        if self._map.host_by_id(host) is not None:
            return True
        return is_endpoint(endpoint) and len(self._map.hosts) < self._hosts_max

    def readmit(self, host: HostId) -> None:
        """A host that was removed has come back on a new directory, with --rejoin-if-empty."""
        self._forgotten.discard(host)

    def knows(self, host: HostId) -> bool:
        """Whether ``host`` is a voter host of the cluster."""
        return self._map is not None and self._map.host_by_id(host) is not None

    def lacks(self, host: HostId) -> bool:
        """Whether nobody could say where ``host`` listens: it is not known, or by a text that is no address."""
        place = None if self._map is None else self._map.host_by_id(host)
        return place is None or not is_endpoint(place.endpoint)

    @property
    def others(self) -> tuple[HostId, ...]:
        """Every voter host of the cluster but this one."""
        return () if self._map is None else tuple(place.host for place in self._map.hosts if place.host != self._host)

    def met(self, event: HostDiscovered) -> None:
        """A host that ``lacks`` a place said hello. A place that is known stays: an operator said it."""
        if self.lacks(event.host) and self.welcomes(event.host, event.endpoint) and is_endpoint(event.endpoint):
            self._put(HostAddress(event.host, str(Endpoint.of(event.endpoint))))

    def asked(self, connection: int, request: AddressRequest, now_us: int) -> None:
        """An operator says where a host listens, or that it is gone. Answered once that is durable."""
        try:
            self._change(request)
        except ShardraftError as error:
            self._outbox.reply(connection, ErrorReply(request.request_id, error))
            return
        self._answer_when_kept(connection, request.request_id)

    def _answer_when_kept(self, connection: int, request_id: int) -> None:
        if self._to_keep is not None:
            self._asked.append((connection, request_id))
        elif self._keeping:
            self._keeping[-1].append((connection, request_id))
        else:
            self._outbox.reply(connection, AddressReply(request_id))

    def told(self, connection: int, request: PushMapRequest, now_us: int) -> bool:
        """The steward or an operator tells a map: keep what is news. False when it is refused."""
        kept, told = self._map, request.shard_map
        assert kept is not None, "only voter hosts are told"
        try:
            if told.cluster_id != kept.cluster_id:
                raise ValueError("it belongs to another cluster")
            if told.epoch > kept.epoch:
                kept = _with_ranges_of(told, kept, self.present or kept)
        except ValueError as error:
            refusal = InvalidArgument(f"host {self._host} refuses the map: {error}")
            self._outbox.reply(connection, ErrorReply(request.request_id, refusal))
            return False
        new = [each for each in told.hosts if not self.knows(each.host) and self.welcomes(each.host, each.endpoint)]
        joined = kept.with_hosts(new[: self._hosts_max - len(kept.hosts)])
        shards = tuple(self._later(shard, told.shard_by_id(shard.shard), joined) for shard in kept.shards)
        self._keep_news(attrs.evolve(joined, shards=shards), told.marks, now_us)
        self._answer_when_kept(connection, request.request_id)
        return True

    def adopt_split(self, present: ShardMap, membership: Membership, index: Index) -> None:
        """A replica here has reached the last split of ``present``. Its child has ``membership`` at ``index``."""
        assert self._map is not None, "a voter host has a map"
        shard_map, child = _with_ranges_of(present, self._map, present), present.splits[-1].child
        if all(self.knows(member.host) for member in membership.members):
            shards = [
                Shard(child, each.key_range, membership, index) if each.shard == child else each
                for each in shard_map.shards
            ]
            shard_map = attrs.evolve(shard_map, shards=tuple(shards))
        self._adopt(shard_map)

    def _later(self, kept: Shard, told: Shard | None, shard_map: ShardMap) -> Shard:
        """Never a configuration that names this host: the store would take it for a first one, and make a voter."""
        if told is None or kept.shard in self._voters or told.membership.replica_on(self._host):
            return kept
        if told.membership_index <= kept.membership_index or told.membership == kept.membership:
            return kept
        if any(shard_map.host_by_id(member.host) is None for member in told.membership.members):
            return kept
        return Shard(kept.shard, kept.key_range, told.membership, told.membership_index)

    def _keep_news(self, shard_map: ShardMap, told: tuple[Mark, ...], now_us: int) -> None:
        marks = newest([*self._marks(shard_map, now_us), *told])
        if shard_map != self._map or gist(marks) != gist(shard_map.marks):
            self.marked_us = now_us
            self._adopt(attrs.evolve(shard_map, marks=marks))

    def _change(self, request: AddressRequest) -> None:
        if self._map is None:
            raise Unavailable("this host does not know the map yet")
        host = request.host
        if not request.endpoint:
            self._forget(host)
            return
        if host == NO_HOST:
            raise InvalidArgument("0 is not a valid host id")
        try:
            endpoint = str(Endpoint.of(request.endpoint))
        except ValueError as error:  # Every client would be told it.
            raise InvalidArgument(str(error)) from None
        self._forgotten.discard(host)
        known = self._map.host_by_id(host)
        if known is None and len(self._map.hosts) >= self._hosts_max:
            raise Overloaded(f"a cluster has at most {self._hosts_max} hosts")
        if known is None or known.endpoint != endpoint:
            self._put(HostAddress(host, endpoint))

    def _forget(self, host: HostId) -> None:
        assert self._map is not None, "checked before"
        if host == self._host:
            raise Conflict(f"host {host} is asked to forget itself")
        for shard in self.told_shards():
            voter = self._voters.get(shard.shard)
            if voter is None:
                continue  # What is kept of it may be long past. Those who hold it are asked as well.
            if shard.membership.replica_on(host) or not voter.raft.membership_settled:
                raise Conflict(f"host {host} may hold a replica of shard {shard.shard}: remove it first")
        self._forgotten.add(host)
        shards = self._without(host)
        if self._map.host_by_id(host) is None or any(shard.membership.replica_on(host) for shard in shards):
            return
        kept = tuple(place for place in self._map.hosts if place.host != host)
        self._adopt(attrs.evolve(self._map, hosts=kept, shards=shards))

    def _without(self, host: HostId) -> tuple[Shard, ...]:
        """The shards as kept; a first configuration that names a host which is forgotten gives way to the present."""
        assert self._map is not None, "checked before"
        told = {shard.shard: shard.without(host) for shard in self.told_shards()}
        return tuple(told[each.shard] if each.membership.replica_on(host) else each for each in self._map.shards)

    def _put(self, place: HostAddress) -> None:
        assert self._map is not None, "nobody is met before the map is known"
        others = [other for other in self._map.hosts if other.host != place.host]
        hosts = tuple(sorted([*others, place], key=lambda each: each.host))
        self._adopt(attrs.evolve(self._map, hosts=hosts))

    def _adopt(self, shard_map: ShardMap) -> None:
        self._map = self._to_keep = shard_map
        self.changes += 1
        self.has_changed = True
        self._present = ((), None)
        present = self.present
        assert present is not None, "a map is known"
        self._on_change(present)

    # What comes of it.

    @property
    def shard_map(self) -> ShardMap | None:
        """The map of this process, which all its parts ask for here. None on a learner that never heard one."""
        return self._map or self.followed_map

    def take_map(self) -> ShardMap | None:
        """The map to keep, once per change."""
        taken, self._to_keep = self._to_keep, None
        if taken is not None:
            self._keeping.append(self._asked)
            self._asked = []
        return taken

    def kept(self, event: ShardMapPersisted) -> None:
        """The oldest map that was taken is durable."""
        for connection, request_id in self._keeping.pop(0):
            self._outbox.reply(connection, AddressReply(request_id))

    def take_addresses(self) -> tuple[HostAddress, ...] | None:
        """The other hosts to be connected to, all of them, when that has changed."""
        if not self.has_changed or self._map is None:
            return None
        self.has_changed = False
        return tuple(place for place in self._map.hosts if place.host != self._host)

    @property
    def present(self) -> ShardMap | None:
        """What clients are told: the map with the configurations committed here whose hosts are all known."""
        if self._map is None or not self._voters:
            return self._map
        indexes = tuple((shard, voter.raft.committed_membership[0]) for shard, voter in self._voters.items())
        known, present = self._present
        if present is None or known != indexes:
            present = attrs.evolve(self._map, shards=self.told_shards())
            self._present = (indexes, present)
        return present

    def as_of(self, now_us: int) -> ShardMap:
        """The present map of a voter host, with the times that remain in its marks."""
        present = self.present
        assert present is not None, "a voter host has a map"
        return attrs.evolve(present, marks=self._marks(present, now_us)) if present.marks else present

    def _marks(self, kept: ShardMap, now_us: int) -> tuple[Mark, ...]:
        passed_ms = max(0, now_us - self.marked_us) // 1000
        return tuple(
            attrs.evolve(mark, value=max(0, mark.value - passed_ms)) if mark.kind is MarkKind.AWAY else mark
            for mark in kept.marks
        )

    def allow_splits_by_default(self, now_us: int) -> bool:
        """Switch reshaping on in a hash cluster, unless the map has a setting. True if a turn is needed.

        The mark has version 0, so any setting of an operator replaces it, even one that this host hears of later.
        """
        kept = self._map
        if kept is None or kept.partitioning is not Partitioning.HASH:
            return False
        if any(mark.kind is MarkKind.RESHAPE for mark in kept.marks):
            return False
        self._keep_news(kept, (Mark(MarkKind.RESHAPE, NO_HOST, 0, 1),), now_us)
        return self.has_changed

    def expire_marks(self, now_us: int) -> None:
        """Keep that an absence is over, or the next start would begin it again."""
        if self._map is not None:
            self._keep_news(self._map, (), now_us)

    def redirect_target(self, shard: ShardId, former_leader: HostId) -> HostId:
        """Where to send a client for a shard that lies elsewhere: its map may name none of today's voters."""
        known = None if self._map is None else self._map.shard_by_id(shard)
        if known is None or not known.membership_index:
            return former_leader
        voters = [known.membership.host_of(replica) for replica in known.membership.voters]
        linked = [host for host in voters if host in self.linked]
        return former_leader if former_leader in linked or not linked else linked[0]

    def told_shards(self) -> tuple[Shard, ...]:
        """The shards of the map, each with the latest configuration that is known here to be committed.

        Of two that a client hears it keeps the one of the higher index. One that is lost may have had a higher index
        than those that came after it.
        """
        return () if self._map is None else tuple(map(self._told, self._map.shards))

    def _told(self, shard: Shard) -> Shard:
        voter = self._voters.get(shard.shard)
        if voter is None:
            return shard
        index, membership = voter.raft.committed_membership
        if not membership.voters or not all(self.knows(member.host) for member in membership.members):
            return shard
        return attrs.evolve(shard, membership=membership, membership_index=index)


def _with_ranges_of(later: ShardMap, kept: ShardMap, present: ShardMap) -> ShardMap:
    """``kept`` after the splits of ``later``. New shards get their parents' configurations from ``present``.

    The others keep theirs: the store would take one that names this host for a first one, and make a voter.
    Raises ``ValueError`` if the splits do not lead to the ranges of ``later``.
    """
    split = present.with_splits(later.splits, later.epoch)
    if [each.key_range for each in split.shards] != [each.key_range for each in later.shards]:
        raise ValueError("its splits do not explain its ranges")
    shards = [attrs.evolve(kept.shard_by_id(each.shard) or each, key_range=each.key_range) for each in split.shards]
    return attrs.evolve(split, shards=tuple(shards))
