"""How a process gets its data directory: made once, opened ever after, refused when it is not its own."""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

import attrs

from shardraft.errors import StorageError
from shardraft.host.identity.guard import IdentityGuard, JoinPolicy
from shardraft.host.identity.record import IdentityRecord, record_at_start
from shardraft.host.identity.rejoin import RejoinPlan, install
from shardraft.host.ports import Recovered
from shardraft.server.options import ServerOptions
from shardraft.server.peer_book import PeerBook
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft.storage.directory import DataDirectory
from shardraft.storage.identity import check_directory, create_data_directory, discard_unused, has_identity
from shardraft.storage.identity_record import read_record, write_record
from shardraft.storage.store import DiskStore, open_store
from shardraft.types import HostId

VOTERS: Final = 3
"""Of each shard of a new cluster, however many hosts it has."""
VOTERS_BEFORE: Final = 5
"""The same where an earlier program made the cluster. Five hosts then begin with another map, so the id differs."""


def cluster_id_of(options: ServerOptions, voters_max: int = VOTERS) -> bytes:
    """The 16-byte id of the cluster that these options describe; the same on every one of its hosts.

    Endpoints are left out: a host may move. Two clusters on one network differ by their token.
    """
    hosts = ",".join(str(host) for host, _ in sorted(options.peers))
    text = f"{options.cluster_token}|{hosts}|{options.shards}|{options.partitioning.name}"
    if len(options.peers) > voters_max:
        text += f"|{voters_max}"
    return hashlib.blake2b(text.encode(), digest_size=16).digest()


def shard_map_of(options: ServerOptions, cluster_id: bytes) -> ShardMap:
    """The map with which a cluster begins; each host makes the same one from the same options."""
    hosts = tuple(HostAddress(host, str(endpoint)) for host, endpoint in sorted(options.peers))
    voters_max = VOTERS if cluster_id == cluster_id_of(options) else VOTERS_BEFORE
    return ShardMap.bootstrap(cluster_id, hosts, options.shards, options.partitioning, voters_max=voters_max)


def open_voter_store(options: ServerOptions) -> tuple[DiskStore, Recovered]:
    """Open the data directory of a voter host, making it if there is none yet.

    Raises ``StorageError`` with what to do when the directory is blank under a known id, foreign or damaged.
    """
    if is_first_start(options.data_dir):
        create_data_directory(options.data_dir, cluster_id_of(options), options.host)
    cluster_id = _kept_cluster_id(options)
    store = open_store(options.data_dir, cluster_id=cluster_id, host=options.host, limits=options.config.limits)
    recovered = store.recover()
    book = PeerBook(options.data_dir)
    shard_map = recovered.shard_map
    if shard_map is None:
        recovered = _keep(store, shard_map_of(options, cluster_id))
    else:
        # Hosts may listen elsewhere than before. Which hosts there are, later changes have said.
        moved = _with_places(shard_map, _moved_peers(options, shard_map, book.given))
        recovered = recovered if moved == shard_map else _keep(store, moved)
    # The map first: after a crash in between, the same peers have moved once more.
    book.give({host: str(endpoint) for host, endpoint in options.peers})
    return store, recovered


def _moved_peers(options: ServerOptions, shard_map: ShardMap, last: dict[HostId, str] | None) -> dict[HostId, str]:
    """The peers whose addresses count for more than the map: those that differ from the list of the last start.

    The others stand there since the cluster was made, and an operator may have told the map a later address. Without
    a last list all of them count if this host itself has moved: its whole cluster may have, while it was upgraded.
    """
    given = {host: str(endpoint) for host, endpoint in options.peers}
    if last is not None:
        return {host: endpoint for host, endpoint in given.items() if endpoint != last.get(host)}
    if DataDirectory(options.data_dir).restored.exists():
        return given  # The map has the addresses of the cluster that was saved.
    own = shard_map.host_by_id(options.host)
    has_moved = own is not None and own.endpoint not in (str(options.place), given.get(options.host))
    return given if has_moved else {}


def _keep(store: DiskStore, shard_map: ShardMap) -> Recovered:
    store.save_shard_map(shard_map)
    return store.recover()


def _with_places(shard_map: ShardMap, endpoints: dict[HostId, str]) -> ShardMap:
    hosts = tuple(HostAddress(place.host, endpoints.get(place.host, place.endpoint)) for place in shard_map.hosts)
    return attrs.evolve(shard_map, hosts=hosts)


async def open_joining_store(
    options: ServerOptions, hear: Callable[[], Awaitable[ShardMap]]
) -> tuple[DiskStore, Recovered]:
    """Open the data directory of a voter host that came to a running cluster; ``hear`` asks that for the map.

    Raises ``StorageError`` for a directory that is not its own, and for an id that holds replicas already.
    """
    heard = None
    if is_first_start(options.data_dir):
        heard = await hear()
        _lost_its_disk(options, heard)
        create_data_directory(options.data_dir, heard.cluster_id, options.host)
    store = open_store(options.data_dir, cluster_id=None, host=options.host, limits=options.config.limits)
    recovered = store.recover()
    shard_map = recovered.shard_map
    if shard_map is None:
        heard = heard or await hear()
        if _lost_its_disk(options, heard):
            write_record(options.data_dir, IdentityRecord(emptied_from=b""))
        others = [place for place in heard.hosts if place.host != options.host]
        own = HostAddress(options.host, str(options.place))
        shard_map = attrs.evolve(
            heard,
            hosts=tuple(sorted([*others, own], key=lambda place: place.host)),
            # A replica of its own is made when a leader speaks to it.
            shards=tuple(shard.without(options.host) for shard in heard.shards),
        )
    moved = _with_places(shard_map, {options.host: str(options.place)})
    return store, (recovered if moved == recovered.shard_map else _keep(store, moved))


def _lost_its_disk(options: ServerOptions, shard_map: ShardMap) -> bool:
    """An id that votes and has no disk is a host that lost its disk, and with it votes that it gave.

    One that is only staging never voted: it was added before it ran. If it did run, those who met it refuse it.
    Raises ``StorageError`` instead of returning True, unless the host may rejoin.
    """
    for shard in shard_map.shards_on(options.host):
        membership = shard.membership
        if membership.replica_on(options.host) not in membership.staging:
            if options.rejoin_if_empty:
                return True
            raise StorageError(
                f"host {options.host} votes in that cluster already, and {options.data_dir} is empty: bring back its "
                "data directory, add --rejoin-if-empty, or start under an id that was never used and replace "
                f"host {options.host} by it"
            )
    return False


def _kept_cluster_id(options: ServerOptions) -> bytes:
    """The id in the directory, which must follow from the options unless a restore drew it."""
    directory = DataDirectory(options.data_dir)
    cluster_id = check_directory(directory, None, None).cluster_id
    if directory.restored.exists() or cluster_id in (cluster_id_of(options), cluster_id_of(options, VOTERS_BEFORE)):
        return cluster_id
    record = read_record(options.data_dir)
    if record is not None and record.directory.generation:
        return cluster_id  # The host has rejoined, and its cluster may be a restored one.
    raise StorageError(
        f"{directory.path} belongs to another cluster than these options describe: it was made with other --peer ids, "
        "--shards, --partitioning or --cluster; give those again (addresses may change), or another --data-dir"
    )


def open_learner_store(options: ServerOptions, cluster_id: bytes | None) -> tuple[DiskStore, Recovered]:
    """Open the data directory of a learner, or make it for the cluster that its parent named (None: it exists)."""
    if cluster_id is not None:
        create_data_directory(options.data_dir, cluster_id, options.host)
    store = open_store(options.data_dir, cluster_id=cluster_id, host=options.host, limits=options.config.limits)
    return store, store.recover()


def open_guard(options: ServerOptions, recovered: Recovered, book: PeerBook, random: Random) -> IdentityGuard:
    """Load the directory's identity, or create it. Raises ``StorageError``."""
    stored = read_record(options.data_dir)
    record = record_at_start(stored, recovered, has_met_peers=bool(book.met.in_order()))
    if record != stored:
        write_record(options.data_dir, record)
    founders = tuple(host for host, _ in options.peers)
    policy = JoinPolicy(founders=founders, may_found=not options.no_bootstrap, may_rejoin=options.rejoin_if_empty)
    save = partial(write_record, options.data_dir)
    return IdentityGuard(options.host, record, policy, book.met, book.meet, save, random)


def prepare_rejoin(options: ServerOptions, plan: RejoinPlan) -> None:
    """Replace a pending directory with the one of ``plan``. A crash before the last step leaves it pending."""
    data_dir, record = options.data_dir, plan.record
    write_record(data_dir, IdentityRecord(directory=record.directory, emptied_from=record.founding_id))
    discard_unused(data_dir)
    # Opening the store counts as a start, so the host's first real one is generation + 1.
    create_data_directory(data_dir, plan.shard_map.cluster_id, options.host, record.directory.generation - 1)
    store = open_store(data_dir, cluster_id=None, host=options.host, limits=options.config.limits)
    try:
        store.recover()
        install(plan, store)
    finally:
        store.close()
    write_record(data_dir, record)


def is_first_start(data_dir: Path) -> bool:
    """Whether the directory was never used: then it is made, and a learner hears first which cluster it joins.

    Raises ``StorageError`` for one that holds part of a backup.
    """
    if DataDirectory(data_dir).restoring.exists():
        raise StorageError(f"the restore into {data_dir} was not finished: run shardraft restore again")
    return not has_identity(data_dir)
