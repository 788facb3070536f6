"""Every limit and timeout, with its unit in its name and its default (docs/protocol.md, "Limits").

What happens at a limit is said beside it. Values are validated once, here.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Final

import attrs

CLIENT_TIMEOUT_MS_MAX: Final = 60_000
"""A client sends the same batch again for at most this long, whatever hosts are configured to."""
CLIENT_OPERATIONS_MAX: Final = 4096
"""Operations that a client puts into one batch, even where hosts take fewer."""
CLIENT_BATCH_BYTES_MAX: Final = 4 << 20
"""Keys and values of a client's batch."""
CLIENT_FRAME_BYTES_MAX: Final = 16 << 20
"""A client closes the connection at a longer reply."""
POSITIONS_MAX: Final = 65_535
"""The operations of a batch are numbered with 16 bits, on the wire and in what is stored."""
KEY_BYTES_STORED_MAX: Final = 500
"""No state can hold a longer key."""
EXPIRING_KEY_BYTES_MAX: Final = 499
"""The longest routing key that can expire: it is stored behind its time."""


def check_numbers(values: Any, may_be_zero: Collection[str] = ()) -> None:
    """Raise ``TypeError`` for a field that is no integer, and ``ValueError`` for one below 1, or 0 if it may be 0."""
    for field in attrs.fields(type(values)):
        name, number = field.name, getattr(values, field.name)
        if not isinstance(number, int):
            raise TypeError(f"{name} must be an integer, not {number!r}")
        if number < (0 if name in may_be_zero else 1):
            raise ValueError(f"{name} must be {'at least' if name in may_be_zero else 'above'} 0, not {number}")


def check_least(values: Any, name: str, least: int, why: str) -> None:
    """Raise ``ValueError`` when the field ``name`` is too small for what other limits allow."""
    if getattr(values, name) < least:
        raise ValueError(f"{name} must be at least {least}: {why}")


@attrs.frozen(slots=True, kw_only=True)
class RaftConfig:
    """Timing and flow control of one Raft group.

    The election timeout is drawn anew from [``election_timeout_ms``, 2 x ``election_timeout_ms``);
    "one election timeout" in any stated bound means the upper end.
    """

    heartbeat_ms: int = 50
    election_timeout_ms: int = 500
    commit_push_ms: int = 5
    """A commit index that no entries carry to a follower within this is sent to it alone."""
    pre_vote_hint_ms_max: int = 30
    """A closed connection to the leader starts a pre-vote after a random wait of at most this."""
    long_message_ms_max: int = 30_000
    """Whoever says nothing since a long message is under way on its link counts as alive for this long at most."""
    append_entries_max: int = 1024
    """Entries in one AppendEntries; more wait for the next."""
    append_bytes_max: int = 2 << 20
    """Entry bytes in one AppendEntries (a single larger entry still goes alone)."""
    in_flight_messages_max: int = 256
    """AppendEntries sent and not answered, per follower; at the limit replication to it pauses."""
    in_flight_bytes_max: int = 16 << 20
    """The same, in entry bytes."""
    uncommitted_bytes_max: int = 64 << 20
    """Entry bytes a leader holds uncommitted; above it proposals are refused as Overloaded."""
    log_cache_bytes_max: int = 8 << 20
    """Recent entries kept in memory per group; older ones are read from the store."""
    read_indexes_max: int = 65_536
    """Read index requests waiting for a round; above it reads are refused as Overloaded."""
    members_max: int = 32
    """Replicas in one group's configuration; a change that needs more is refused as InvalidArgument."""
    preferred_after_ms: int = 5_000
    """A preferred replica is given the leadership once it has followed without a gap for this long."""
    lease_ms: int = 0
    """How long a leader may answer reads from a round that a quorum acknowledged; 0: no leases, every read
    waits for a round. All replicas of a group must be given the same value."""
    rho_ppm: int = 1_000
    """How far a clock's rate may be off, in parts per million; the one assumption that leases and ages rest on."""

    def __attrs_post_init__(self) -> None:
        check_numbers(self, ("commit_push_ms", "pre_vote_hint_ms_max", "lease_ms", "rho_ppm"))
        if self.heartbeat_ms * 3 > self.election_timeout_ms:
            raise ValueError("election_timeout_ms must be at least three times heartbeat_ms")
        if self.lease_ms and not self.heartbeat_ms < self.lease_ms <= self.election_timeout_ms:
            raise ValueError("lease_ms must be above heartbeat_ms, and election_timeout_ms at most")
        if self.rho_ppm >= 1_000_000:
            raise ValueError("rho_ppm must be below one million")


@attrs.frozen(slots=True, kw_only=True)
class Limits:
    """What a host accepts and keeps."""

    key_bytes_max: int = 480
    """The user's key; longer is InvalidArgument. A routing key may be two bytes longer (its slot)."""
    value_bytes_max: int = 1 << 20
    """Larger is TooLarge, before anything is proposed."""
    batch_operations_max: int = 4096
    batch_bytes_max: int = 4 << 20
    """Keys and values of one batch; more is TooLarge (the router never coalesces past it)."""
    frame_bytes_max: int = 16 << 20
    """One message on a connection, checked from the segment table before anything is allocated."""
    read_keys_max: int = 4096
    """Keys in one read request; more is TooLarge."""
    scan_entries_max: int = 4096
    """Entries in one page of a scan; a larger limit is capped and ``more`` is set."""
    page_bytes_max: int = 4 << 20
    """Keys and values in one page of a scan or one read reply; a page ends early and ``more`` is set. It also ends
    when it has passed over as much that was deleted."""
    watch_bytes_max: int = 256 << 20
    """The key ranges that all watchers of a host have named; further ones are refused as Overloaded."""
    history_bytes_max: int = 8 << 20
    """What a shard remembers for watchers of deletes, conditions and expiries; at it the oldest history goes."""
    deadline_ms_max: int = 60_000
    """A longer deadline is capped to this."""
    turn_events_max: int = 1024
    """Events stepped in one turn; the rest wait in the inbox."""
    turn_read_bytes_max: int = 8 << 20
    """Keys and values in the answers to reads that one turn gives; the other reads wait for the next turn."""
    replica_wait_ms_max: int = 250
    """A read waits so long for a proof of its age, or for the index of its token; then it is TooStale or NotYet."""
    ready_grace_ms: int = 10_000
    """A shard that has had no leader for this long no longer keeps a starting host from being ready."""
    turns_in_flight_max: int = 4
    """Turns whose log commit is not finished; at the limit a turn writes nothing more.

    See docs/protocol.md, "Persistence".
    """
    hash_check_entries: int = 256
    """Replicas compare their rolling hashes at every so many entries; where two are given different numbers,
    they compare at common multiples only."""
    apply_entries_max: int = 256
    """Committed entries applied per shard in one turn; the rest follow in the next."""
    inbox_events_max: int = 65_536
    """Events waiting for the loop; above it client connections are no longer read."""
    requests_in_flight_max: int = 65_536
    """Client requests a host holds unanswered; above it a request is refused as Overloaded."""
    connections_max: int = 4096
    """Open inbound connections; one more is closed with Overloaded."""
    outbox_bytes_max: int = 64 << 20
    """Bytes waiting for one connection; a peer's frames are then dropped (Raft sends again), a client is closed."""
    session_timeout_ms: int = 3_600_000
    """An idle session is expired by an entry that the leader proposes. Longer than any client sends the same batch
    again, as ``session_idle_ms_min``: the batch would apply twice."""
    sessions_max: int = 10_000
    """Sessions per shard. A batch that opens one more ends the one used longest ago, if that has been idle for
    ``session_idle_ms_min``; else it is refused as Overloaded."""
    session_idle_ms_min: int = 300_000
    """How long a session is kept however many others are opened."""
    session_results_bytes_max: int = 8 << 20
    """What a shard remembers of all its sessions' results. From half of it on, sessions end once they are idle for
    ``session_idle_ms_min``; at it, a batch that opens a session is refused as Overloaded."""
    session_window_max: int = 1024
    """Results kept per session; a sequence this far above ``answered_below`` is refused as Overloaded."""
    expiry_rows_max: int = 1024
    """Keys that one entry looks at to expire them, with ``page_bytes_max`` of values; further entries do the rest."""
    unlogged_time_ms_max: int = 10_000
    """An idle shard with keys that expire appends an empty entry this often; a restart prolongs them by no more."""
    log_bytes_max: int = 64 << 20
    """Log kept per shard before it is compacted (never past the flushed ``last_applied``)."""
    log_held_bytes_max: int = 1 << 30
    """Log kept per shard where it is held for a follower that was heard lately; above it the log is cut, and the
    follower may need a copy. While one is on its way, and its receiver catches up, ``host_log_bytes_max`` counts."""
    log_hold_ms_max: int = 30_000
    """A follower that was not heard for this long has no log held for it any more."""
    host_log_bytes_max: int = 4 << 30
    """Log kept by all shards of a host together; above it the largest logs may hold less, held or not."""
    host_log_bytes_min: int = 8 << 20
    """The same where the disk has little room: the less there is, the less may be kept, but never less than this."""
    state_bytes_max: int = 64 << 30
    """What the state of a host may hold; at it a host leads only what no other can, and takes deletes only."""
    disk_free_bytes_min: int = 256 << 20
    """Room on the disk below which the same is true. What is free inside the state's file counts, but half of this must
    be free outside."""
    disk_regained_bytes: int = 64 << 20
    """So much more must be free before a host whose disk was low counts as one that has room."""
    delete_free_bytes_min: int = 64 << 20
    """Room on the disk below which deletes are refused, too."""
    write_buffer_bytes_max: int = 48 << 20
    """Applied state waiting in memory, per host; at it a flush begins, at twice it applying waits for the flush."""
    flush_age_ms_max: int = 30_000
    """Applied state is flushed at the latest after this."""
    copy_chunk_bytes: int = 256 << 10
    """The size of one chunk of a snapshot."""
    copy_chunks_in_flight_max: int = 4
    copy_chunks_unstaged_max: int = 8
    """Every so many received chunks the next answer waits until the store has them: a disk that is slower than the
    network slows the sender down, and no more than these and those in flight wait in memory."""
    copies_max: int = 2
    """Snapshots that a host sends at once; further ones wait."""
    copy_bytes_per_second_max: int = 64 << 20
    """What a host sends of all snapshots together; above it chunks wait, and nothing else does. 0: no limit."""
    copy_retry_ms: int = 1_000
    """A chunk that was not answered for this long is sent again."""
    copy_silence_ms_max: int = 10_000
    """A receiver of a snapshot that answers nothing for this long is given up; its place goes to the next."""
    copy_order_ms_max: int = 5_000
    """A replica that its leader ordered to send a snapshot, and that says nothing of it or has not flushed what it
    needs for it for this long, is relieved: the leader sends one itself."""
    copy_again_ms_min: int = 5_000
    copy_again_ms_max: int = 300_000
    """The wait before a copy that could not be made or taken in is tried again doubles from the one to the other. It is
    longer than ``parent_lacks_ms_max``, so that a learner turns to another parent meanwhile."""
    copy_keep_ms: int = 10_000
    """A spooled snapshot that nobody receives is kept this long, for a broken link to resume."""
    hosts_max: int = 256
    """Voter hosts in the map; one more is refused, its hello and an operator's word for it alike."""
    children_max: int = 32
    """Learners that one host feeds; one more is referred to these, or refused as Overloaded if its program is older."""
    leader_children_max: int = 4
    """A host that leads most of its shards asks further learners to move to another of their given parents."""
    guests_max: int = 32
    """Learners beyond ``children_max`` that come for a proof, a copy or a referral; one more is refused."""
    copy_referrals_max: int = 2
    """Siblings that a learner is sent to for a copy; after so many its parent sends one. 0: parents send all."""
    copy_queue_ms_max: int = 10_000
    """A learner waits this long for a sibling to be free; then its parent sends copies too, ``copies_max`` at once."""
    descendants_max: int = 4096
    """Learners below a host that it lists in its hello and its status; further ones are fed and not listed."""
    feed_bytes_in_flight_max: int = 4 << 20
    """Entry bytes sent to one child for one shard and not acknowledged; at it the feed pauses."""
    feed_link_bytes_in_flight_max: int = 32 << 20
    """The same for one child and all shards; below ``outbox_bytes_max``, at which the link would be closed."""
    feed_message_bytes_max: int = 1 << 20
    """Entry bytes in one FeedEntries (a single larger entry still goes alone)."""
    feed_turn_bytes_max: int = 16 << 20
    """Entry bytes given to all children in one turn; the rest follow in the next."""
    silence_ms_max: int = 1_000
    """A learner whose parent says nothing for this long drops the link and attaches anew."""
    parent_lacks_ms_max: int = 1_500
    """A learner above that lacks a shard, or a parent, is waited for this long; so is, for each tier, a parent that
    holds back what is committed. Then others are tried."""
    parent_patience_ms: int = 200
    """When an attempt to connect, or an ask for a proof, has no answer for this long, another parent is tried too."""
    parent_grace_ms: int = 400
    """Once another has answered in its place, a parent has this long to answer, for each tier; then it is left."""
    parent_return_ms_min: int = 2_000
    parent_return_ms_max: int = 60_000
    """The wait before a learner that is fed by others tries its given parents again doubles from one to the other."""
    parent_search_ms_max: int = 10_000
    """A learner whose given parents were tried in vain for this long asks the voter hosts that it was told of, too."""

    def __attrs_post_init__(self) -> None:
        check_numbers(self, ("copy_bytes_per_second_max", "copy_referrals_max", "leader_children_max"))
        resent_ms = max(self.deadline_ms_max, CLIENT_TIMEOUT_MS_MAX)
        for name in ("session_timeout_ms", "session_idle_ms_min"):
            check_least(self, name, resent_ms + 1, "clients may send a write again until then: it would apply twice")
        if self.key_bytes_max > KEY_BYTES_STORED_MAX:
            raise ValueError(f"key_bytes_max must be at most {KEY_BYTES_STORED_MAX}: no longer key can be stored")
        if self.batch_operations_max > POSITIONS_MAX:
            raise ValueError(f"batch_operations_max must be at most {POSITIONS_MAX}: further ones have no number")
        check_least(self, "copy_again_ms_max", self.copy_again_ms_min, "waits grow up to it")
        check_least(self, "disk_free_bytes_min", self.delete_free_bytes_min, "deletes make room")

    def copy_again_us(self, failures: int) -> int:
        """The wait before a copy that came to nothing so often is tried again."""
        doubled = min(failures - 1, self.copy_again_ms_max.bit_length())
        return min(self.copy_again_ms_min << doubled, self.copy_again_ms_max) * 1000


@attrs.frozen(slots=True, kw_only=True)
class TransportConfig:
    """Timing of connections; times are of the driver's clock and no promise rests on them."""

    connect_timeout_ms: int = 2_000
    """An attempt to connect that takes longer is given up."""
    handshake_timeout_ms: int = 5_000
    """A connection whose hello (or its answer) did not arrive by then is closed."""
    frame_timeout_ms: int = 30_000
    """A connection whose frame is not complete, and has not grown by 64 KiB for this long, is closed."""
    linger_ms: int = 1_000
    """What is queued when a connection is closed may take this long to leave; then it is dropped."""
    unacknowledged_ms_max: int = 10_000
    """Sent bytes that the other machine's kernel did not acknowledge for this long, nor said that it has no room for
    them, end the connection."""
    unanswered_ms_max: int = 4_000
    """A connection to another voter host on which nothing comes back for this long, while something is sent, is made
    anew; at least 3 s, since a host answers about once a second."""
    reconnect_ms_min: int = 50
    reconnect_ms_max: int = 1_000
    """The wait before connecting again doubles from the one to the other, jittered by half."""
    settled_ms_min: int = 3_000
    """After a connection that lasted so long, the wait is short again; one that ends sooner may have been refused."""
    refusals_max: int = 64
    """Connections above ``connections_max`` that are told so at once; further ones are closed without a word."""

    def __attrs_post_init__(self) -> None:
        check_numbers(self)
        if self.unanswered_ms_max < 3_000:
            raise ValueError("unanswered_ms_max must be at least 3000: hosts answer about once a second")


@attrs.frozen(slots=True, kw_only=True)
class PlannerConfig:
    """When replicas and leaders move by themselves (docs/shards.md). The steward's values count: give all the same."""

    dead_after_ms: int = 600_000
    """A host that nobody has heard for this long is replaced, and so is a replica that its leader has not."""
    calm_ms: int = 60_000
    """While a voter is silent for longer, its shard is only repaired; leaders are evened out without its host."""
    settle_ms: int = 10_000
    """A host gets replicas and leaders once it has run for this long."""
    patience_ms: int = 300_000
    """A change of voters that makes no progress for this long is given up."""
    avoid_ms: int = 300_000
    """Its target then gets no replicas for this long; twice as long each time, up to eight times."""
    manual_ms: int = 120_000
    """After an operator's own transfer or change of members, nothing is evened out for this long."""
    moves_max: int = 2
    """Replicas that one host sends and receives at once; further moves wait."""
    free_bytes_min: int = 20 << 30
    """A host takes replicas and leaders while so much stays free, or a fifth of its disk if that is less. Below half of
    that it gives them away."""
    look_ms: int = 500
    rest_ms: int = 30_000
    """How often the steward surveys the hosts while something moves, and while nothing happens."""
    split_bytes: int = 512 << 20
    """While reshaping is on, a shard whose keys and values reach this size is split in the middle."""
    together_ms: int = 600_000
    """After a split, the halves are not moved for balance for this long: watches resume from the parent's history."""
    load_window_ms: int = 60_000
    """A shard's load is its operations per second at the leader, averaged over at least this long."""
    busy_operations_per_second: int = 10_000
    """Load causes splits and leadership transfers only at a host whose leaders serve at least this much."""

    def __attrs_post_init__(self) -> None:
        check_numbers(self, ("settle_ms", "manual_ms", "free_bytes_min", "together_ms"))


@attrs.frozen(slots=True, kw_only=True)
class HostConfig:
    """All that the pure host is given besides its identity."""

    raft: RaftConfig = attrs.field(factory=RaftConfig)
    limits: Limits = attrs.field(factory=Limits)
    transport: TransportConfig = attrs.field(factory=TransportConfig)
    planner: PlannerConfig = attrs.field(factory=PlannerConfig)

    def __attrs_post_init__(self) -> None:
        """Refuse limits with which connections would be closed again and again, by what is sent on them."""
        limits, raft = self.limits, self.raft
        sent = (limits.batch_bytes_max, limits.feed_message_bytes_max, limits.copy_chunk_bytes, raft.append_bytes_max)
        # A message is longer than what it carries.
        frame_bytes = max(CLIENT_BATCH_BYTES_MAX, *sent) * 5 // 4
        check_least(limits, "frame_bytes_max", frame_bytes, "the largest message would not fit")
        fed_bytes = limits.feed_link_bytes_in_flight_max
        check_least(limits, "outbox_bytes_max", fed_bytes + 1, "links to learners would be closed")
        check_least(limits, "silence_ms_max", 2 * raft.heartbeat_ms, "learners would leave parents that have no news")
        check_least(limits, "copy_silence_ms_max", limits.copy_retry_ms + 1, "no receiver would be asked again")
        if (limits.page_bytes_max + limits.value_bytes_max) * 5 // 4 > CLIENT_FRAME_BYTES_MAX:
            raise ValueError("page_bytes_max and value_bytes_max are too large together: no client takes a full page")
