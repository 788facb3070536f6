"""What a data directory stores about its own identity and that of its peers."""

from __future__ import annotations

import attrs

from shardraft.host.ports import Recovered
from shardraft.raft.ready import LogSummary
from shardraft.shards.founding import UPGRADED, Directory, Vote
from shardraft.types import HostId, ReplicaId, ShardId


@attrs.frozen(slots=True)
class LostReplica:
    """A shard of ``voters`` voters in which this host had a replica, numbered ``last_replica`` at most."""

    shard: ShardId
    last_replica: ReplicaId
    voters: int


@attrs.frozen(slots=True, kw_only=True)
class IdentityRecord:
    """While ``founding_id`` is empty the directory is *pending*: it has never had a link, and holds no data.

    ``emptied_from`` is the founding id of a cluster that knew this host with another directory. ``lost`` lists the
    replicas that a host has yet to replace after it rejoined. ``deferred`` has the shards that had no leader when it
    rejoined, each with the highest replica number that the host must refuse, or None until a leader has confirmed it.
    """

    directory: Directory = attrs.field(factory=Directory)
    founding_id: bytes = b""
    vote: Vote = attrs.field(factory=Vote)
    founders: dict[HostId, int] = attrs.field(factory=dict)
    peers: dict[HostId, Directory] = attrs.field(factory=dict)
    emptied_from: bytes | None = None
    lost: tuple[LostReplica, ...] = ()
    deferred: dict[ShardId, ReplicaId | None] = attrs.field(factory=dict)

    @property
    def is_rejoining(self) -> bool:
        return bool(self.lost) or None in self.deferred.values()


def record_at_start(stored: IdentityRecord | None, recovered: Recovered, *, has_met_peers: bool) -> IdentityRecord:
    """The record with which a process starts. It must be durable before the process connects to anybody."""
    record = stored or IdentityRecord()
    if not record.directory.id:
        # The nonce is random, and it is how programs without directory ids remember a first start.
        directory = Directory(recovered.identity.boot_nonce, record.directory.generation)
        record = attrs.evolve(record, directory=directory)
    has_entries = any(shard.log != LogSummary() or shard.state.last_applied for shard in recovered.shards)
    if not record.founding_id and (has_met_peers or (stored is None and has_entries)):
        return attrs.evolve(record, founding_id=UPGRADED)  # An older program has used the directory.
    return record
