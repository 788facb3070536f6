"""The data directories of a new cluster, made from a backup (docs/protocol.md, "Lineage")."""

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
from shardraft.kv.machine import MachineState
from shardraft.raft.membership import encode_membership
from shardraft.shards.founding import FOUNDING_ID_BYTES, RESTORED
from shardraft.shards.lineage import first_number
from shardraft.shards.marks import DRAIN_LOST, MarkKind
from shardraft.shards.shard_map import HostAddress, Shard, ShardMap
from shardraft.storage.backup_file import Advance, Backup
from shardraft.storage.directory import LOCK_NAME, DataDirectory, DirectoryLock, rename_file, replace_file
from shardraft.storage.identity import create_data_directory
from shardraft.storage.identity_record import RECORD_NAME, write_record
from shardraft.storage.store import DiskStore, open_store
from shardraft.types import FEATURE_LEVEL, HostId, Index

TICKET_SECONDS_MAX: Final = 24 * 3600
"""An older ticket is refused: kept in a script, it would give a second cluster the id and numbers of the first."""

_TICKET: Final = struct.Struct("<16sQ")
_SEAL_BYTES: Final = 6
_FIRST_TERM: Final = 1


@attrs.frozen(slots=True)
class Restore:
    """One restore of a backup, with what was drawn for it: all of its hosts are made from equal ones."""

    backup: Backup
    hosts: tuple[HostAddress, ...]
    cluster_id: bytes
    drawn_us: int

    @classmethod
    def draw(cls, backup: Backup, hosts: Sequence[HostAddress], wall_us: int) -> Restore:
        """A new cluster."""
        return cls(backup, tuple(hosts), secrets.token_bytes(16), wall_us)

    @classmethod
    def of_ticket(cls, backup: Backup, hosts: Sequence[HostAddress], ticket: str, wall_us: int) -> Restore:
        """The cluster that was drawn on another machine. Raises ``InvalidArgument`` for the ticket of another."""
        ticket = ticket.strip().lower()
        try:
            restore = cls(backup, tuple(hosts), *_TICKET.unpack(base64.b32decode(ticket.upper())[:-_SEAL_BYTES]))
        except (ValueError, struct.error):
            raise InvalidArgument(
                "invalid restore ticket: give the whole ticket that the restore of the first host printed"
            ) from None
        if restore.ticket != ticket:
            raise InvalidArgument("the ticket is mistyped, or was issued for another backup or other --peer ids")
        if wall_us - restore.drawn_us > TICKET_SECONDS_MAX * 1_000_000:
            raise InvalidArgument("the ticket is older than a day: restore all hosts again, the first without --ticket")
        return restore

    @property
    def ticket(self) -> str:
        """What was drawn, as a word that fits this backup and these host ids only."""
        drawn = _TICKET.pack(self.cluster_id, self.drawn_us)
        hosts = ",".join(str(place.host) for place in self.hosts).encode()
        if self.placed_hosts != self.hosts:
            hosts += b" partly placed"  # Older versions would place shards differently, so they must reject the ticket.
        seal = hashlib.blake2b(drawn + self.backup.digest + hosts, digest_size=_SEAL_BYTES).digest()
        return base64.b32encode(drawn + seal).decode().lower()

    @property
    def founding_id(self) -> bytes:
        """Derived from the ticket, so that all hosts of one restore have it without a vote."""
        return RESTORED + hashlib.blake2b(self.ticket.encode(), digest_size=FOUNDING_ID_BYTES - 1).digest()

    @property
    def start(self) -> Index:
        """Indexes and revisions of all shards go on above this."""
        highest = max(max(saved.state.last_applied, saved.state.revision) for saved in self.backup.shards)
        return first_number(highest, self.drawn_us)

    @property
    def placed_hosts(self) -> tuple[HostAddress, ...]:
        """The hosts that get replicas.

        A shard map keeps dead hosts until an operator removes them. So if the host ids are those of the backup, skip
        the hosts that voted in no shard or were declared lost. The planner fills any of them that do start.
        """
        old = self.backup.shard_map
        if {each.host for each in self.hosts} != {each.host for each in old.hosts}:
            return self.hosts
        active = {shard.membership.host_of(voter) for shard in old.shards for voter in shard.membership.voters}
        active -= {mark.host for mark in old.marks if mark.kind is MarkKind.DRAIN and mark.value == DRAIN_LOST}
        return tuple(each for each in self.hosts if each.host in active) or self.hosts

    @property
    def shard_map(self) -> ShardMap:
        """The shards of the backup, spread over the hosts like those of a cluster that is just made."""
        old = self.backup.shard_map
        voters_max = 5 if any(len(shard.membership.voters) >= 5 for shard in old.shards) else 3
        new = ShardMap.bootstrap(
            self.cluster_id, self.placed_hosts, len(old.shards), old.partitioning, old.slots, voters_max
        )
        shards = tuple(
            attrs.evolve(placed, shard=shard.shard, key_range=shard.key_range)
            for placed, shard in zip(new.shards, old.shards, strict=True)
        )
        marks = tuple(mark for mark in old.marks if mark.kind is MarkKind.RESHAPE)
        return attrs.evolve(new, epoch=old.epoch, hosts=self.hosts, shards=shards, marks=marks, splits=old.splits)

    def bytes_on(self, host: HostId) -> int:
        """How much of the backup goes to ``host``."""
        held = {shard.shard for shard in self.shard_map.shards_on(host)}
        return sum(saved.size_bytes for saved in self.backup.shards if saved.state.shard in held)

    def fill(self, directory: Path, host: HostId, limits: Limits, advance: Advance) -> None:
        """Make the data directory of ``host``; none starts from it before ``finish``. Raises ``StorageError``."""
        check_vacant(directory)
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        discard(directory)
        note = f"from a backup of cluster {self.backup.shard_map.cluster_id.hex()}, from index {self.start} on\n"
        replace_file(DataDirectory(directory).restoring, note.encode())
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
            if shard_map.ancestors_of(shard.shard):  # Keeping the map has created the founding shards only.
                store.create_replica(replica, empty_state(shard_map, shard.shard))
            for number, chunk in enumerate(self.backup.chunks_of(saved)):
                store.stage_chunk(shard.shard, number, chunk)
                advance(len(chunk))
            convert = partial(_restored_state, shard, start)
            store.install_snapshot(shard.shard, saved.state.last_applied, saved.state.last_applied_term, convert)
            store.reset_log(shard.shard, start, _FIRST_TERM)


def _restored_state(shard: Shard, start: Index, saved: MachineState) -> MachineState:
    """The register of splits starts empty: the map has all that happened, and an unfinished one is dropped."""
    state, membership = attrs.evolve(saved, splits=b"", transactions=b""), shard.membership
    return begin_recovery_epoch(
        state, start, _FIRST_TERM, encode_membership(membership), membership.members[-1].replica
    )


def check_vacant(directory: Path) -> None:
    """Raises ``StorageError`` unless nothing is there, or only what an interrupted restore left."""
    if not directory.exists() or DataDirectory(directory).restoring.exists():
        return
    found = sorted(path.name for path in directory.iterdir() if path.name not in (LOCK_NAME, "lost+found"))
    if found:
        raise StorageError(
            f"{directory} is not empty ({found[0]} is there), and restore overwrites nothing: "
            "move it aside, or give another --data-dir"
        )


def finish(directory: Path) -> None:
    """Let a host start from a directory that is filled."""
    places = DataDirectory(directory)
    rename_file(places.restoring, places.restored)


def discard(directory: Path) -> None:
    """Give back the room of a restore that was not finished, if there is one. Still no host starts from there."""
    places = DataDirectory(directory)
    if not places.restoring.exists():
        return
    lock = DirectoryLock(places)
    try:
        for folder in (places.log, places.state, places.snapshots):
            shutil.rmtree(folder, ignore_errors=True)
        for file in (places.identity, places.starting, places.creating, directory / RECORD_NAME):
            file.unlink(missing_ok=True)
            file.with_name(f"{file.name}.tmp").unlink(missing_ok=True)
    finally:
        lock.release()
