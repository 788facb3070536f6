"""Finds and downloads replicas for backup and recovery. Contacts each process directly, as there may be no leader."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import attrs

from shardraft.admin.procedure import Outcome, Procedure, Receive, Send, expect, listed, request_all, request_one
from shardraft.errors import Conflict, Unavailable
from shardraft.requests import MapReply, MapRequest, StatusReply, StatusRequest
from shardraft.requests.error_texts import Reason, has_reason, is_cluster_mismatch
from shardraft.requests.recovery import FetchRequest, HoldSplitsRequest, InventoryRequest, RecoveryReply, ReplicaInfo
from shardraft.shards.marks import expected_learners, newest
from shardraft.shards.shard_map import ShardMap
from shardraft.types import HostId, Index, ShardId, is_endpoint, is_url

CHUNKS_IN_FLIGHT_MAX: Final = 4
_REQUESTS: Final = (MapRequest(0), StatusRequest(0), InventoryRequest(0))


@attrs.frozen(slots=True)
class Node:
    """A reachable host or learner. ``holdings`` describes its replicas."""

    host: HostId
    endpoint: str
    map_reply: MapReply
    holdings: tuple[ReplicaInfo, ...]
    leads: frozenset[ShardId] = frozenset()

    @property
    def is_learner(self) -> bool:
        return self.map_reply.shard_map.host_by_id(self.host) is None

    @property
    def name(self) -> str:
        return f"learner {self.host}" if self.is_learner else f"host {self.host}"


@attrs.frozen(slots=True)
class Inventory:
    """The reachable processes of a cluster, and their shard maps merged into one."""

    shard_map: ShardMap
    nodes: dict[HostId, Node]
    used_epoch: int = 0
    """The highest shard map epoch known to be assigned to a split.

    It can exceed the epoch of every map, because a cancelled split consumes an epoch without changing the map.
    """

    @property
    def endpoints(self) -> list[str]:
        return [node.endpoint for node in self.nodes.values()]

    @property
    def hosts(self) -> list[HostId]:
        """The reachable voter hosts."""
        return sorted(host for host, node in self.nodes.items() if not node.is_learner)

    @property
    def unreachable_hosts(self) -> list[HostId]:
        return [each.host for each in self.shard_map.hosts if each.host not in self.nodes]

    @property
    def unreachable_learners(self) -> list[HostId]:
        known = {each.host for node in self.nodes.values() for each in node.map_reply.learners}
        return sorted(known.union(expected_learners(self.shard_map.marks)) - self.nodes.keys())

    @property
    def holdings(self) -> list[ReplicaInfo]:
        return [held for _, node in sorted(self.nodes.items()) for held in node.holdings]

    @property
    def filled_holdings(self) -> list[ReplicaInfo]:
        """The replicas that can create a snapshot, which excludes those that still await their state after a split."""
        return [each for each in self.holdings if not each.awaits_split_state]


def take_inventory(endpoints: Sequence[str], *, stale: bool = False) -> Procedure[Inventory]:
    """Query the endpoints and every process that they report. Raises ``Unavailable`` if none is reachable.

    Raises ``Conflict`` if the endpoints belong to different clusters. A stranded learner beside the restored cluster
    only counts as unreachable, unless the inventory is for a ``stale`` backup, which may be meant to save its data.
    """
    nodes: dict[HostId, Node] = {}
    shard_map: ShardMap | None = None
    queue = list(dict.fromkeys(endpoints))
    seeds = set(endpoints)
    queried: set[str] = set()
    failures = []
    while queue:
        queried.update(queue)
        discovered: set[str] = set()
        peers: set[str] = set()
        for endpoint, outcomes in (yield from _query(queue)).items():
            try:
                node = _node_of(endpoint, outcomes)
            except Unavailable as error:
                if endpoint in seeds and isinstance(outcomes[0], Unavailable):
                    _check_cluster(outcomes[0], stale=stale)
                if isinstance(reply := outcomes[0], MapReply):
                    peers.update(each.endpoint for each in reply.shard_map.hosts)
                failures.append(str(error))
                continue
            theirs = node.map_reply.shard_map
            shard_map = theirs if shard_map is None else shard_map.joined_with(theirs)
            if not is_url(endpoint):  # A URL does not identify a host: the next connection may reach another host.
                nodes.setdefault(node.host, node)
            discovered.update(each.endpoint for each in theirs.hosts)
            discovered.update(each.endpoint for each in node.map_reply.learners)
        if shard_map is None:
            # An empty host refuses the inventory, and has chosen no cluster. Its peers count as given endpoints.
            discovered = peers
            seeds |= peers
        queue = sorted(filter(is_endpoint, discovered - queried))
    if shard_map is None or not nodes:
        raise Unavailable(f"no host can be reached ({'; '.join(dict.fromkeys(failures))})")
    marks = newest(mark for node in nodes.values() for mark in node.map_reply.shard_map.marks)
    return Inventory(attrs.evolve(shard_map, marks=marks), nodes)


def _check_cluster(error: Unavailable, *, stale: bool) -> None:
    """Raise ``Conflict`` if the ``error`` of a given endpoint leaves open which cluster the caller means."""
    # The router binds to the first cluster that replies, and refuses endpoints of other clusters. The order of the
    # replies must not decide which cluster is recovered. Only stranded learners always come last.
    if is_cluster_mismatch(error):
        advice = "correct them, and give only the addresses of hosts that still have their data"
        raise Conflict(f"the endpoints belong to different clusters: {advice} ({error})") from error
    if stale and has_reason(error, Reason.STRANDED_ENDPOINT):
        advice = "give only stranded learners to save their data, or leave them out to save the restored cluster"
        raise Conflict(f"the endpoints belong to different clusters: {advice} ({error})") from error


def _query(endpoints: Sequence[str]) -> Procedure[dict[str, list[Outcome]]]:
    sent = []
    for endpoint in endpoints:
        for request in _REQUESTS:
            sent.append(Send(endpoint, request))
            yield sent[-1]
    outcomes: dict[str, list[Outcome]] = {}
    for send, outcome in zip(sent, (yield Receive(sent)), strict=True):
        outcomes.setdefault(send.endpoint, []).append(outcome)
    return outcomes


def _node_of(endpoint: str, outcomes: list[Outcome]) -> Node:
    map_reply, status, inventory = outcomes
    holdings = expect(inventory, RecoveryReply).holdings
    reply = expect(status, StatusReply)
    leads = frozenset(each.shard for each in reply.shards if each.role == "leader")
    return Node(reply.host, endpoint, expect(map_reply, MapReply), holdings, leads)


def catch_up_warnings(found: Inventory, sources: Mapping[ShardId, ReplicaInfo]) -> list[str]:
    """Return a warning for each process that is the source of a shard, but has never caught up on it."""
    doubtful: dict[HostId, list[ShardId]] = {}
    for shard, source in sorted(sources.items()):
        if source.host and not source.has_caught_up:
            doubtful.setdefault(source.host, []).append(shard)
    warnings = []
    for host, shards in doubtful.items():
        name = f"learner {host}" if found.shard_map.host_by_id(host) is None else f"host {host}"
        warnings.append(
            f"warning: {name} never caught up on shards {listed(shards, ',')}, so writes of any age may be missing"
        )
    return warnings


def hold_splits(found: Inventory, *, is_held: bool) -> Procedure[None]:
    """Make the reachable hosts refuse splits (``is_held``), or allow them again. Repeating the call renews the hold.

    Errors are ignored, so callers must still expect a split.
    """
    if found.shard_map.may_split:
        yield from request_all([found.nodes[host].endpoint for host in found.hosts], HoldSplitsRequest(0, is_held))


def fetch_snapshot(
    endpoint: str,
    shard: ShardId,
    index_min: Index,
    take: Callable[[int, bytes], Procedure[None]],
) -> Procedure[RecoveryReply]:
    """Download a snapshot at ``index_min`` or later, and pass each chunk and its number to ``take``.

    Returns the first reply, which has the snapshot's index and term.
    """
    first = yield from request_one(endpoint, FetchRequest(0, shard, 0, index_min), RecoveryReply)
    yield from take(0, first.data)
    yield from fetch_chunks(endpoint, shard, first, 1, take)
    return first


def fetch_chunks(
    endpoint: str, shard: ShardId, first: RecoveryReply, start: int, take: Callable[[int, bytes], Procedure[None]]
) -> Procedure[None]:
    """Download the snapshot that began with the reply ``first``, from chunk ``start`` to its end."""
    in_flight: deque[Send] = deque()
    for number in range(start, first.chunks):
        while len(in_flight) < min(CHUNKS_IN_FLIGHT_MAX, first.chunks - number):
            in_flight.append(Send(endpoint, FetchRequest(0, shard, number + len(in_flight), fetch_id=first.fetch_id)))
            yield in_flight[-1]
        (outcome,) = yield Receive([in_flight.popleft()])
        if not isinstance(outcome, RecoveryReply) and in_flight:
            yield Receive(list(in_flight))  # Otherwise the caller's next request would wait behind these chunks.
        yield from take(number, expect(outcome, RecoveryReply).data)
