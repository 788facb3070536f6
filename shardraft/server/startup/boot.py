"""Creates a process's data directory on its first start, and opens and validates it on later starts."""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from random import Random

import attrs

from shardraft.errors import StorageError
from shardraft.host.identity.guard import IdentityGuard, JoinPolicy
from shardraft.host.identity.record import IdentityRecord, record_at_start
from shardraft.host.identity.rejoin import RejoinPlan, install
from shardraft.host.ports import Recovered
from shardraft.levels import FEATURE_LEVEL
from shardraft.server.network.peer_book import PeerBook
from shardraft.server.options import ServerOptions
from shardraft.server.startup.clock_record import announce_start
from shardraft.server.startup.permits import consume_permit
from shardraft.shards.founding import FOUNDING_VOTERS
from shardraft.shards.parts import DRAWN_ID_MAX, DRAWN_ID_MIN
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft.storage.directory import DataDirectory, DirectoryLock
from shardraft.storage.identity import (
    check_directory,
    create_data_directory,
    discard_unused,
    has_identity,
    read_identity_file,
)
from shardraft.storage.identity_record import read_record, write_record
from shardraft.storage.state.pages import OnChecked
from shardraft.storage.store import DiskStore, open_store
from shardraft.types import HostId


def cluster_id_of(options: ServerOptions, voters: int | None = None) -> bytes:
    """Return the 16-byte cluster id that ``options`` imply. All hosts of a cluster compute the same id.

    Endpoints are not part of the id, because hosts may move. The token distinguishes two clusters on one network.
    ``voters`` overrides the option. It is part of the id, because founders with different maps must never meet.
    """
    voters_max = voters or options.voters
    hosts = ",".join(str(host) for host, _ in sorted(options.peers))
    text = f"{options.cluster_token}|{hosts}|{options.shards}|{options.partitioning.name}"
    if len(options.peers) > voters_max:
        text += f"|{voters_max}"
    return hashlib.blake2b(text.encode(), digest_size=16).digest()


def shard_map_of(options: ServerOptions, cluster_id: bytes) -> ShardMap:
    """Return the initial shard map. Each host computes the same map from the same options."""
    hosts = tuple(HostAddress(host, str(endpoint)) for host, endpoint in sorted(options.peers))
    voters_max = _founding_voters(options, cluster_id) or max(FOUNDING_VOTERS)
    return ShardMap.bootstrap(cluster_id, hosts, options.shards, options.partitioning, voters_max=voters_max)


def _founding_voters(options: ServerOptions, cluster_id: bytes) -> int | None:
    """Return the lowest ``--voters`` with which ``options`` give ``cluster_id``, or None if there is none."""
    return next((voters for voters in FOUNDING_VOTERS if cluster_id == cluster_id_of(options, voters)), None)


def is_voters_option_ignored(options: ServerOptions, shard_map: ShardMap | None) -> bool:
    """Returns whether ``--voters`` asks for more voters than the cluster has, or was founded with."""
    if shard_map is None or options.voters == min(FOUNDING_VOTERS):
        return False
    founding = _founding_voters(options, shard_map.cluster_id) or options.voters
    return min(founding, *(len(shard.membership.voters) for shard in shard_map.shards)) < options.voters


def open_voter_store(options: ServerOptions, on_checked: OnChecked = None) -> tuple[DiskStore, Recovered]:
    """Open the data directory of a voter host, and create it on the first start.

    Raises ``StorageError``, with advice for the operator, if the directory has lost its contents, belongs to another
    host or cluster, or is damaged.
    """
    if is_first_start(options.data_dir):
        create_data_directory(options.data_dir, cluster_id_of(options), options.host)
    cluster_id = _stored_cluster_id(options)
    nonce, limits = None if options.local is None else announce_start(options.data_dir), options.config.limits
    store = open_store(
        options.data_dir,
        cluster_id=cluster_id,
        host=options.host,
        boot_nonce=nonce,
        limits=limits,
        on_checked=on_checked,
    )
    recovered = store.recover()
    book = PeerBook(store.pinned_path, store.check_directory)
    shard_map = recovered.shard_map
    if shard_map is None:
        if len(options.peers) == 1 and not options.no_bootstrap:
            # The only founder has nobody to agree with, and its first request may need the current level.
            store.raise_level(min(FEATURE_LEVEL, options.level_hold))
        recovered = _persist_map(store, shard_map_of(options, cluster_id))
    else:
        # The options may update addresses. The set of hosts comes from the stored map, which includes later changes.
        moved = _with_addresses(shard_map, _moved_peers(options, shard_map, book.peer_list))
        if book.is_restored and book.peer_list is None:
            book.add_fallbacks({each.host: each.endpoint for each in shard_map.hosts if each not in moved.hosts})
        recovered = recovered if moved == shard_map else _persist_map(store, moved)
    # Persist the --peer list after the map, so that a crash in between only repeats the address update.
    book.save_peer_list({host: str(endpoint) for host, endpoint in options.peers})
    return store, recovered


def _moved_peers(options: ServerOptions, shard_map: ShardMap, last: dict[HostId, str] | None) -> dict[HostId, str]:
    """Return the --peer addresses that override the shard map: those that changed since the last start.

    An unchanged address may date from the cluster's creation, and an operator may have stored a newer one in the map.
    If no previous list is stored (``last`` is None), all addresses override the map if this host's own address has
    changed, because the whole cluster may have moved during an upgrade.
    """
    given = {host: str(endpoint) for host, endpoint in options.peers}
    if last is not None:
        return {host: endpoint for host, endpoint in given.items() if endpoint != last.get(host)}
    if DataDirectory(options.data_dir).restored.exists():
        return given  # The restored addresses remain as fallbacks (``restored_addresses``).
    own = shard_map.host_by_id(options.host)
    has_moved = own is not None and own.endpoint not in (str(options.address), given.get(options.host))
    return given if has_moved else {}


def _persist_map(store: DiskStore, shard_map: ShardMap) -> Recovered:
    store.save_shard_map(shard_map)
    return store.recover()


def _with_addresses(shard_map: ShardMap, endpoints: dict[HostId, str]) -> ShardMap:
    hosts = tuple(
        HostAddress(address.host, endpoints.get(address.host, address.endpoint)) for address in shard_map.hosts
    )
    return attrs.evolve(shard_map, hosts=hosts)


async def open_joining_store(
    options: ServerOptions,
    fetch_map: Callable[[], Awaitable[ShardMap]],
    on_checked: OnChecked = None,
) -> tuple[DiskStore, Recovered]:
    """Open the data directory of a voter host that joins a running cluster.

    ``fetch_map`` requests the cluster's shard map, and is called only if none is in use. Raises ``StorageError`` if the
    directory belongs to another host, or if it is empty although this host id is already a voter.
    """
    fetched = None
    if not is_first_start(options.data_dir) and _is_unused_founder(options.data_dir):
        fetched = await fetch_map()
        _discard_other_founding(options, fetched.cluster_id)
    if is_first_start(options.data_dir):
        fetched = fetched or await fetch_map()
        _lost_its_disk(options, fetched)
        create_data_directory(options.data_dir, fetched.cluster_id, options.host)
    store = open_store(
        options.data_dir,
        cluster_id=None,
        host=options.host,
        limits=options.config.limits,
        on_checked=on_checked,
    )
    recovered = store.recover()
    shard_map = recovered.shard_map
    if shard_map is None:
        fetched = fetched or await fetch_map()
        if _lost_its_disk(options, fetched):
            _save_record(store, IdentityRecord(emptied_from=b""))
        others = [address for address in fetched.hosts if address.host != options.host]
        own = HostAddress(options.host, str(options.address))
        shard_map = attrs.evolve(
            fetched,
            hosts=tuple(sorted([*others, own], key=lambda address: address.host)),
            # This host's replicas are created when their leaders first contact it.
            shards=tuple(shard.without(options.host) for shard in fetched.shards),
        )
    moved = _with_addresses(shard_map, {options.host: str(options.address)})
    return store, (recovered if moved == recovered.shard_map else _persist_map(store, moved))


def _is_unused_founder(data_dir: Path) -> bool:
    """Returns whether the directory was created with ``--peer``, and has never belonged to a cluster."""
    record, book = read_record(data_dir), PeerBook(data_dir)
    if record is None or record.founding_id or record.emptied_from is not None or book.is_restored:
        return False
    return len(book.peer_list or ()) > 1 and not book.incarnations.sorted_starts()


def _discard_other_founding(options: ServerOptions, cluster_id: bytes) -> None:
    """Discard an unused directory with another cluster id, so that a host with a wrong ``--peer`` list can join."""
    directory = DataDirectory(options.data_dir)
    lock = DirectoryLock(directory)
    try:
        # Check again under the lock, because another process may have used the directory meanwhile.
        if (
            _is_unused_founder(options.data_dir)
            and check_directory(directory, None, options.host).cluster_id != cluster_id
        ):
            discard_unused(options.data_dir)
    finally:
        lock.release()


def _lost_its_disk(options: ServerOptions, shard_map: ShardMap) -> bool:
    """Returns whether this host, whose directory is empty, is a voter in ``shard_map``, and so has lost its votes.

    A staging replica does not count: it has never voted, and its host may have been added before its first start. If
    that host did run before, the peers that saw it reject it. Raises ``StorageError`` instead of returning True, unless
    ``rejoin_if_empty`` is set.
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


def _stored_cluster_id(options: ServerOptions) -> bytes:
    """Return the directory's cluster id.

    Raises ``StorageError`` if it does not match the options, unless the directory was restored or the host has
    rejoined.
    """
    directory = DataDirectory(options.data_dir)
    cluster_id = check_directory(directory, None, None).cluster_id
    if directory.restored.exists() or cluster_id == cluster_id_of(options):
        return cluster_id
    record = read_record(options.data_dir)
    voters = _founding_voters(options, cluster_id)
    if voters is not None and (record is None or record.founding_id):
        return cluster_id  # The option applies only at the founding. Early versions founded with five voters.
    if record is not None and record.directory.generation:
        # A host that has rejoined may have adopted the id of a restored cluster, which the options do not imply.
        return cluster_id
    if voters is not None:
        raise StorageError(
            f"{directory.path} was created with --voters {voters}, and has no data yet: empty the directory if the "
            f"other founders have --voters {options.voters}, and otherwise give --voters {voters} again"
        )
    if record is not None and not record.founding_id and record.emptied_from is None:
        remedy = "It has no data yet, so you can also empty it"
    else:
        remedy = (
            "To add hosts, restore the original --peer list here, and start the new hosts with --join. Stop those "
            "that have a longer list, because they may found a second cluster"
        )
    raise StorageError(
        f"{directory.path} belongs to another cluster than these options describe: it was made with other --peer ids, "
        "--shards, --partitioning or --cluster; give those again (addresses may change), or another --data-dir. "
        f"{remedy}"
    )


def stored_or_drawn_id(data_dir: Path, random: Random) -> HostId:
    """Return the id of a learner without ``--id``. A drawn id is stored when the directory is created.

    Raises ``StorageError``.
    """
    identity = read_identity_file(DataDirectory(data_dir).identity)
    if identity is None:
        return random.randint(DRAWN_ID_MIN, DRAWN_ID_MAX)
    book = PeerBook(data_dir)
    if book.peer_list or book.is_restored or book.incarnations.sorted_starts():
        raise StorageError(f"{data_dir} belongs to voter host {identity.host}: give the learner another --data-dir")
    return identity.host


def open_learner_store(
    options: ServerOptions, cluster_id: bytes | None, on_checked: OnChecked = None
) -> tuple[DiskStore, Recovered]:
    """Open the data directory of a learner.

    On the first start, pass the parent's ``cluster_id`` to create the directory. Pass None if it already exists.
    """
    if cluster_id is not None:
        create_data_directory(options.data_dir, cluster_id, options.host, parts=options.parts)
    store = open_store(
        options.data_dir,
        cluster_id=cluster_id,
        host=options.host,
        limits=options.config.limits,
        on_checked=on_checked,
    )
    store.is_quota_strict = True
    return store, store.recover()


def _save_record(store: DiskStore, record: IdentityRecord) -> None:
    store.check_directory()
    write_record(store.pinned_path, record)
    if record.founding_id:
        consume_permit(store.pinned_path)


def open_guard(
    options: ServerOptions, store: DiskStore, recovered: Recovered, book: PeerBook, random: Random
) -> IdentityGuard:
    """Load the directory's identity, or create it. Raises ``StorageError``."""
    stored = read_record(store.pinned_path)
    record = record_at_start(stored, recovered, has_met_peers=bool(book.incarnations.sorted_starts()))
    if record != stored:
        _save_record(store, record)
    elif record.founding_id:
        consume_permit(store.pinned_path)  # A rejoin or a restore has written the record.
    founders = tuple(host for host, _ in options.peers)
    policy = JoinPolicy(founders=founders, may_found=not options.no_bootstrap, may_rejoin=options.rejoin_if_empty)
    save = partial(_save_record, store)
    is_learner = bool(options.parents)
    return IdentityGuard(options.host, record, policy, book.incarnations, book.check_start, save, random, is_learner)


def prepare_rejoin(options: ServerOptions, plan: RejoinPlan) -> None:
    """Replace the data directory of an emptied host with the one that ``plan`` describes, to rejoin the cluster.

    The founding id is written last, so after a crash in between, the host still belongs to no cluster and must rejoin.
    """
    data_dir, record = options.data_dir, plan.record
    write_record(data_dir, IdentityRecord(directory=record.directory, emptied_from=record.founding_id))
    discard_unused(data_dir)
    # Opening the store below increments the incarnation. Start from generation - 1, so that the host first serves with
    # the incarnation generation + 1.
    create_data_directory(data_dir, plan.shard_map.cluster_id, options.host, record.directory.generation - 1)
    store = open_store(data_dir, cluster_id=None, host=options.host, limits=options.config.limits)
    try:
        store.recover()
        install(plan, store)
    finally:
        store.close()
    write_record(data_dir, record)


def is_first_start(data_dir: Path) -> bool:
    """Returns whether the data directory has never been used, and so must be created.

    Raises ``StorageError`` if it holds an unfinished restore, or this user may not read it.
    """
    try:
        is_restoring, is_used = DataDirectory(data_dir).restoring.exists(), has_identity(data_dir)
    except OSError as error:
        raise StorageError(f"{data_dir} cannot be read ({error.strerror}): check the disk and its owner") from error
    if is_restoring:
        raise StorageError(f"the restore into {data_dir} was not finished: run shardraft restore again")
    return not is_used
