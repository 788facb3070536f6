"""The identity record, in which a data directory stores its own identity and that of its peers."""

from __future__ import annotations

import attrs

from shardraft.host.ports import Recovered
from shardraft.raft.ready import LogSummary
from shardraft.shards.founding import UPGRADED, Directory, Vote
from shardraft.types import HostId, ReplicaId, ShardId


@attrs.frozen(slots=True)
class LostReplica:
    """A replica that a rejoined host lost with its former disk, and has yet to replace."""

    shard: ShardId
    last_replica: ReplicaId
    """The shard's highest replica id when the loss was recorded. The lost replica's id is at most this."""
    voters: int
    """The number of voters that the shard had when the loss was recorded."""


@attrs.frozen(slots=True, kw_only=True)
class IdentityRecord:
    """The persistent identity of a data directory."""

    directory: Directory = attrs.field(factory=Directory)
    founding_id: bytes = b""
    """The founding id of the cluster that the directory belongs to.

    It is empty while the directory is *pending*: its host has not founded or joined a cluster yet, has exchanged only
    identity probes with other hosts, and stores no data.
    """
    vote: Vote = attrs.field(factory=Vote)
    """This host's Paxos state while the cluster is being founded."""
    founders: dict[HostId, int] = attrs.field(factory=dict)
    """The id of each founder's first directory, as far as this host knows it."""
    peers: dict[HostId, Directory] = attrs.field(factory=dict)
    """For each voter host, the identity of the data directory that it presented when it was last admitted."""
    emptied_from: bytes | None = None
    """The founding id of a cluster that knows this host by an earlier data directory, which means that the disk was
    emptied.

    While this is set, the host never founds a cluster.
    """
    lost: tuple[LostReplica, ...] = ()
    """The replicas that this host has yet to replace after it rejoined."""
    deferred: dict[ShardId, ReplicaId | None] = attrs.field(factory=dict)
    """The shards that had no confirmed leader when this host rejoined, each with the highest replica id to reject.

    The id is None until a leader has confirmed it. Until then the host rejects every replica of that shard.
    """

    @property
    def is_rejoining(self) -> bool:
        return bool(self.lost) or None in self.deferred.values()


def record_at_start(stored: IdentityRecord | None, recovered: Recovered, *, has_met_peers: bool) -> IdentityRecord:
    """Return the record with which a process starts. The caller must persist it before making any connection."""
    record = stored or IdentityRecord()
    if not record.directory.id:
        # Use the boot nonce as the directory id. It is random already.
        directory = Directory(recovered.identity.boot_nonce, record.directory.generation)
        record = attrs.evolve(record, directory=directory)
    has_entries = any(shard.log != LogSummary() or shard.state.last_applied for shard in recovered.shards)
    if not record.founding_id and (has_met_peers or (stored is None and has_entries)):
        return attrs.evolve(record, founding_id=UPGRADED)  # The data predates founding ids.
    return record
