"""Creates the data directories of a new cluster from a backup (docs/protocol/recovery.md, "Lineage")."""

from __future__ import annotations

import base64
import hashlib
import secrets
import shutil
import struct
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

import attrs

from shardraft.config import Limits
from shardraft.errors import InvalidArgument, StorageError
from shardraft.host.identity.record import IdentityRecord
from shardraft.host.ports import begin_recovery_epoch, empty_state
from shardraft.kv.state_machine import MachineState
from shardraft.levels import FEATURE_LEVEL
from shardraft.platform.durable import rename_file, replace_file
from shardraft.raft.membership import encode_membership
from shardraft.shards.founding import FOUNDING_ID_BYTES, RESTORED
from shardraft.shards.labels import HostLabel
from shardraft.shards.lineage import first_number
from shardraft.shards.marks import DRAIN_LOST, EXPECTATION_KINDS, MarkKind
from shardraft.shards.shard_map import HostAddress, Shard, ShardMap
from shardraft.storage.backup_file import Advance, Backup
from shardraft.storage.directory import DataDirectory, DirectoryLock
from shardraft.storage.identity import create_data_directory
from shardraft.storage.identity_record import RECORD_NAME, write_record
from shardraft.storage.restore_placement import Placement, locations_of, spread
from shardraft.storage.siblings import own_files
from shardraft.storage.store import DiskStore, open_store
from shardraft.types import NO_HOST, HostId, Index, Membership, ShardId

TICKET_SECONDS_MAX: Final = 24 * 3600
"""How long a restore ticket is valid. The first host's restore prints the ticket for the other hosts.

A ticket that is reused, say from a script, would give a second cluster the id, indexes and revisions of the first.
"""

_TICKET: Final = struct.Struct("<16sQ")
_TICKET_HASH_BYTES: Final = 6
_FIRST_TERM: Final = 1


@attrs.frozen(slots=True)
class Restore:
    """The parameters of one restore of a backup. All hosts of the new cluster must be restored with equal values."""

    backup: Backup
    hosts: tuple[HostAddress, ...]
    cluster_id: bytes
    created_us: int
    """The wall-clock time when the restore of the first host began.

    It determines the first index and revision (``start``).
    """

    @classmethod
    def generate(cls, backup: Backup, hosts: Sequence[HostAddress], wall_us: int) -> Restore:
        """Choose the parameters of a new restore, including a random cluster id. Only the first host does this."""
        return cls(backup, tuple(hosts), secrets.token_bytes(16), wall_us)

    @classmethod
    def from_ticket(cls, backup: Backup, hosts: Sequence[HostAddress], ticket: str, wall_us: int) -> Restore:
        """Return the restore that the first host generated, given the ``ticket`` that it printed.

        Raises ``InvalidArgument`` if the ticket is malformed or expired, or is for another backup or other host ids.
        """
        ticket = ticket.strip().lower()
        try:
            restore = cls(backup, tuple(hosts), *_TICKET.unpack(base64.b32decode(ticket.upper())[:-_TICKET_HASH_BYTES]))
        except (ValueError, struct.error):
            raise InvalidArgument(
                "invalid restore ticket: give the whole ticket that the restore of the first host printed"
            ) from None
        if restore.ticket != ticket:
            raise InvalidArgument(
                "the ticket is mistyped, or was issued for another backup or other --peer ids or addresses: "
                "use the same file, --peer, --processes and version of shardraft on every machine"
            )
        if wall_us - restore.created_us > TICKET_SECONDS_MAX * 1_000_000:
            raise InvalidArgument("the ticket is older than a day: restore all hosts again, the first without --ticket")
        return restore

    @property
    def ticket(self) -> str:
        """The restore ticket: a string that the operator passes to the other hosts, so that they use the same values.

        It encodes the cluster id and the creation time, with a hash that ties them to this backup, these host ids and
        the placement of the voters.
        """
        payload = _TICKET.pack(self.cluster_id, self.created_us)
        hosts = ",".join(str(address.host) for address in self.hosts).encode()
        if self.placed_hosts != self.hosts:
            hosts += b" partly placed"
        if self._placement != self._consecutive_placement:
            # The host ids imply the consecutive placement. Its hash must not change: founding ids derive from it.
            hosts += "".join(f" {','.join(map(str, voters))}" for voters in self._placement).encode()
        ticket_hash = hashlib.blake2b(payload + self.backup.digest + hosts, digest_size=_TICKET_HASH_BYTES).digest()
        return base64.b32encode(payload + ticket_hash).decode().lower()

    @property
    def founding_id(self) -> bytes:
        """The new cluster's founding id. Each host derives it from the restore ticket, so all agree without a vote."""
        return RESTORED + hashlib.blake2b(self.ticket.encode(), digest_size=FOUNDING_ID_BYTES - 1).digest()

    @property
    def start(self) -> Index:
        """The number from which the indexes and revisions of all restored shards continue."""
        highest = max(max(saved.state.last_applied, saved.state.revision) for saved in self.backup.shards)
        return first_number(highest, self.created_us)

    @property
    def placed_hosts(self) -> tuple[HostAddress, ...]:
        """The hosts that get replicas.

        A shard map lists dead hosts until an operator removes them. So if the host ids are those of the backup, skip
        the hosts that were not a voter of any shard or were declared lost. If a skipped host does start, the planner
        moves replicas to it.
        """
        old = self.backup.shard_map
        if {each.host for each in self.hosts} != {each.host for each in old.hosts}:
            return self.hosts
        active = {shard.membership.host_of(voter) for shard in old.shards for voter in shard.membership.voters}
        active -= {mark.host for mark in old.marks if mark.kind is MarkKind.DRAIN and mark.value == DRAIN_LOST}
        return tuple(each for each in self.hosts if each.host in active) or self.hosts

    @property
    def _bootstrap_map(self) -> ShardMap:
        old = self.backup.shard_map
        voters_max = 5 if any(len(shard.membership.voters) >= 5 for shard in old.shards) else 3
        return ShardMap.bootstrap(
            self.cluster_id, self.placed_hosts, len(old.shards), old.partitioning, old.slots, voters_max
        )

    @property
    def _consecutive_placement(self) -> Placement:
        return tuple(tuple(each.host for each in shard.membership.members) for shard in self._bootstrap_map.shards)

    @property
    def _placement(self) -> Placement:
        """The hosts of each shard. If there are enough, it keeps its number of voters, and gets at least three."""
        ids, sized = [each.host for each in self.placed_hosts], []
        for voters, shard in zip(self._consecutive_placement, self.backup.shard_map.shards, strict=True):
            wanted, first = max(3, len(shard.membership.voters)), ids.index(voters[0])
            sized.append(tuple((ids + ids)[first : first + wanted]) if wanted <= len(ids) else voters)
        return spread(tuple(sized), locations_of(self.placed_hosts, self.backup.shard_map))

    @property
    def shard_map(self) -> ShardMap:
        """The new cluster's shard map: the backup's shards, each spread over the failure domains."""
        old, new = self.backup.shard_map, self._bootstrap_map
        shards = tuple(
            Shard(shard.shard, shard.key_range, Membership.of(dict(enumerate(voters, 1))))
            for voters, shard in zip(self._placement, old.shards, strict=True)
        )
        marks = tuple(mark for mark in old.marks if mark.kind in (MarkKind.RESHAPE, *EXPECTATION_KINDS))
        new = attrs.evolve(new, epoch=old.epoch, hosts=self.hosts, shards=shards, marks=marks, splits=old.splits)
        # A machine that never starts after the restore cannot report its failure domain.
        labeled = [each for each in locations_of(self.hosts, old) if each.domain != each.machine]
        return new.with_labels(tuple(HostLabel(each.host, 1, each.domain) for each in labeled))

    def reduced_shards(self) -> list[ShardId]:
        """Return the shards that had over three voters, and get fewer than they had. The planner will not add those."""
        pairs = zip(self._placement, self.backup.shard_map.shards, strict=True)
        return [shard.shard for voters, shard in pairs if len(shard.membership.voters) > max(3, len(voters))]

    def bytes_on(self, host: HostId) -> int:
        """Return the total size of the snapshots that ``host`` restores."""
        held = {shard.shard for shard in self.shard_map.shards_on(host)}
        return sum(saved.size_bytes for saved in self.backup.shards if saved.state.shard in held)

    def fill(self, directory: Path, host: HostId, limits: Limits, advance: Advance) -> None:
        """Create the data directory of ``host`` from the backup. Raises ``StorageError``.

        No host can start from the directory until ``finish`` is called.
        """
        check_vacant(directory, host)
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        discard(directory)
        marker_text = f"from a backup of cluster {self.backup.shard_map.cluster_id.hex()}, from index {self.start} on\n"
        replace_file(DataDirectory(directory).restoring, marker_text.encode())
        create_data_directory(directory, self.cluster_id, host)
        write_record(directory, IdentityRecord(founding_id=self.founding_id))
        store = open_store(directory, cluster_id=self.cluster_id, host=host, limits=limits)
        try:
            self._install(store, host, advance)
        finally:
            store.close()

    def _install(self, store: DiskStore, host: HostId, advance: Advance) -> None:
        shard_map, start = self.shard_map, self.start
        store.raise_level(FEATURE_LEVEL)
        store.save_shard_map(shard_map)
        store.recover()
        for shard, saved in zip(shard_map.shards, self.backup.shards, strict=True):
            replica = shard.membership.replica_on(host)
            if not replica:
                continue
            if shard_map.ancestors_of(shard.shard):  # ``save_shard_map`` does not create shards that came from a split.
                store.create_replica(replica, empty_state(shard_map, shard.shard))
            for number, chunk in enumerate(self.backup.chunks_of(saved)):
                store.stage_chunk(shard.shard, number, chunk)
                advance(len(chunk))
            convert = partial(_restored_state, shard, start)
            store.install_snapshot(shard.shard, saved.state.last_applied, saved.state.last_applied_term, convert)
            store.reset_log(shard.shard, start, _FIRST_TERM)


def _restored_state(shard: Shard, start: Index, saved: MachineState) -> MachineState:
    """Convert a machine state from the backup into the first state of a new recovery epoch.

    Transactions in progress are dropped. So is the split state: the shard map records every completed split, and an
    unfinished split is abandoned.
    """
    state, membership = attrs.evolve(saved, splits=b"", transactions=b""), shard.membership
    return begin_recovery_epoch(
        state, start, _FIRST_TERM, encode_membership(membership), membership.members[-1].replica
    )


def check_vacant(directory: Path, host: HostId = NO_HOST) -> None:
    """Raise ``StorageError`` unless the directory is missing, is empty, or holds only an interrupted restore.

    The subdirectories of the siblings of ``host`` do not count.
    """
    if not directory.exists() or DataDirectory(directory).restoring.exists():
        return
    found = own_files(directory, host)
    if found:
        raise StorageError(
            f"{directory} is not empty ({found[0]} is there), and restore overwrites nothing: "
            "move it aside, or give another --data-dir"
        )


def finish(directory: Path) -> None:
    """Mark the restore of a directory as complete, so that a host can start from it."""
    paths = DataDirectory(directory)
    rename_file(paths.restoring, paths.restored)


def discard(directory: Path) -> None:
    """Delete the data of an unfinished restore, if there is one, to free its disk space.

    The ``restoring`` marker stays, so still no host can start from the directory.
    """
    paths = DataDirectory(directory)
    if not paths.restoring.exists():
        return
    lock = DirectoryLock(paths)
    try:
        for folder in (paths.log, paths.state, paths.snapshots):
            shutil.rmtree(folder, ignore_errors=True)
        for file in (paths.identity, paths.starting, paths.creating, directory / RECORD_NAME):
            file.unlink(missing_ok=True)
            file.with_name(f"{file.name}.tmp").unlink(missing_ok=True)
    finally:
        lock.release()
