"""Every limit and timeout, with its unit in its name and its default (docs/protocol.md, "Limits").

What happens at a limit is said beside it. Values are validated once, here.
"""

from __future__ import annotations

from collections.abc import Collection
from operator import attrgetter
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

FORMER_SETTINGS: Final = {
    "limits": {
        "copy_chunk_bytes": "snapshot_chunk_bytes",
        "copy_chunks_in_flight_max": "snapshot_chunks_in_flight_max",
        "copy_chunks_unstaged_max": "snapshot_chunks_unstaged_max",
        "copies_max": "snapshots_max",
        "copy_bytes_per_second_max": "snapshot_bytes_per_second_max",
        "copy_retry_ms": "snapshot_retry_ms",
        "copy_silence_ms_max": "snapshot_silence_ms_max",
        "copy_order_ms_max": "snapshot_order_ms_max",
        "copy_again_ms_min": "snapshot_again_ms_min",
        "copy_again_ms_max": "snapshot_again_ms_max",
        "copy_keep_ms": "snapshot_keep_ms",
        "copy_referrals_max": "snapshot_referrals_max",
        "copy_queue_ms_max": "snapshot_queue_ms_max",
        "parent_patience_ms": "parent_hedge_ms",
    },
    "planner": {
        "calm_ms": "suspect_after_ms",
        "patience_ms": "move_timeout_ms",
        "avoid_ms": "target_backoff_ms",
        "look_ms": "poll_ms",
        "rest_ms": "idle_poll_ms",
        "together_ms": "split_cooldown_ms",
    },
}
"""By table, the names that settings had in 0.2.0, and their current names. Files and programs may use either."""


def _with_current_names(table: str, settings: dict[str, Any]) -> dict[str, Any]:
    """Replace former names. A former name overrides the current one, because ``attrs.evolve`` passes both."""
    former = FORMER_SETTINGS.get(table, {})
    return {name: value for name, value in settings.items() if name not in former} | {
        former[name]: value for name, value in settings.items() if name in former
    }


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
    """Timing and flow control of each Raft group."""

    heartbeat_ms: int = 50
    """The interval between a leader's heartbeats. At most a third of ``election_timeout_ms``."""
    election_timeout_ms: int = 500
    """A follower that hears no leader starts an election after a random time between this and twice this. "One
    election timeout" in a stated bound means the upper end."""
    commit_push_ms: int = 5
    """How long a new commit index waits to be sent along with entries before it is sent on its own."""
    pre_vote_hint_ms_max: int = 30
    """When its connection to the leader closes, a follower starts a pre-vote after a random wait of up to this."""
    long_message_ms_max: int = 30_000
    """How long a peer counts as alive while a large message on its link delays heartbeats."""
    append_entries_max: int = 1024
    """Entries in one AppendEntries; more wait for the next."""
    append_bytes_max: int = 2 << 20
    """Entry bytes in one AppendEntries (a single larger entry still goes alone)."""
    in_flight_messages_max: int = 256
    """Unacknowledged AppendEntries per follower; at the limit, replication to it pauses."""
    in_flight_bytes_max: int = 16 << 20
    """Unacknowledged entry bytes per follower; at the limit, replication to it pauses."""
    uncommitted_bytes_max: int = 64 << 20
    """Entry bytes a leader holds uncommitted; above it proposals are refused as Overloaded."""
    log_cache_bytes_max: int = 8 << 20
    """Recent entries kept in memory per group; older ones are read from the store."""
    read_indexes_max: int = 65_536
    """Read index requests waiting for a round; above it reads are refused as Overloaded."""
    members_max: int = 32
    """Replicas in one group's configuration; a change that needs more is refused as InvalidArgument."""
    preferred_after_ms: int = 5_000
    """Leadership returns to a shard's preferred leader once that has followed without interruption for this long."""
    lease_ms: int = 0
    """The leader lease: how long after a quorum's acknowledgement a leader may answer reads without a heartbeat
    round. 0 disables leases. Must be the same on all hosts."""
    rho_ppm: int = 1_000
    """The maximum clock drift, in parts per million. Leases and proved ages rely on it."""

    def __attrs_post_init__(self) -> None:
        check_numbers(self, ("commit_push_ms", "pre_vote_hint_ms_max", "lease_ms", "rho_ppm"))
        if self.heartbeat_ms * 3 > self.election_timeout_ms:
            raise ValueError("election_timeout_ms must be at least three times heartbeat_ms")
        if self.lease_ms and not self.heartbeat_ms < self.lease_ms <= self.election_timeout_ms:
            raise ValueError("lease_ms must be above heartbeat_ms, and election_timeout_ms at most")
        if self.rho_ppm >= 1_000_000:
            raise ValueError("rho_ppm must be below one million")


@attrs.frozen(slots=True, kw_only=True, init=False)
class Limits:
    """Size limits, resource limits and timeouts of a host or learner."""

    key_bytes_max: int = 480
    """The longest key; a longer one is InvalidArgument. The routing key adds two bytes for the slot."""
    value_bytes_max: int = 1 << 20
    """The largest value; a larger one is TooLarge. Must be the same on all hosts and learners."""
    batch_operations_max: int = 4096
    """Operations in one batch; more is TooLarge."""
    batch_bytes_max: int = 4 << 20
    """Keys and values of one batch; more is TooLarge (the router never coalesces past it)."""
    frame_bytes_max: int = 16 << 20
    """The largest message on a connection, checked before any memory is allocated."""
    read_keys_max: int = 4096
    """Keys in one read request; more is TooLarge."""
    scan_entries_max: int = 4096
    """Keys in one page of a scan; the rest follow in further pages."""
    page_bytes_max: int = 4 << 20
    """Keys and values in one page of a scan or one read reply. A page also ends after skipping this much deleted
    data."""
    watch_bytes_max: int = 256 << 20
    """Memory for the watched key ranges of one host; further watches are refused as Overloaded."""
    history_bytes_max: int = 8 << 20
    """Memory per shard for the watch history of deletes, conditions and expiries; the oldest is dropped first."""
    deadline_ms_max: int = 60_000
    """The longest timeout of a request; a longer one is reduced to this."""
    turn_events_max: int = 1024
    """Events processed in one turn of the main loop; the rest wait for the next."""
    turn_read_bytes_max: int = 8 << 20
    """Keys and values returned to readers in one turn; further reads wait for the next."""
    replica_wait_ms_max: int = 250
    """How long a replica waits to satisfy a bounded or causal read before it returns TooStale or NotYet."""
    ready_grace_ms: int = 10_000
    """A shard that has had no leader for this long no longer keeps a starting host from being ready."""
    turns_in_flight_max: int = 4
    """Turns whose log write is not durable yet; at the limit, further log writes wait."""
    hash_check_entries: int = 256
    """Replicas compare their rolling hashes after this many entries. Hosts with different values compare at common
    multiples."""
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
    """An idle session expires after this long. It must exceed the longest client timeout, or a retry could apply
    twice."""
    sessions_max: int = 10_000
    """Sessions per shard. A new one evicts the least recently used if that has been idle for
    ``session_idle_ms_min``, and is otherwise refused as Overloaded. Must be the same on all hosts."""
    session_idle_ms_min: int = 300_000
    """How long an idle session is safe from eviction. Must be the same on all hosts."""
    session_results_bytes_max: int = 8 << 20
    """Stored results of all sessions of a shard. Above half of this, sessions expire after ``session_idle_ms_min``;
    at the limit, new sessions are refused as Overloaded."""
    session_window_max: int = 1024
    """Results kept per session; further batches are refused as Overloaded. Must be the same on all hosts."""
    expiry_rows_max: int = 1024
    """Keys that one log entry examines for expiry, within ``page_bytes_max`` of values."""
    unlogged_time_ms_max: int = 10_000
    """An idle shard with expiring keys logs the time this often, so a restart extends a TTL by at most this."""
    log_bytes_max: int = 64 << 20
    """Log kept per shard before it is compacted (never past the flushed ``last_applied``)."""
    log_held_bytes_max: int = 1 << 30
    """Log retained per shard for a lagging follower; beyond it the follower needs a snapshot. During a snapshot
    transfer and the catch-up after it, only ``host_log_bytes_max`` applies."""
    log_hold_ms_max: int = 30_000
    """No log is retained for a follower that has been silent for this long."""
    host_log_bytes_max: int = 4 << 30
    """Log kept by all shards of a host together; above it the largest logs are compacted early."""
    host_log_bytes_min: int = 8 << 20
    """On low disk space the limit for all logs shrinks, but never below this."""
    state_bytes_max: int = 64 << 30
    """The storage quota of a host. At the limit it transfers its leaderships, and accepts only deletes where it
    cannot."""
    disk_free_bytes_min: int = 256 << 20
    """With less free disk space, a host acts as at ``state_bytes_max``. Free pages inside the state file count, but
    half of this must be free on the file system."""
    disk_regained_bytes: int = 64 << 20
    """How much more than ``disk_free_bytes_min`` must be free before a host counts as recovered."""
    delete_free_bytes_min: int = 64 << 20
    """With less free disk space, deletes are refused too."""
    write_buffer_bytes_max: int = 48 << 20
    """Applied state waiting in memory, per host; at it a flush begins, at twice it applying waits for the flush."""
    flush_age_ms_max: int = 30_000
    """Applied state is flushed at the latest after this."""
    snapshot_chunk_bytes: int = 256 << 10
    """The size of one chunk of a snapshot."""
    snapshot_chunks_in_flight_max: int = 4
    """Unacknowledged chunks of one snapshot transfer."""
    snapshot_chunks_unstaged_max: int = 8
    """After this many chunks, a receiver acknowledges only once they are stored. So a slow disk slows the sender
    instead of filling memory."""
    snapshots_max: int = 2
    """Snapshots that a host sends at once; further ones wait."""
    snapshot_bytes_per_second_max: int = 64 << 20
    """The bandwidth of all snapshot transfers from one host; 0 means no limit. Other traffic is not limited."""
    snapshot_retry_ms: int = 1_000
    """A chunk that was not answered for this long is sent again."""
    snapshot_silence_ms_max: int = 10_000
    """A snapshot transfer is abandoned if its receiver is silent for this long."""
    snapshot_order_ms_max: int = 5_000
    """If a follower that was told to send a snapshot makes no progress for this long, the leader sends it instead."""
    snapshot_again_ms_min: int = 5_000
    """The initial backoff after a failed snapshot transfer. Keep it above ``parent_lacks_ms_max``, so that a learner
    tries another parent meanwhile."""
    snapshot_again_ms_max: int = 300_000
    """The backoff after a failed snapshot transfer doubles up to this."""
    snapshot_keep_ms: int = 10_000
    """An unused snapshot file is kept this long, so that an interrupted transfer can resume."""
    hosts_max: int = 256
    """Voter hosts in a cluster; further ones are refused."""
    children_max: int = 32
    """Learners that one process feeds. Further ones are redirected to its children; older versions get Overloaded."""
    leader_children_max: int = 4
    """Learners that a host keeps if it leads most of its shards; the others move to another configured parent."""
    guests_max: int = 32
    """Temporary connections from learners beyond ``children_max``, for a proof, a snapshot or a redirect."""
    snapshot_referrals_max: int = 2
    """Siblings that a learner asks for a snapshot before its parent sends one; 0 makes the parent send all."""
    snapshot_queue_ms_max: int = 10_000
    """How long a learner waits for a busy sibling before its parent sends the snapshot."""
    descendants_max: int = 4096
    """Learners below a host that it reports to clients and in its status; further ones work but are not listed."""
    feed_bytes_in_flight_max: int = 4 << 20
    """Entry bytes sent to one child for one shard and not acknowledged; at it the feed pauses."""
    feed_link_bytes_in_flight_max: int = 32 << 20
    """Unacknowledged entry bytes for one child, over all shards. Must be below ``outbox_bytes_max``."""
    feed_message_bytes_max: int = 1 << 20
    """Entry bytes in one FeedEntries (a single larger entry still goes alone)."""
    feed_turn_bytes_max: int = 16 << 20
    """Entry bytes given to all children in one turn; the rest follow in the next."""
    silence_ms_max: int = 1_000
    """A learner reconnects if its parent is silent for this long."""
    parent_lacks_ms_max: int = 1_500
    """How long a learner waits for an upstream learner that lacks a shard or a parent and, per tier, for a parent
    that withholds committed entries. Then it tries others."""
    parent_hedge_ms: int = 200
    """If a connection attempt or a proof request gets no answer for this long, another parent is tried as well."""
    parent_grace_ms: int = 400
    """Once another parent has answered, the current one has this long per tier to answer before the learner
    switches."""
    parent_return_ms_min: int = 2_000
    """The initial wait before a learner that has failed over tries its configured parents again."""
    parent_return_ms_max: int = 60_000
    """The wait before trying the configured parents again doubles up to this."""
    parent_search_ms_max: int = 10_000
    """If its configured parents fail for this long, a learner also tries the voter hosts."""

    def __init__(self, **settings: int) -> None:
        self.__attrs_init__(**_with_current_names("limits", settings))

    def replace(self, **settings: int) -> Limits:
        """``attrs.evolve``, whose arguments mypy cannot match with this constructor."""
        return attrs.evolve(self, **settings)

    def __attrs_post_init__(self) -> None:
        check_numbers(self, ("snapshot_bytes_per_second_max", "snapshot_referrals_max", "leader_children_max"))
        resent_ms = max(self.deadline_ms_max, CLIENT_TIMEOUT_MS_MAX)
        for name in ("session_timeout_ms", "session_idle_ms_min"):
            check_least(self, name, resent_ms + 1, "clients may send a write again until then: it would apply twice")
        if self.key_bytes_max > KEY_BYTES_STORED_MAX:
            raise ValueError(f"key_bytes_max must be at most {KEY_BYTES_STORED_MAX}: longer keys cannot be stored")
        if self.batch_operations_max > POSITIONS_MAX:
            raise ValueError(f"batch_operations_max must be at most {POSITIONS_MAX}: the protocol allows no more")
        check_least(self, "snapshot_again_ms_max", self.snapshot_again_ms_min, "waits grow up to it")
        check_least(self, "disk_free_bytes_min", self.delete_free_bytes_min, "deletes free disk space")

    def snapshot_backoff_us(self, failures: int) -> int:
        """The wait before a copy that came to nothing so often is tried again."""
        doubled = min(failures - 1, self.snapshot_again_ms_max.bit_length())
        return min(self.snapshot_again_ms_min << doubled, self.snapshot_again_ms_max) * 1000


@attrs.frozen(slots=True, kw_only=True)
class TransportConfig:
    """Connection timeouts. They affect availability, never safety."""

    connect_timeout_ms: int = 2_000
    """An attempt to connect that takes longer is given up."""
    handshake_timeout_ms: int = 5_000
    """A connection whose hello (or its answer) did not arrive by then is closed."""
    frame_timeout_ms: int = 30_000
    """A connection whose frame is not complete, and has not grown by 64 KiB for this long, is closed."""
    linger_ms: int = 1_000
    """How long a closing connection may take to send its queued data."""
    unacknowledged_ms_max: int = 10_000
    """A connection is closed if sent data gets no TCP acknowledgement for this long. A full receive window does not
    count."""
    unanswered_ms_max: int = 4_000
    """A connection to another voter host is reopened if it carries requests but no reply for this long. At least 3
    s, because hosts reply about once a second."""
    reconnect_ms_min: int = 50
    """The initial backoff before reconnecting."""
    reconnect_ms_max: int = 1_000
    """The backoff before reconnecting doubles up to this, with jitter."""
    settled_ms_min: int = 3_000
    """A connection that lasted this long resets the backoff."""
    refusals_max: int = 64
    """Connections above ``connections_max`` that can be sent an error at a time; further ones are just closed."""

    def __attrs_post_init__(self) -> None:
        check_numbers(self)
        if self.unanswered_ms_max < 3_000:
            raise ValueError("unanswered_ms_max must be at least 3000: hosts answer about once a second")


@attrs.frozen(slots=True, kw_only=True, init=False)
class PlannerConfig:
    """When the planner moves replicas and leaders (docs/shards.md). Use the same values on all hosts."""

    dead_after_ms: int = 600_000
    """A host that is unreachable for this long is replaced, and so is a replica that its leader cannot reach."""
    suspect_after_ms: int = 60_000
    """A shard with a voter that is silent for longer is only repaired, and leaders are rebalanced without that host."""
    settle_ms: int = 10_000
    """A host gets replicas and leaders once it has run for this long."""
    move_timeout_ms: int = 300_000
    """A replica move without progress is abandoned after this long, plus a second for every 2 MB of the shard."""
    target_backoff_ms: int = 300_000
    """The target of an abandoned move gets no replicas for this long. It doubles each time, up to eightfold."""
    manual_ms: int = 120_000
    """Rebalancing pauses for this long after a manual leadership transfer or membership change."""
    moves_max: int = 2
    """Replicas that one host sends and receives at once; further moves wait."""
    free_bytes_min: int = 20 << 30
    """A host gets replicas and leaders only while this much disk space stays free, or a fifth of its disk or of
    ``state_bytes_max`` if that is less. Below half of that, they are moved away."""
    poll_ms: int = 500
    """How often the placement coordinator collects host reports while something is moving."""
    idle_poll_ms: int = 30_000
    """How often it collects them while the cluster is idle."""
    split_bytes: int = 512 << 20
    """While reshaping is on, a shard whose keys and values reach this size is split in the middle."""
    split_cooldown_ms: int = 600_000
    """After a split, the halves are not moved for balance for this long: watches resume from the parent's history."""
    load_window_ms: int = 60_000
    """A shard's load is its operations per second at the leader, averaged over at least this long."""
    busy_operations_per_second: int = 10_000
    """Load causes splits and leadership transfers only at a host whose leaders serve at least this much."""

    def __init__(self, **settings: int) -> None:
        self.__attrs_init__(**_with_current_names("planner", settings))

    def replace(self, **settings: int) -> PlannerConfig:
        """``attrs.evolve``, whose arguments mypy cannot match with this constructor."""
        return attrs.evolve(self, **settings)

    def __attrs_post_init__(self) -> None:
        check_numbers(self, ("settle_ms", "manual_ms", "free_bytes_min", "split_cooldown_ms"))


def _add_former_attributes(kind: type, table: str) -> None:
    for former, current in FORMER_SETTINGS[table].items():
        setattr(kind, former, property(attrgetter(current)))


_add_former_attributes(Limits, "limits")
_add_former_attributes(PlannerConfig, "planner")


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
        sent = (
            limits.batch_bytes_max,
            limits.feed_message_bytes_max,
            limits.snapshot_chunk_bytes,
            raft.append_bytes_max,
        )
        # A message is longer than what it carries.
        frame_bytes = max(CLIENT_BATCH_BYTES_MAX, *sent) * 5 // 4
        check_least(limits, "frame_bytes_max", frame_bytes, "the largest message would not fit")
        fed_bytes = limits.feed_link_bytes_in_flight_max
        check_least(limits, "outbox_bytes_max", fed_bytes + 1, "links to learners would be closed")
        check_least(limits, "silence_ms_max", 2 * raft.heartbeat_ms, "learners would leave parents that are only idle")
        check_least(
            limits, "snapshot_silence_ms_max", limits.snapshot_retry_ms + 1, "no snapshot chunk would ever be resent"
        )
        if (limits.page_bytes_max + limits.value_bytes_max) * 5 // 4 > CLIENT_FRAME_BYTES_MAX:
            raise ValueError("page_bytes_max and value_bytes_max are too large together: no client takes a full page")
