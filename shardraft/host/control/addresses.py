"""A host's shard map: the addresses of the cluster's hosts, and the map that is sent to clients.

The *stored map* has the hosts, and the *marks*: operators' settings such as drains and maintenance periods. For each
shard without a local replica, it has the last configuration that the placement coordinator pushed. The configuration of
a local replica is replicated state, and the stored map may be far behind it. So clients get the *present map*: the
stored map, updated with the committed configurations of the local replicas (docs/protocol/members.md, "Host
addresses").
"""

from __future__ import annotations

from collections.abc import Callable

import attrs

from shardraft.errors import Conflict, InvalidArgument, Overloaded, ShardraftError, Unavailable
from shardraft.host.context import HostContext
from shardraft.host.events import HostDiscovered, ShardMapPersisted
from shardraft.host.splits.guards import pending_splits
from shardraft.requests import AddressReply, AddressRequest, ErrorReply
from shardraft.requests.placement import PushMapRequest
from shardraft.shards.machines import FOUNDING_MACHINES, founding_machines
from shardraft.shards.marks import Mark, MarkKind, newest, without_remaining_time
from shardraft.shards.shard_map import HostAddress, Partitioning, Shard, ShardMap
from shardraft.types import NO_HOST, Endpoint, HostId, Index, Membership, ShardId, is_endpoint


class AddressBook:
    """Maintains the stored map of a voter host. A learner only holds the map from its parent, in ``followed_map``.

    ``on_change`` is called with the new present map whenever the stored map changes.
    """

    def __init__(self, context: HostContext, shard_map: ShardMap | None, on_change: Callable[[ShardMap], None]) -> None:
        self._host = context.host
        self._map = shard_map
        """The stored map, including changes that are not durable yet. Always None on a learner."""
        self.followed_map: ShardMap | None = None
        """On a learner, the map that it received from a parent and persisted. None on a voter host."""
        self._voters = context.voters
        self._hosts_max = context.config.limits.hosts_max
        self._outbox = context.outbox
        self._on_change = on_change
        self.linked: set[HostId] = set()
        """The voter hosts that have an open connection to this host."""
        self.is_fenced: Callable[[HostId], bool] = lambda host: False
        """Returns whether ``recover`` has fenced a host. Set by the driver, which stores the fences."""
        self.founders: Callable[[], frozenset[HostId]] = frozenset
        """Returns the hosts that founded the cluster, as far as they are known. Set by the driver."""
        self.changes = 0
        """The number of changes to the stored map since this process started."""
        self.marked_us = 0
        """The time from which the hosts' maintenance periods in the stored map are measured.

        A restart begins each period again, until another host reports a shorter remaining time.
        """
        self._unpersisted: ShardMap | None = None
        """The changed map that the next turn passes to the driver to persist, if any."""
        self.has_changed = shard_map is not None
        """Whether the hosts' addresses still have to be passed to the driver.

        While this is set a turn is due, because nothing else would start a turn on a host without shards.
        """
        self._waiting: list[tuple[int, int]] = []
        """The (connection, request id) of each request to answer once ``_unpersisted`` is durable."""
        self._persisting: list[list[tuple[int, int]]] = []
        """For each map that the driver is persisting, oldest first, the requests to answer once it is durable."""
        self._present: tuple[tuple[tuple[ShardId, Index], ...], ShardMap | None] = ((), None)
        """A cache of the present map, with the indexes of the committed configurations from which it was built."""

    # Inputs.

    def accepts_host(self, host: HostId, endpoint: str) -> bool:
        """Returns whether to accept a hello from ``host`` as that of a voter host.

        A host in the map is accepted. A new host needs a valid ``endpoint``, and the cluster must be below
        ``hosts_max``. A host that has left the map through a removal is rejected.
        """
        if host in (NO_HOST, self._host) or self._map is None:
            return False
        if self._map.host_by_id(host) is not None:
            return True
        has_room = len(self._map.hosts) < self._hosts_max
        return is_endpoint(endpoint) and has_room and host not in self._map.removed_hosts()

    def readmit(self, host: HostId) -> bool:
        """Accept the id of a removed host again. Returns whether the stored map has changed, which needs a turn."""
        if self._map is None or host not in self._map.removed_hosts():
            return False
        self._adopt(self._map.with_removal(host, is_removed=False))
        return True

    def gauges(self) -> dict[str, int]:
        """Return the gauges for a status reply."""
        count = 0 if self._map is None else founding_machines(self._map, self.founders())
        return {FOUNDING_MACHINES: count} if count else {}

    def knows(self, host: HostId) -> bool:
        """Returns whether ``host`` is a voter host in the stored map."""
        return self._map is not None and self._map.host_by_id(host) is not None

    def lacks_address(self, host: HostId) -> bool:
        """Returns whether the stored map has no valid address for ``host``."""
        return not is_endpoint(self.endpoint_of(host))

    def endpoint_of(self, host: HostId) -> str:
        """Return the stored address of ``host``, or an empty string if it is not in the map."""
        address = None if self._map is None else self._map.host_by_id(host)
        return "" if address is None else address.endpoint

    @property
    def others(self) -> tuple[HostId, ...]:
        """All voter hosts of the cluster except this one."""
        return (
            ()
            if self._map is None
            else tuple(address.host for address in self._map.hosts if address.host != self._host)
        )

    def host_discovered(self, event: HostDiscovered) -> None:
        """Store the address from a host's hello, unless the host already has one, which an operator may have set."""
        if (
            self.lacks_address(event.host)
            and self.accepts_host(event.host, event.endpoint)
            and is_endpoint(event.endpoint)
        ):
            self._put(HostAddress(event.host, str(Endpoint.of(event.endpoint))))

    def replace_address(self, host: HostId, old: str, new: str) -> bool:
        """Store the verified address of a peer that has moved. Returns whether it was stored, which needs a turn.

        Nothing changes if an operator has removed the peer, or replaced ``old``, during the verification.
        """
        if not self.knows(host) or self.endpoint_of(host) != old:
            return False
        self._put(HostAddress(host, new))
        return True

    def address_requested(self, connection: int, request: AddressRequest, now_us: int) -> None:
        """Handle an operator's request to set a host's address or to remove the host. Replies once that is durable."""
        try:
            self._change(request)
        except ShardraftError as error:
            self._outbox.reply(connection, ErrorReply(request.request_id, error))
            return
        self._reply_when_durable(connection, request.request_id)

    def _reply_when_durable(self, connection: int, request_id: int) -> None:
        if self._unpersisted is not None:
            self._waiting.append((connection, request_id))
        elif self._persisting:
            self._persisting[-1].append((connection, request_id))
        else:
            self._outbox.reply(connection, AddressReply(request_id))

    def merge_map(self, connection: int, request: PushMapRequest, now_us: int) -> bool:
        """Merge a map from the placement coordinator or an operator into the stored map, and reply once that is
        durable.

        Returns False if the map is rejected.
        """
        stored, pushed = self._map, request.shard_map
        assert stored is not None, "only a voter host merges shard maps, and it must have one"
        try:
            if pushed.cluster_id != stored.cluster_id:
                raise ValueError("it belongs to another cluster")
            if pushed.epoch > stored.epoch:
                self._check_splits_kept(stored, pushed)
                stored = _with_ranges_of(pushed, stored, self.present or stored)
        except ValueError as error:
            refusal = InvalidArgument(f"host {self._host} refuses the map: {error}")
            self._outbox.reply(connection, ErrorReply(request.request_id, refusal))
            return False
        stored = stored.with_removals(pushed.removals)
        removed = stored.removed_hosts()
        new = [each for each in pushed.hosts if not self.knows(each.host) and is_endpoint(each.endpoint)]
        new = [each for each in new if each.host not in removed or self._is_member_again(each.host, pushed)]
        joined = stored.with_hosts(new[: self._hosts_max - len(stored.hosts)]).with_labels(pushed.labels)
        shards = tuple(self._newer_shard(shard, pushed.shard_by_id(shard.shard), joined) for shard in stored.shards)
        self._store_changes(attrs.evolve(joined, shards=shards), pushed.marks, now_us)
        for host in self.others:
            if host in removed and not pushed.shards_on(host) and not self._shards_shared_with(host):
                self._drop(host)
        self._reply_when_durable(connection, request.request_id)
        return True

    def _is_member_again(self, host: HostId, pushed: ShardMap) -> bool:
        """Returns whether ``pushed`` has the removed ``host`` in a configuration that is not known to be outdated.

        A readmission may not have reached this host, and a shard's member must never be locked out.
        """
        known = {each.shard: each.membership_index for each in self.present_shards()}
        return any(each.membership_index >= known.get(each.shard, 0) for each in pushed.shards_on(host))

    def _check_splits_kept(self, stored: ShardMap, pushed: ShardMap) -> None:
        """Raises ``ValueError`` if ``pushed`` lacks a split that this host has made or is about to make.

        No shard of such a map would serve the keys of the split's child. A split with a later epoch than ``pushed`` is
        no obstacle, because it replaces that map.
        """
        pending = [split for voter in self._voters.values() for split in pending_splits(voter)]
        lacking = [each for each in pending if each.epoch <= pushed.epoch and pushed.shard_by_id(each.child) is None]
        dropped = stored.dropped_by(pushed.splits) or (lacking[0] if lacking else None)
        if dropped is not None:
            raise ValueError(
                f"it lacks shard {dropped.child}, which was split from shard {dropped.parent}: "
                "run shardraft recover again"
            )

    def adopt_split(self, present: ShardMap, membership: Membership, index: Index) -> None:
        """Add the last split of the map ``present`` to the stored map, because a local replica has reached that split.

        The child shard gets the configuration ``membership`` at ``index``, if all hosts in it are known.
        """
        assert self._map is not None, "a voter host must have a shard map"
        shard_map, child = _with_ranges_of(present, self._map, present), present.splits[-1].child
        if all(self.knows(member.host) for member in membership.members):
            shards = [
                Shard(child, each.key_range, membership, index) if each.shard == child else each
                for each in shard_map.shards
            ]
            shard_map = attrs.evolve(shard_map, shards=tuple(shards))
        self._adopt(shard_map)

    def _newer_shard(self, stored: Shard, pushed: Shard | None, shard_map: ShardMap) -> Shard:
        """Return the pushed shard if its configuration is newer and safe to store, and otherwise the stored shard.

        A configuration that includes this host is never stored: the store would treat it as the shard's initial
        configuration, and create an empty voter.
        """
        if pushed is None or stored.shard in self._voters or pushed.membership.replica_on(self._host):
            return stored
        if pushed.membership_index <= stored.membership_index or pushed.membership == stored.membership:
            return stored
        if any(shard_map.host_by_id(member.host) is None for member in pushed.membership.members):
            return stored
        return Shard(stored.shard, stored.key_range, pushed.membership, pushed.membership_index)

    def _store_changes(self, shard_map: ShardMap, pushed: tuple[Mark, ...], now_us: int) -> None:
        marks = newest([*self._marks(shard_map, now_us), *pushed])
        if shard_map != self._map or without_remaining_time(marks) != without_remaining_time(shard_map.marks):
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
        except ValueError as error:  # An invalid address in the map would reach every client.
            raise InvalidArgument(str(error)) from None
        known = self._map.host_by_id(host)
        if known is None and len(self._map.hosts) >= self._hosts_max:
            raise Overloaded(f"a cluster has at most {self._hosts_max} hosts")
        self.readmit(host)
        if known is None or known.endpoint != endpoint:
            self._put(HostAddress(host, endpoint))

    def _forget(self, host: HostId) -> None:
        assert self._map is not None, "the shard map must be known before a host is removed"
        if host == self._host:
            raise Conflict(f"host {host} is asked to forget itself")
        # The stored configurations of other shards may be outdated, so their own hosts check them: they get this
        # request too.
        shared = self._shards_shared_with(host)
        if shared:
            raise Conflict(f"host {host} may hold a replica of shard {shared[0]}: remove it first")
        recorded = self._map.with_removal(host, is_removed=True)
        if recorded is not self._map:
            self._adopt(recorded)
        self._drop(host)

    def _shards_shared_with(self, host: HostId) -> list[ShardId]:
        """Return the shards whose local replica has ``host`` in its committed or its latest configuration.

        A stopped replica does not count, because it never learns that a member was removed.
        """
        return [
            shard
            for shard, voter in sorted(self._voters.items())
            if not voter.stopped
            and (voter.raft.membership.replica_on(host) or voter.raft.committed_membership[1].replica_on(host))
        ]

    def _drop(self, host: HostId) -> None:
        """Delete the address of a removed host, unless it is the only voter that this host knows for some shard."""
        assert self._map is not None, "the shard map must be known before a host is removed"
        shards = self._without(host)
        if self._map.host_by_id(host) is None or any(shard.membership.replica_on(host) for shard in shards):
            return
        hosts = tuple(address for address in self._map.hosts if address.host != host)
        self._adopt(attrs.evolve(self._map, hosts=hosts, shards=shards))

    def _without(self, host: HostId) -> tuple[Shard, ...]:
        """Return the shards of the stored map, with ``host`` removed from their configurations.

        A shard that includes ``host`` first gets the latest configuration that this host knows to be committed.
        """
        assert self._map is not None, "the shard map must be known before a host is removed"
        present = {shard.shard: shard.without(host) for shard in self.present_shards()}
        return tuple(present[each.shard] if each.membership.replica_on(host) else each for each in self._map.shards)

    def _put(self, address: HostAddress) -> None:
        assert self._map is not None, "the shard map must be known before an address is stored"
        others = [other for other in self._map.hosts if other.host != address.host]
        hosts = tuple(sorted([*others, address], key=lambda each: each.host))
        self._adopt(attrs.evolve(self._map, hosts=hosts))

    def _adopt(self, shard_map: ShardMap) -> None:
        self._map = self._unpersisted = shard_map
        self.changes += 1
        self.has_changed = True
        self._present = ((), None)
        present = self.present
        assert present is not None, "the present map must exist once a shard map is stored"
        self._on_change(present)

    # Outputs.

    @property
    def shard_map(self) -> ShardMap | None:
        """This process's shard map, on a voter host or a learner. None on a learner that has not received one."""
        return self._map or self.followed_map

    def take_map(self) -> ShardMap | None:
        """Return the map for the driver to persist, or None if it has not changed since the last call."""
        taken, self._unpersisted = self._unpersisted, None
        if taken is not None:
            self._persisting.append(self._waiting)
            self._waiting = []
        return taken

    def map_persisted(self, event: ShardMapPersisted) -> None:
        """Answer the requests that waited for the oldest map from ``take_map``, which is now durable."""
        for connection, request_id in self._persisting.pop(0):
            self._outbox.reply(connection, AddressReply(request_id))

    def take_addresses(self) -> tuple[HostAddress, ...] | None:
        """Return the addresses of all other voter hosts, or None if the map has not changed since the last call."""
        if not self.has_changed or self._map is None:
            return None
        self.has_changed = False
        return tuple(address for address in self._map.hosts if address.host != self._host)

    @property
    def present(self) -> ShardMap | None:
        """The map for clients: the stored map, updated with the committed configurations of the local replicas."""
        if self._map is None or not self._voters:
            return self._map
        indexes = tuple((shard, voter.raft.committed_membership[0]) for shard, voter in self._voters.items())
        known, present = self._present
        if present is None or known != indexes:
            present = attrs.evolve(self._map, shards=self.present_shards())
            self._present = (indexes, present)
        return present

    def as_of(self, now_us: int) -> ShardMap:
        """Return the present map of a voter host, with each maintenance period reduced to what remains at
        ``now_us``.
        """
        present = self.present
        assert present is not None, "a voter host must have a shard map"
        marks = self._marks(present, now_us)
        return present if marks == present.marks else attrs.evolve(present, marks=marks)

    def _marks(self, stored: ShardMap, now_us: int) -> tuple[Mark, ...]:
        passed_ms = max(0, now_us - self.marked_us) // 1000
        return tuple(
            attrs.evolve(mark, value=max(0, mark.value - passed_ms)) if mark.kind is MarkKind.AWAY else mark
            for mark in stored.marks
        )

    def allow_splits_by_default(self, now_us: int) -> bool:
        """Enable automatic splits in a hash-partitioned cluster that has no such setting. Returns whether a turn is
        needed.

        This default is stored with version 0, so any operator's setting replaces it, even if that setting arrives
        later.
        """
        stored = self._map
        if stored is None or stored.partitioning is not Partitioning.HASH:
            return False
        if any(mark.kind is MarkKind.RESHAPE for mark in stored.marks):
            return False
        self._store_changes(stored, (Mark(MarkKind.RESHAPE, NO_HOST, 0, 1),), now_us)
        return self.has_changed

    def expire_marks(self, now_us: int) -> None:
        """Persist the end of expired maintenance periods. Otherwise a restart would begin them again."""
        if self._map is not None:
            self._store_changes(self._map, (), now_us)

    def redirect_target(self, shard: ShardId, former_leader: HostId) -> HostId:
        """Return the host to which to redirect a client for a shard that has no local replica.

        The client's own map may list none of the current voters. So unless ``former_leader`` is a connected voter,
        another connected voter from the stored map is preferred.
        """
        known = None if self._map is None else self._map.shard_by_id(shard)
        if known is None or not known.membership_index:
            return former_leader
        voters = [known.membership.host_of(replica) for replica in known.membership.voters]
        linked = [host for host in voters if host in self.linked]
        return former_leader if former_leader in linked or not linked else linked[0]

    def present_shards(self) -> tuple[Shard, ...]:
        """Return the shards of the stored map, each with the latest configuration that this host knows to be committed.

        A client that gets two configurations of a shard uses the one with the higher index. Uncommitted configurations
        are left out, because a lost one may have a higher index than its successors.
        """
        return () if self._map is None else tuple(map(self._present_shard, self._map.shards))

    def _present_shard(self, shard: Shard) -> Shard:
        voter = self._voters.get(shard.shard)
        if voter is None:
            return shard
        index, membership = voter.raft.committed_membership
        if not membership.voters or not all(self.knows(member.host) for member in membership.members):
            return shard
        return attrs.evolve(shard, membership=membership, membership_index=index)


def _with_ranges_of(later: ShardMap, stored: ShardMap, present: ShardMap) -> ShardMap:
    """Return ``stored`` with the splits of ``later`` applied. New shards get their parent's configuration in
    ``present``.

    Existing shards keep their stored configuration. The store would treat a newer one that includes this host as an
    initial configuration, and create an empty voter. Raises ``ValueError`` if the splits do not produce the ranges of
    ``later``.
    """
    split = present.with_splits(later.splits, later.epoch)
    if [each.key_range for each in split.shards] != [each.key_range for each in later.shards]:
        raise ValueError("its splits do not explain its ranges")
    shards = [attrs.evolve(stored.shard_by_id(each.shard) or each, key_range=each.key_range) for each in split.shards]
    return attrs.evolve(split, shards=tuple(shards))
