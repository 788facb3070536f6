@0x815880111980bb25;
# The records that a host stores on its own disk, besides log entries and key-value records.
#
# Every stored value begins with an envelope of 8 bytes, little-endian:
#
#     checksum u32 | format u8 | kind u8 | flags u16
#
# `flags` is 0, except in the shard map of a backup file (shardraft/storage/backup_file.py).
# The checksum is the CRC-32 of everything after it. `format` is the version of the kind's format, currently 1. A newer
# format is refused with an error, and never interpreted. The envelope is followed by:
#
#     kind 1, hard state       a fixed record: current_term u64 | commit_index u64 | voted_for u32 | reserved u32
#                              (not Cap'n Proto, because logs without segments wrote it in every turn)
#     kind 2, machine state    a MachineState message in stream framing
#     kind 3, shard map        a ShardMap message (common.capnp)
#     kind 4, identity         an Identity message
#
# The rules of evolution in common.capnp apply here too.

struct Identity {
  # The cluster and host that a data directory belongs to.

  clusterId @0 :Data;
  # The 16-byte cluster id.
  host @1 :UInt32;
  # The host id.
  incarnation @2 :UInt64;
  # The number of times that a process was started from this directory.
  bootNonce @3 :UInt64;
  # The random number that was generated at the last start.
  parts @4 :UInt8;
  # The number of parts of the learner; 0 unless the directory holds a part. A part's identity has format 2.
}

struct MachineState {
  # All of a shard's state except its keys, exactly as of `lastApplied`.

  shard @0 :UInt32;
  # The shard id.
  start @1 :Data;
  # The start of the shard's range of routing keys, inclusive.
  end @2 :Data;
  # The end of the range, exclusive; empty means no upper bound.
  epoch @3 :UInt64;
  # The shard map epoch that the shard has reached.
  lastApplied @4 :UInt64;
  # The index of the last applied entry.
  lastAppliedTerm @5 :UInt64;
  # The term of the last applied entry.
  appliedHash @6 :UInt64;
  # The rolling hash of all applied entries.
  revision @7 :UInt64;
  # The count of applied operations.
  timeUs @8 :UInt64;
  # The log's time: the timestamp of the last applied entry, in microseconds.
  sessions @9 :Data;
  # One record of 36 bytes per session, in order:
  #     session 16 bytes | last_used_us u64 | answered_below u64 | results u32
  # `results` is the number of records in the next column that belong to this session.
  results @10 :Data;
  # One record of 24 bytes per stored result, ascending by sequence within its session:
  #     sequence u64 | first_revision u64 | operations u16 | positions u16 | found u16 | revisions u16
  # The last four numbers count the items in the next four columns that belong to this result.
  outcomes @11 :Data;
  # One byte per operation, as in `WriteReply.outcomes` (client.capnp).
  positions @12 :Data;
  # One u16 per operation of a regrouped batch: its position in the batch in which it was first sent.
  foundRevisions @13 :Data;
  # One u64 per conflict or add, as in `WriteReply.foundRevisions` (client.capnp).
  revisions @14 :Data;
  # One u64 per operation of a result whose revisions are not consecutive, as in a regrouped retry.
  membership @15 :Data;
  # The configuration in effect at `lastApplied`, encoded as in a membership entry (shardraft/raft/membership.py). If
  # empty, the shard has its initial configuration, which is in the shard map.
  lastReplica @16 :UInt32;
  # The highest replica id in any applied configuration, or 0 before the first. It ensures that no id is reused.
  home @17 :UInt32;
  # The shard's key namespace on this host (shardraft/storage/state/namespaces.py). 0 means that the namespace is the
  # shard id. Always 0 in snapshots.
  lineage @18 :Data;
  # The index at which the current recovery epoch began, as a big-endian u64; empty in the first epoch.
  splits @19 :Data;
  # The shard's state for the splits that it came from or went through (shardraft/kv/splits.py); empty if it has never
  # taken part in a split.
  history @20 :Data;
  # The watch history of the last entries that assigned revisions (shardraft/host/watches/history.py); empty in
  # snapshots:
  #     revision u64 | entries u32 | the index of each entry, u64 | the revision before each entry, u64
  # This is followed by any number of records with the details of single entries: index u64 | length u32 | bytes.
  foundingId @21 :Data;
  # The founding id that an upgraded cluster committed in this shard, if any; from feature level 2.
  transactions @22 :Data;
  # The shard's state of cross-shard transactions (shardraft/kv/transactions/table.py); from feature level 2. It has the
  # transactions that the shard coordinates and, as a participant, its holds, the results of the parts that it has
  # applied, and the coordinators' lists of open transactions.
  inheritedSessions @23 :Data;
  # One byte per record of `sessions`: 1 if the shard inherited the session in a split, else 0. Empty if all would be 0;
  # from feature level 3.
  sessionLimits @24 :Data;
  # The limits that the last entry of kind 9 has set, or empty if there was none; from feature level 8:
  #     sessions_max u64 | session_idle_ms_min u64 | session_window_max u64
  partIndexes @25 :Data;
  # For each result that has `WriteReply.partIndexes` (client.capnp); from feature level 8:
  #     the position of its record in `results` u64 | the count of numbers u64 | the numbers, u64 each
  past @26 :Data;
  # What the shard's last atomic writes have replaced (shardraft/kv/cuts/blocks.py). It is ignored unless it begins with
  # `lastApplied`, and a snapshot has only these three numbers:
  #     applied index u64 | index of the last atomic write u64 | an index above which no write is plain u64
  # From feature level 8, any number of blocks of writes may follow.
}
