@0xd91abc5bd32b38eb;
# What a client asks of a host, and what it is answered.
#
# Keys are routing keys (see Partitioning in common.capnp). Deadlines travel as remaining
# milliseconds, never as a time of day. Replies come in any order; `requestId` joins them. The rules
# of evolution in common.capnp hold here too.

using Common = import "common.capnp";
using Rescue = import "rescue.capnp";

struct Batch {
  # Writes of one session to one shard: one column per property, an operation is a position across
  # them. An encoded Batch (stream framing) is what `Request.write` carries and what lies in the log
  # as it is. Operations apply in order, each sees the earlier ones and has its own outcome; a batch
  # is all or nothing only when `atomic`.

  head @0 :Data;
  # 41 fixed bytes, then one byte per operation. Little-endian and unsigned, because one field costs a
  # reader as much as forty bytes do:
  #
  #     session 16 bytes | sequence u64 | answered_below u64 | epoch u64 | flags u8 | kinds
  #
  # `session` is the exactly-once session, random. `sequence` is the batch's number in it; batches may
  # arrive in any order. The client holds the results of all sequences below `answered_below`; the
  # shard may forget them. `epoch` is the version of the shard map that the client used. Flags: 1 the
  # session is opened (set until one batch of it was acknowledged by this shard), 2 atomic (all
  # operations apply or none), 4 `conditions` is used, 8 `positions` is used, 16 (alone, and without
  # operations) the session is closed, 32 groups (feature level 2, not with flag 2: bit 0x80 of a kind marks
  # the last operation of a group, and each group is all or nothing), 64 across shards (feature level 2, only
  # with flag 2: the keys may be in any shards, and the batch goes to the shard of the lowest); others are 0.
  # Kinds: 1 put, 2 delete, 3 put with expiry, 4 keep,
  # 5 add. Flag 16 and kinds 3 and 4 need feature level 1. Kind 5 needs level 2 and cannot be atomic.
  keys @1 :List(Data);
  # One routing key per operation.
  values @2 :List(Data);
  # One value per operation; empty for a delete. That of a put with expiry begins with a u64, its time to
  # live in milliseconds (0: the key keeps the expiry it has). That of a keep is such a u64 alone, which
  # renews the key, or empty, which only checks the condition; its outcome is 7 (kept) or a conflict.
  # That of an add is a u64 time to live, used only if the add creates the key (0: none), and an i64 amount.
  conditions @3 :Data;
  # One u64 per operation: the revision that the key must have, 0 for a key that must be absent,
  # 2^64-1 for no condition.
  positions @4 :Data;
  # For a batch regrouped after a change of the map, one u16 per operation, ascending: its position in
  # the batch first sent.
}

enum Consistency {
  # How fresh a read must be.

  linearizable @0;
  # Sees every write acknowledged before the read was sent.
  stale @1;
  # Whatever the replica has applied.
  bounded @2;
  # At most `ageUsMax` old, or refused as tooStale. Any replica answers.
  atLeast @3;
  # Not before `indexMin`, or refused as notYet. Any replica answers. While reshaping is on, and for good after the
  # first split, it is answered as `bounded` with an age of 0: the client's token may be of other ranges than its map.
  snapshot @4;
  # Keys of any shards at one moment. The leader of the lowest key's shard answers with all values, or with
  # tooLarge. Not for scans. Needs feature level 2.
  atLeastInEpoch @5;
  # Not before `indexMin`, from a client that has checked that its token is of the same epoch as its map.
}

struct ReadRequest {
  # The values of some keys, all from one state of the shard.

  consistency @0 :Consistency;
  # How fresh.
  keys @1 :List(Data);
  # Routing keys.
  ageUsMax @2 :UInt64;
  # With `bounded`: how old the answer may be when the request arrives, in microseconds.
  indexMin @3 :UInt64;
  # With `bounded` and `atLeast`: the index that the replica must have applied.
  wantsTtls @4 :Bool;
  # Asks for each key's remaining TTL; see `ReadReply.revisions`.
}

struct ScanRequest {
  # Keys of a range in ascending order.

  consistency @0 :Consistency;
  # How fresh.
  start @1 :Data;
  # The first routing key.
  end @2 :Data;
  # The first routing key that is not wanted any more; empty means no end.
  limit @3 :UInt32;
  # Entries wanted at most; the host caps it.
  keysOnly @4 :Bool;
  # Values are not wanted: the reply's values are empty.
  goesOn @5 :Bool;
  # The client goes on where the reply says (`next`), so a page may have no keys although there are more. Otherwise
  # the host searches until it has found one, which may take longer than the client waits.
  ageUsMax @6 :UInt64;
  # With `bounded`: how old the answer may be when the request arrives, in microseconds.
  indexMin @7 :UInt64;
  # With `bounded` and `atLeast`: the index that the replica must have applied.
  withinStart @8 :Data;
  # With hash partitioning: of each slot, only the user's keys from this one on are wanted,
  withinEnd @9 :Data;
  # and only those below this one; empty means no end. No key is below one zero byte: that asks for `revision` only.
  lowest @10 :Bool;
  # With hash partitioning and `goesOn`: of the range that the page covers (up to `next`), the host may omit all but
  # the `limit` lowest user keys.
}

struct LockRequest {
  # Asks the leader who is ahead of a claim. It answers once the claim is in the queue or is gone.

  prefix @0 :Data;
  # The routing keys of the lock's claims are this prefix and an id of 32 bytes.
  claim @1 :Data;
  # The id of the claim; empty to ask only for the holder.
  claimRevision @2 :UInt64;
  # The revision of the claim's key; 0 while its put is in flight.
  untilFirst @3 :Bool;
  # Do not answer while the claim is behind others.
  holdMs @4 :UInt32;
  # Answer after this many milliseconds in any case.
}

struct ReserveRequest {
  # Queues a transaction at the leader behind others that use the same keys. Advisory, and never stored.

  ticket @0 :UInt64;
  # Names the reservation within the connection. The same keys renew it; no keys release it.
  readKeys @1 :List(Data);
  # Routing keys that the transaction only reads. Readers share a reservation.
  writtenKeys @2 :List(Data);
  # Routing keys that it writes.
  ageMs @3 :UInt32;
  # How long ago the transaction began. The oldest goes first.
  holdMs @4 :UInt32;
  # Leave the queue and answer after this many milliseconds.
  durationMs @5 :UInt32;
  # How long the reservation lasts once granted; the host caps it at 2,000.
  onlyIfContended @6 :Bool;
  # Reserve nothing if no conflicting transaction is queued.
  blocksWrites @7 :Bool;
  # While granted, refuse writes to the keys, except conditional atomic batches of this connection.
}

struct ChangesRequest {
  # A long poll for the changes of some keys in several shards, at any replica.

  subscription @0 :UInt64;
  # The client's number for these bounds. A poll that is held under the same number is answered at once.
  bounds @1 :List(Data);
  # The user's keys, ascending: in turn the start and the end of a watched range; the last may have no end. At most
  # 16,384. Empty: those last sent for this subscription on this connection (conflict if the host forgot them).
  slotBytes @2 :UInt8;
  # How many bytes of a routing key precede the user's key.
  cursors @3 :Data;
  # One record per shard: revision u64 | shard u32. Changes after that revision are wanted.
  ends @4 :List(Data);
  # For each of them, where the shard's routing keys end by the client's map; empty means no end.
  limit @5 :UInt32;
  # Changes wanted at most; the host caps it.
  holdMs @6 :UInt32;
  # Without news the reply comes after this time.
  ageMsMax @7 :UInt32;
  # How old the replica's proof may be to count.
  ended @8 :Data;
  # One u64 per subscription that is not needed any more.
}

struct TransferRequest {
  # Let another voter lead the shard. Only its leader can: others answer notLeader. Answered when another
  # leads, or when the one asked for did not take over within an election timeout (conflict).

  host @0 :UInt32;
  # The host whose voter is to lead. The shard's preferred leader does not take it back while that one leads.
}

struct ChangeMembersRequest {
  # Let hosts join or leave the voters of the shard. Only its leader can: others answer notLeader. Answered when
  # the first step is committed; the others follow by themselves, whoever leads, and `status` shows them.
  # What is so already, or on its way, is answered the same and begins nothing.

  add @0 :UInt32;
  # The host that gets a replica, which votes once it has caught up; 0 for none.
  remove @1 :UInt32;
  # The host whose replica leaves; together with `add` only when that one votes. 0 for none.
}

struct MoveRequest {
  # Another leader, or other voters, for a shard that is still as the planner saw it.

  membershipIndex @0 :UInt64;
  # That of the leader's configuration; any other is a conflict.
  add @1 :List(UInt32);
  # The hosts that join the voters.
  remove @2 :List(UInt32);
  # The hosts that leave them in the same change; naming a staging one gives its change up.
  lead @3 :UInt32;
  # The host that is to lead, or 0 for a change of voters.
}

struct PlaceRequest {
  # Know where a host listens, or forget it.

  host @0 :UInt32;
  # Its host id.
  endpoint @1 :Text;
  # "HOST:PORT"; empty to forget a host that holds no replica any more (conflict while it does).
}

struct Request {
  # One request.

  requestId @0 :UInt64;
  # The client's number for it, unique on the connection; the reply echoes it.
  shard @1 :UInt32;
  # The shard that is meant; not used by `map` and `status`.
  epoch @2 :UInt64;
  # The version of the shard map that the client used.
  timeoutMs @3 :UInt32;
  # Milliseconds that the client is still willing to wait.
  union {
    none @4 :Void;
    # No request: refused.
    write @5 :Data;
    # An encoded Batch, stream framing included.
    read @6 :ReadRequest;
    # Read keys.
    scan @7 :ScanRequest;
    # Read a range.
    map @8 :Void;
    # The shard map and the learners.
    status @9 :Void;
    # What the host is doing.
    transfer @10 :TransferRequest;
    # Let another voter lead the shard.
    snapshot @11 :Void;
    # Flush what this host has applied of the shard, and compact its log behind that.
    changeMembers @12 :ChangeMembersRequest;
    # Let hosts join or leave the voters of the shard.
    place @13 :PlaceRequest;
    # Know where a host listens.
    holdLevel @14 :UInt16;
    # Do not raise the data directory above this feature level (conflict when it is); 65535 ends a former hold.
    changes @15 :ChangesRequest;
    # Wait for changes.
    survey @16 :Void;
    # What the planner needs to know of a voter host. `shard` is the lowest that the asker leads, or 0.
    # A rejoining host sends 0xFFFFFFFF, and is answered even at feature level 0.
    tellMap @17 :Common.ShardMap;
    # Keep what is news in this map: hosts, committed configurations, marks. Answered like `place`.
    move @18 :MoveRequest;
    # One step of a plan. Answered like `transfer`, or like `changeMembers`.
    rescue @19 :Rescue.RescueRequest;
    # What backup and recovery ask.
    lock @20 :LockRequest;
    # Wait in the queue of a lock.
    reserve @21 :ReserveRequest;
    # Wait behind conflicting transactions.
    split @22 :Data;
    # Carry out an intent that shard 1 has stored: `ShardMap.splits` with the next split appended. `conflict` means
    # that it was cancelled.
    recordSplit @23 :RecordSplitRequest;
    # Store the next intent in shard 1. Answered like `split`.
    measure @24 :Void;
    # Ask a shard's leader for its size and middle. `invalidArgument` says why it cannot be divided.
  }
}

struct WriteReply {
  # What became of each operation of a batch.

  firstRevision @0 :UInt64;
  # Operation i has revision firstRevision + i, whatever its outcome, unless `revisions` says more.
  outcomes @1 :Data;
  # One byte per operation: 1 written, 2 deleted, 3 missing (a delete of an absent key), 4 conflict,
  # 5 wrong shard, 6 aborted (another operation of the same atomic batch failed), 7 kept, 8 added,
  # 9 not added (the value is not a decimal integer, or the total would not fit in an i64).
  foundRevisions @2 :Data;
  # One u64 per outcome 4 or 8, in order. For a conflict: the revision that the key had, 0 when it was
  # absent. For an add: the new total, in two's complement.
  revisions @3 :Data;
  # Empty, but for a batch across shards and for a retry of regrouped operations: then one
  # u64 per operation, its revision (0: not applied), and firstRevision is the first of them.
  index @4 :UInt64;
  # A replica that has applied this index has applied the batch; 0 from a host that does not say.
}

struct ReadReply {
  # Values, in the order of the keys asked for; possibly of the first ones only.

  appliedIndex @0 :UInt64;
  # The index that the replica had applied.
  ageUs @1 :UInt64 = 0xffffffffffffffff;
  # An upper bound of the answer's age in microseconds; 2^64-1 when unproved.
  tier @2 :UInt16;
  # The replica's place in the read tree; 0 is a voter.
  values @3 :List(Data);
  # One value per key answered; empty for an absent key.
  revisions @4 :Data;
  # One u64 per key answered: its revision; 0 means that the key is absent.
  # With `wantsTtls`, one more u64 per key follows: its remaining TTL in milliseconds, 0 for none. Older hosts omit
  # these. They share this field so that replies without them keep the layout that clients decode quickly.
  contended @5 :Bool;
  # Transactions are queued for one of the keys; see `ReserveRequest`.
}

struct ScanReply {
  # One page of a scan.

  appliedIndex @0 :UInt64;
  # The index that the replica had applied.
  ageUs @1 :UInt64 = 0xffffffffffffffff;
  # An upper bound of the answer's age in microseconds; 2^64-1 when unproved.
  tier @2 :UInt16;
  # The replica's place in the read tree; 0 is a voter.
  keys @3 :List(Data);
  # Routing keys, ascending.
  values @4 :List(Data);
  # One value per key; all empty when only keys were wanted.
  revisions @5 :Data;
  # One u64 per key: its revision.
  more @6 :Bool;
  # The page ended before the range did; go on at `next`, or, where that is empty, after the last key.
  next @7 :Data;
  # Where the rest of the range begins. Told to clients that go on there (`goesOn`).
  revision @8 :UInt64 = 0xffffffffffffffff;
  # The shard's revision at this page; 2^64-1 from a host that knows neither this nor `withinStart` and `withinEnd`.
  ttlsMs @9 :Data;
  # One u64 per key: the milliseconds that it has left, 0 if it does not expire. Empty when none does.
}

struct ReserveReply {
  # The end of a wait for a reservation.

  granted @0 :Bool;
  # The keys are reserved. Otherwise the ticket has left the queue.
  contended @1 :Bool;
  # Other transactions were ahead.
}

struct LockReply {
  # The queue of a lock.

  revision @0 :UInt64;
  # The revision of the shard that this reply describes.
  claimRevision @1 :UInt64;
  # The revision of the requested claim; 0 if it is not in the queue.
  holder @2 :Data;
  # The id of the first claim.
  holderRevision @3 :UInt64;
  # Its revision; 0 if the queue is empty.
  holderName @4 :Data;
  # The first 256 bytes of its value, if the requested claim is behind it.
  previous @5 :Data;
  # The id of the claim directly ahead of the requested one.
  previousRevision @6 :UInt64;
  # Its revision; 0 if there is none.
}

struct ChangesReply {
  # The changes of each shard in turn, in the order of the cursors; within a shard by revision.

  shards @0 :Data;
  # One record per cursor: applied_index u64 | revision u64 | changes u32 | status u8 | proved u8.
  # Status 0: all that the replica applied
  # is told, go on after `revision`; 1: the same, and there is more; 2: too old, history begins after `revision`;
  # 3: the cursor is from before a recovery; 4: the shard is not served here; 5: it ends sooner than the client said.
  # Unless `proved`, the replica may be cut off.
  keys @1 :List(Data);
  # One routing key per change.
  values @2 :List(Data);
  # One value per change; empty for a deletion.
  revisions @3 :Data;
  # One u64 per change.
  deleted @4 :Data;
  # One byte per change: 1 if the key was deleted or has expired.
}

struct LearnerPlace {
  # A learner as its ancestors know it.

  host @0 :UInt32;
  # Its host id.
  endpoint @1 :Text;
  # "HOST:PORT".
  tier @2 :UInt16;
  # Its place in the read tree, 1 or more.
  parent @3 :UInt32;
  # The host or learner that feeds it.
}

struct MapReply {
  # Who owns which keys, and who else can be read from.

  shardMap @0 :Common.ShardMap;
  # The map.
  learners @1 :List(LearnerPlace);
  # The learners below this host.
  valueBytesMax @2 :UInt32;
  # The largest value that this host takes; 0 from programs that do not tell it.
  featureLevel @3 :UInt16;
  # The feature level in use at this host; 0 from versions before 0.2.0.
}

struct FollowerStatus {
  # A replica of the shard as its leader sees it.

  replica @0 :UInt32;
  # Its replica number.
  matchIndex @1 :UInt64;
  # The last index known to be durable there.
  silentMs @2 :UInt64;
  # Milliseconds since it was last heard.
  copying @3 :Bool;
  # Whether it gets a full copy of the state.
}

struct ShardStatus {
  # One shard on one host.

  shard @0 :UInt32;
  # The shard.
  role @1 :Text;
  # "follower", "pre-candidate", "candidate", "leader" or "learner".
  term @2 :UInt64;
  # Raft's current term.
  leader @3 :UInt32;
  # The leader's host id; 0 when none is known.
  replica @4 :UInt32;
  # This host's replica number; 0 on a learner.
  commitIndex @5 :UInt64;
  # The highest index known to be committed.
  appliedIndex @6 :UInt64;
  # The highest index applied.
  flushedIndex @7 :UInt64;
  # The highest index whose effect is in the state on disk.
  firstIndex @8 :UInt64;
  # The first index in the log.
  lastIndex @9 :UInt64;
  # The last one.
  logBytes @10 :UInt64;
  # The size of the log.
  revision @11 :UInt64;
  # The count of applied operations.
  sessions @12 :UInt32;
  # How many exactly-once sessions are open.
  membership @13 :Common.Membership;
  # The configuration in effect here; without members when it is not known, as on a learner.
  membershipIndex @14 :UInt64;
  # The index of the entry that brought it, or of where it is known from.
  followers @15 :List(FollowerStatus);
  # The other replicas, ascending by number, staging ones among them; only the leader knows them.
  hasAge @16 :Bool;
  # Whether `ageUs` says anything.
  ageUs @17 :UInt64;
  # How old the applied state is at most. A learner proves it anew if the request has a `timeoutMs`.
  parent @18 :UInt32;
  # On a learner, who feeds this shard; 0: nobody.
  following @19 :Text;
  # On a learner: "detached", "attaching", "streaming", "parked", "copying", "unknown" or "diverged".
  stuckTransactions @20 :List(StuckTransactions);
  # On the leader: the transactions that have held keys here for too long.
  sizeBytes @21 :Int64 = -1;
  # On a voter: the estimate in its host's latest report to the planner; -1 if there is none.
  operations @22 :Int64 = -1;
  # On a voter: the writes and linearizable reads of keys that it has taken as the leader; -1 if it does not count.
}

struct StuckTransactions {
  # Transactions that wait for the same shard.

  waitingFor @0 :UInt32;
  # That shard.
  count @1 :UInt32;
  # How many there are.
  ageMs @2 :UInt64;
  # The age of the oldest.
}

struct ChildStatus {
  # A child of the read tree as its parent sees it.

  host @0 :UInt32;
  # Its host id.
  endpoint @1 :Text;
  # "HOST:PORT".
  tier @2 :UInt16;
  # Its place in the read tree.
  lagEntries @3 :UInt64;
  # Committed and not acknowledged entries, summed over shards.
  connected @4 :Bool;
  # Whether its link is up.
}

struct LevelStatus {
  # How far a host is with feature levels.

  known @0 :UInt16;
  # The highest one that its program knows; 0 for programs from before there were levels.
  raised @1 :UInt16;
  # The one to which its data directory is raised.
  inUse @2 :UInt16;
  # The one that may be used.
  hold @3 :UInt16 = 0xffff;
  # Where an operator holds it; 65535 for nowhere.
  awaited @4 :List(UInt32);
  # The voter hosts that keep the level from rising, as far as it sees.
}

struct RoomStatus {
  # What a host still has room for.

  freeBytes @0 :UInt64 = 0xffffffffffffffff;
  # On its disk and inside the file of its state, or what its state may still grow by if that is less; all bits set where
  # it is not known.
  refused @1 :UInt8;
  # What it refuses for want of room where no other host can lead: 0 nothing, 1 puts, 2 all writes.
  reason @2 :Text;
  # Why, in words.
}

struct StatusReply {
  # What a host is doing.

  host @0 :UInt32;
  # Its host id.
  version @1 :Text;
  # The program's version.
  tier @2 :UInt16;
  # Its place in the read tree; 0 is a voter host.
  parent @3 :UInt32;
  # Who feeds it; 0 on a voter host.
  uptimeMs @4 :UInt64;
  # Milliseconds since it started.
  shards @5 :List(ShardStatus);
  # Its shards.
  children @6 :List(ChildStatus);
  # The learners that it feeds.
  level @7 :LevelStatus;
  # Its feature levels.
  room @8 :RoomStatus;
  # What it has room for.
  counters @9 :List(Counter);
  # What it has done since it started.
  build @10 :Text;
  # "compiled" or "plain Python"; empty if unknown.
  readiness @11 :Readiness;
  # Whether it is ready.
  domain @12 :Text;
  # Its failure domain; empty if it has none.
  formerLearners @13 :List(UInt32);
  # Learners that were below it in the tree since it started, and no longer are.
}

struct Readiness {
  # Whether a rolling restart may move on from this process.

  isKnown @0 :Bool;
  # False from version 0.1.0, which does not report readiness.
  isReady @1 :Bool;
  # Whether it is ready.
  code @2 :Text;
  # Why it is not, for programs: "catching-up", "diverged", "refused" or another cause.
  reason @3 :Text;
  # The same for people.
  conflict @4 :Text;
  # Describes a running host or learner of another founding that this process has met, even if it is ready.
}

struct Counter {
  # A named number; a reader passes over names that it does not know.

  name @0 :Text;
  # Ends in "_total" where the number only grows.
  value @1 :UInt64;
  # The number.
}

struct Hearing {
  # When a host was heard last.

  host @0 :UInt32;
  # Its host id.
  silentMs @1 :UInt64;
  # Milliseconds since then.
  matchIndex @2 :UInt64;
  # Of a follower: the last index known to be durable there.
}

struct Setback {
  # A host did not take its replica.

  host @0 :UInt32;
  # Its host id.
  times @1 :UInt32;
  # How often in a row.
  agoMs @2 :UInt64;
  # Milliseconds since the last time.
}

struct PlannerConfig {
  # The table [planner] of a host's configuration.

  deadAfterMs @0 :UInt64;
  # Silence after which a host is replaced.
  calmMs @1 :UInt64;
  # Silence of a voter after which its shard is only repaired.
  settleMs @2 :UInt64;
  # Uptime from which a host gets replicas.
  patienceMs @3 :UInt64;
  # Time without progress after which a change is given up.
  avoidMs @4 :UInt64;
  # How long its target then gets no replicas.
  manualMs @5 :UInt64;
  # How long an operator's own changes are left alone.
  movesMax @6 :UInt64;
  # Replicas that one host sends and receives at once.
  freeBytesMin @7 :UInt64;
  # Room that a host keeps.
  lookMs @8 :UInt64;
  # Between two surveys while something moves.
  restMs @9 :UInt64;
  # The same while nothing does.
  splitBytes @10 :UInt64 = 536870912;
  # The size at which a shard is split.
  togetherMs @11 :UInt64 = 600000;
  # How long the halves of a split stay on the same hosts.
  loadWindowMs @12 :UInt64 = 60000;
  # The time over which load is averaged.
  busyOperationsPerSecond @13 :UInt64 = 10000;
  # The load from which a host is relieved.
}

struct RecordSplitRequest {
  # The first step of a split.

  previousEpoch @0 :UInt64;
  # The epoch of the intent that is stored now, or 0. Any other is a `conflict`.
  intent @1 :Data;
  # `ShardMap.splits` with the next split appended.
}

struct MeasureReply {
  # What a walk over a shard's keys found.

  sizeBytes @0 :UInt64;
  # Its keys and their records.
  keys @1 :UInt64;
  # How many keys it has.
  boundary @2 :Data;
  # The routing key that divides its data most evenly.
}

struct ReplicaReport {
  # One replica, for the planner.

  shard @0 :UInt32;
  # The shard.
  replica @1 :UInt32;
  # Its replica number.
  term @2 :UInt64;
  # Raft's current term.
  leads @3 :Bool;
  # Whether it leads.
  isStopped @4 :Bool;
  # Whether it takes part in nothing any more.
  membership @5 :Common.Membership;
  # The configuration in effect here.
  membershipIndex @6 :UInt64;
  # The index of the entry that brought it, or of where it is known from.
  commitIndex @7 :UInt64;
  # The highest index known to be committed.
  revision @8 :UInt64;
  # The count of applied operations.
  sizeBytes @9 :UInt64;
  # An estimate of what it holds.
  chunks @10 :UInt64;
  # What it has received of a copy.
  sendsCopy @11 :Bool;
  # Whether it sends one to a voter host.
  heir @12 :UInt32;
  # The host to which it is about to hand its leadership, or 0.
  followers @13 :List(Hearing);
  # The other replicas; only the leader knows them.
  lastReplica @14 :UInt32;
  # From a leader: the highest replica number that the shard has given out. 0 before version 0.2.0.
  epoch @15 :UInt64;
  # The epoch of the last split that it has carried out or cancelled. 0 before version 0.2.0.
  end @16 :Data;
  # Where its range ends.
  isSplitting @17 :Bool;
  # From a leader: a split is in its log, and the new shard has not committed an entry yet.
  measuredBytes @18 :UInt64;
  # From a leader: the size that its latest walk over the keys found; 0 without one.
  middle @19 :Data;
  # From a leader: where to split it if it is too large; empty if it is not, or if no boundary is worth a split.
  isMeasuring @20 :Bool;
  # From a leader: a walk is in progress.
  operationsPerSecond @21 :Int64 = -1;
  # From a leader: its load in the last complete window; -1 if that is unknown.
  loadBoundary @22 :Data;
  # From a leader: a boundary that divided that load evenly; empty if none did.
  togetherMs @23 :UInt64;
  # How much longer it stays on the same hosts as the other half of a split.
  retryMs @24 :UInt64;
  # How much longer the planner does not split it, because a split was cancelled.
}

struct SurveyReply {
  # One voter host, for the planner.

  host @0 :UInt32;
  # Its host id.
  uptimeMs @1 :UInt64;
  # Milliseconds since it started.
  domain @2 :Text;
  # Its failure domain; empty for its address.
  diskBytes @3 :UInt64;
  # What it could hold.
  freeBytes @4 :UInt64;
  # What is left of that.
  manualMs @5 :UInt64;
  # For so long yet an operator's own change here keeps the planner from evening out.
  shardMap @6 :Common.ShardMap;
  # The map as it knows it.
  config @7 :PlannerConfig;
  # What it would plan with.
  replicas @8 :List(ReplicaReport);
  # Its replicas.
  heard @9 :List(Hearing);
  # The hosts that it has heard since it started.
  setbacks @10 :List(Setback);
  # Those that it met as the steward.
  intent @11 :Data;
  # The latest split that its replica of shard 1 has stored (see RecordSplitRequest); empty if there is none.
  level @12 :UInt32;
  # The feature level in use. 0 before version 0.2.0.
}

struct TransferReply {
  # Another leads, or the host asked for already did.

  leader @0 :UInt32;
  # The leader's host id. Another than was asked for may have been faster.
  term @1 :UInt64;
  # Its term.
}

struct SnapshotReply {
  # The state of a shard is flushed, and its log compacted.

  index @0 :UInt64;
  # The state on disk is that at this index, or a later one.
  firstIndex @1 :UInt64;
  # The first index that is kept in the log: what a live follower has not yet got stays.
  logBytesBefore @2 :UInt64;
  # The size of the log when the request came.
  logBytes @3 :UInt64;
  # Its size now.
  tookUs @4 :UInt64;
  # Microseconds that it took.
}

struct ChangeMembersReply {
  # The change is under way, or done.

  index @0 :UInt64;
  # The index of the entry that brought `membership`.
  membership @1 :Common.Membership;
  # The configuration in effect at the leader; a later step may have brought it already.
}

struct ErrorReply {
  # A refusal. Fields that the code does not speak of are 0.

  code @0 :Common.ErrorCode;
  # What it is called.
  text @1 :Text;
  # The same in a sentence.
  outcomeUnknown @2 :Bool;
  # False: certainly not applied. True: it may have been applied.
  hasShard @3 :Bool;
  # Whether `shard` says anything.
  shard @4 :UInt32;
  # The shard that answered.
  leader @5 :UInt32;
  # notLeader: the leader's host id as far as known; 0 for none.
  epoch @6 :UInt64;
  # wrongShard: the version of the host's map.
  retryAfterMs @7 :UInt32;
  # overloaded: when to try again.
  foundRevision @8 :UInt64;
  # conflict: the revision that the key has; 0 when it is absent.
  ageUs @9 :UInt64 = 0xffffffffffffffff;
  # tooStale: the age that the replica can prove, microseconds; 2^64-1 for none.
  appliedIndex @10 :UInt64;
  # notYet: where the replica is.
  firstIndex @11 :UInt64;
  # compacted: the first index that is kept.
}

struct Reply {
  # One reply.

  requestId @0 :UInt64;
  # The request that it answers; 0 for an error of the connection itself, which is then closed.
  union {
    none @1 :Void;
    # No reply: refused.
    write @2 :WriteReply;
    # To a write.
    read @3 :ReadReply;
    # To a read.
    scan @4 :ScanReply;
    # To a scan.
    map @5 :MapReply;
    # To a map request.
    status @6 :StatusReply;
    # To a status request.
    error @7 :ErrorReply;
    # To any request.
    transfer @8 :TransferReply;
    # To a transfer.
    snapshot @9 :SnapshotReply;
    # To a snapshot.
    changeMembers @10 :ChangeMembersReply;
    # To a change of members.
    place @11 :Void;
    # To a place: it is kept.
    holdLevel @12 :Void;
    # To a hold: it is kept.
    changes @13 :ChangesReply;
    # To a poll for changes.
    survey @14 :SurveyReply;
    # To a survey.
    rescue @15 :Rescue.RescueReply;
    # To what backup and recovery ask.
    lock @16 :LockReply;
    # To a lock request.
    reserve @17 :ReserveReply;
    # To a reserve request.
    split @18 :Void;
    # To a step of a split: it is committed.
    measure @19 :MeasureReply;
    # To a measure request.
  }
}
