@0xc5b1e0a47d3f9268;
# What `shardraft backup` and `shardraft recover` ask of a host about whole shards.
#
# Each request is answered when it is done, however long that takes. The rules of evolution in
# common.capnp hold here too.

using Common = import "common.capnp";

struct RescueRequest {
  # One request.

  shard @0 :UInt32;
  # The shard that is meant; not used by `inventory` and `bar`.
  number @1 :UInt32;
  # The chunk of a snapshot that `fetch` and `stage` mean.
  union {
    inventory @2 :Void;
    # What this host holds.
    fetch @3 :UInt64;
    # Send the chunk. Chunk 0 makes a snapshot, at this index or later.
    stage @4 :Data;
    # Keep this chunk for the `revive` that follows.
    bar @5 :Bar;
    # Never let hosts in again.
    revive @6 :Revive;
    # Begin a new life of the shard, with this host as its only voter.
    pin @7 :List(Pin);
    # Replace this connection's snapshots. A `fetch` with the same shard and index reads one.
    pause @8 :UInt32;
    # Delay new cross-shard writes for so many milliseconds; 0 resumes them.
    holdSplits @10 :Bool;
    # Refuse splits until this connection closes or says false.
    replayFor @11 :UInt32;
    # Apply the log of a shard without a quorum for as long as it has all keys of this shard, which was split from it.
  }
  knowsTransactions @9 :Bool;
  # With `fetch`: the client checks `transactionIndex`, or warns its user.
}

struct Pin {
  # A snapshot whose contents are fixed now, and fetched later.

  shard @0 :UInt32;
  # The shard.
  indexMin @1 :UInt64;
  # The snapshot is at this index or later.
}

struct Bar {
  # Refused as a conflict while one of the hosts is connected.

  hosts @0 :List(UInt32);
  # The voter hosts that are lost.
  trial @1 :Bool;
  # Only say whether it would be refused.
}

struct Revive {
  # How a new life begins.

  lineage @0 :UInt64;
  # The life that ends; a conflict where a later one has begun.
  start @1 :UInt64;
  # Its first index and revision.
  term @2 :UInt64;
  # Its first term.
  lastReplica @3 :UInt32;
  # Replica numbers go on above this.
  others @4 :Common.Membership;
  # Its members are the other replicas that survive.
  stagedIndex @5 :UInt64;
  # The index of the snapshot that was staged; 0: go on from the log of this host.
  stagedTerm @6 :UInt64;
  # Its term.
  stagedShard @7 :UInt32;
  # The shard that it is a snapshot of, if that is an ancestor from before a split; otherwise 0.
}

struct Holding {
  # What a host holds of a shard.

  host @0 :UInt32;
  # The host or learner.
  shard @1 :UInt32;
  # The shard.
  lineage @2 :UInt64;
  # The index at which its present life began, 0 in the first.
  lastTerm @3 :UInt64;
  # The term of the last entry.
  lastIndex @4 :UInt64;
  # Its index.
  commitIndex @5 :UInt64;
  # What is known here to be committed.
  revision @6 :UInt64;
  # The count of applied operations.
  lastReplica @7 :UInt32;
  # The highest replica number in any configuration that was applied.
  replica @8 :UInt32;
  # The number of this replica; 0 on a learner.
  membership @9 :Common.Membership;
  # The configuration in effect.
  mayStand @10 :Bool;
  # Whether this replica may stand for election.
  appliedIndex @11 :UInt64;
  # The last entry applied.
  transactionIndex @12 :UInt64;
  # The last entry that began or applied a cross-shard write; 0 if none has.
  openTransactions @13 :UInt32;
  # Unfinished cross-shard writes that this shard coordinates.
  end @14 :Data;
  # Where the range of the applied state ends.
  unfilled @15 :Bool;
  # The shard came from a split, and this replica has no state yet.
  splitIndex @16 :UInt64;
  # The first entry that may split the shard and is not applied; 0 if there is none.
  knowsEnd @17 :Bool;
  # False from versions without splits.
}

struct RescueReply {
  # It is done.

  holdings @0 :List(Holding);
  # To an inventory.
  index @1 :UInt64;
  # To a fetch: the index of the snapshot.
  term @2 :UInt64;
  # Its term.
  chunks @3 :UInt32;
  # How many chunks it has.
  data @4 :Data;
  # The chunk.
  transactionIndex @5 :UInt64;
  # The replica's `Holding.transactionIndex` when the snapshot was taken.
  end @6 :Data;
  # Where the snapshot's range ends.
  knowsEnd @7 :Bool;
  # False from versions without splits.
}
