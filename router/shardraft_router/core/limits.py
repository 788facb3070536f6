"""Every limit and interval of a router, and the checks of arguments against them (docs/protocol.md, "Limits")."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeAlias

import attrs

from shardraft.config import CLIENT_BATCH_BYTES_MAX, CLIENT_OPERATIONS_MAX, CLIENT_TIMEOUT_MS_MAX, check_numbers
from shardraft.errors import InvalidArgument, TooLarge
from shardraft.kv.commands import PUT, PUT_EXPIRING, TTL_BYTES, TTL_MS_MAX, with_ttl

Given: TypeAlias = Any
"""A key or value as a caller gave it, to be checked here. A compiled function that is declared to take bytes refuses
anything else by itself, and its words say nothing that helps.
"""


@attrs.frozen(slots=True, kw_only=True)
class RouterLimits:
    """What a router sends at most, and how long it waits. The sizes must not exceed the hosts' own."""

    key_bytes_max: int = 480
    """The user's key; a longer one is refused as InvalidArgument before anything is sent."""
    value_bytes_max: int = 1 << 20
    """A larger value is refused as TooLarge before anything is sent, unless a host has told that it takes it."""
    batch_operations_max: int = CLIENT_OPERATIONS_MAX
    """Operations of one batch. Coalescing goes on in the next batch; a caller's own batch is TooLarge."""
    batch_bytes_max: int = CLIENT_BATCH_BYTES_MAX
    """Keys and values of a caller's own all-or-nothing batch; a larger one is TooLarge."""
    coalesced_bytes_max: int = 1 << 20
    """Keys and values of a coalesced batch (one operation may be larger); what is beyond goes in the next."""
    batches_in_flight_max: int = 6
    """Batches per shard sent and not settled; at it, what arrives waits and makes the next batch larger."""
    transactions_in_flight_max: int = 32
    """Batches across shards in flight per coordinating shard, and as many snapshot reads; further ones wait."""
    paced_operations_min: int = 16
    """With so many operations of a kind under way, further ones wait for their replies (see ``pacing``)."""
    paced_ms_min: int = 10
    """They wait at least this long after the last request left for what it asks; then they are sent beside it."""
    paced_ms_max: int = 100
    """They wait at most this long, however slowly hosts answer."""
    session_window_max: int = 512
    """Sequences between the oldest unanswered batch of a session and the newest; at it, what arrives waits."""
    read_keys_max: int = 4096
    """Keys of one read request; the rest goes in the next."""
    reads_in_flight_max: int = 6
    """Read requests per shard sent and not answered; at it, what arrives waits and makes the next larger."""
    pages_in_flight_max: int = 64
    """Pages that one scan asks for ahead of its consumer."""
    page_entries_max: int = 1024
    """Entries of one page of a scan."""
    page_keys_max: int = 128
    """Keys of one page when an ordered scan merges slots."""
    timeout_ms_max: int = CLIENT_TIMEOUT_MS_MAX
    """A call's timeout; a longer one is InvalidArgument."""
    silence_ms_max: int = 1_500
    """A host that says nothing at all for this long while something waits for its answer is given up and dropped."""
    unanswered_ms_max: int = 4_000
    """A request unanswered for this long, by a host that answers others, counts as lost and is sent again."""
    back_off_ms_min: int = 5
    """The first wait after a failure; it doubles with each further one, and each wait is jittered."""
    back_off_ms_max: int = 200
    """The longest wait between two attempts."""
    redirects_max: int = 4
    """Leader hints followed at once; after these a hint is followed only after a wait."""
    map_refresh_ms: int = 30_000
    """While calls go on, a host is asked this often for the map: hosts come and go without any call failing."""
    learners_max: int = 4
    """Learners to which a router keeps connections for stale reads."""
    learners_refresh_ms: int = 5_000
    """While stale reads go on, hosts are asked this often which learners there are."""
    replica_avoid_ms: int = 1_000
    """A replica that was too stale, or not yet at a token, is asked last for this long."""
    fallback_percent: int = 10
    """Reads that may go on to voters for each hundred that learners answer; the others wait for a learner."""
    fallbacks_per_second: int = 20
    """So many more may, even if learners answer none."""
    fallback_burst_max: int = 100
    """What is not used of these two is saved up to this many."""
    idle_lanes_max: int = 256
    """Each shard has a queue for each bound and token in use; after so many new ones the empty ones are let go."""
    rho_ppm: int = 1_000
    """How much too slow this machine's clock may run, in parts per million; ages are stretched by it."""
    watch_hold_ms: int = 1_000
    """A host holds a watch's poll this long. A replica without a proof from the last three holds is left."""
    watch_backlog_bytes_max: int = 8 << 20
    """Changes that wait for one watch's consumer; above it nothing is asked for until they are taken."""
    lock_ttl_ms_min: int = 100
    """A lock with a shorter time to live is InvalidArgument."""
    release_ms_max: int = 2_000
    """Leaving a lock waits this long for its release, which then goes on in the background."""
    close_ms_max: int = 250
    """Closing a router waits this long for shards to free its sessions; those that are left expire."""
    cancelled_calls_max: int = 256
    """Cancelled calls that still hold memory in queues; at it all queues are swept."""

    def __attrs_post_init__(self) -> None:
        check_numbers(self)

    def with_values_of(self, size: int) -> RouterLimits:
        """These limits for a cluster that takes larger values."""
        batch_bytes_max = max(self.batch_bytes_max, size + self.key_bytes_max)
        return attrs.evolve(self, value_bytes_max=size, batch_bytes_max=batch_bytes_max)


def check_key(key: object, limits: RouterLimits) -> None:
    """Raise TypeError unless ``key`` is bytes, InvalidArgument unless it is of 1 to ``key_bytes_max`` bytes."""
    if not isinstance(key, bytes):
        raise not_bytes("key", key)
    if not key:
        raise InvalidArgument("a key must not be empty")
    if len(key) > limits.key_bytes_max:
        raise InvalidArgument(f"a key of {len(key)} bytes is above the limit of {limits.key_bytes_max}")


def check_keys(keys: Sequence[Given], limits: RouterLimits) -> None:
    """As ``check_key`` for each."""
    bytes_max = limits.key_bytes_max
    for key in keys:
        if not isinstance(key, bytes) or not 0 < len(key) <= bytes_max:
            check_key(key, limits)


def check_value(value: object, limits: RouterLimits, kind: int = PUT) -> None:
    """Raise TypeError unless ``value`` is bytes, TooLarge when it is above ``value_bytes_max``."""
    if not isinstance(value, bytes):
        raise not_bytes("value", value)
    size = len(value) - (TTL_BYTES if kind == PUT_EXPIRING else 0)
    if size > limits.value_bytes_max:
        raise TooLarge(f"a value of {size} bytes is above the limit of {limits.value_bytes_max}")


def ttl_ms_of(ttl_seconds: Given) -> int:
    """A time to live as it travels, rounded up; TypeError or InvalidArgument for what is none."""
    if isinstance(ttl_seconds, bool) or not isinstance(ttl_seconds, int | float):
        raise TypeError(f"ttl_seconds must be a number, not {type(ttl_seconds).__name__}")
    if not 0 < ttl_seconds <= TTL_MS_MAX // 1000:
        raise InvalidArgument(f"a time to live must be above 0 and at most 100 years, not {ttl_seconds!r} seconds")
    return max(1, (round(ttl_seconds * 1_000_000) + 999) // 1000)


def expiring(value: Given, ttl_ms: int) -> bytes:
    """A caller's value as that of a ``PUT_EXPIRING``; TypeError unless it is bytes."""
    if not isinstance(value, bytes):
        raise not_bytes("value", value)
    return with_ttl(ttl_ms, value)


def check_puts(keys: Sequence[Given], values: Sequence[Given], limits: RouterLimits) -> None:
    """As ``check_key`` and ``check_value`` for each key and its value; InvalidArgument when there is none."""
    if not keys:
        raise InvalidArgument("there is nothing to put")
    check_keys(keys, limits)
    bytes_max = limits.value_bytes_max
    for value in values:
        if not isinstance(value, bytes) or len(value) > bytes_max:
            check_value(value, limits)


def not_bytes(what: str, given: object) -> TypeError:
    """A TypeError that says what to write instead."""
    if isinstance(given, str):
        return TypeError(f'a {what} must be bytes, not str: write b"...", or encode it with {what}.encode()')
    return TypeError(f"a {what} must be bytes, not {type(given).__name__}")


def check_scan(prefix: object, start: object, end: object, limit: object) -> None:
    """Raise TypeError unless the bounds are bytes (or absent) and ``limit`` is an int; InvalidArgument below 0."""
    for what, bound in (("prefix", prefix), ("start", start), ("end", end)):
        if not isinstance(bound, bytes) and (bound is not None or what == "prefix"):
            raise not_bytes(what, bound)
    if limit is None:
        return
    if isinstance(limit, bool) or not isinstance(limit, int):
        raise TypeError(f"a limit must be an int, not {type(limit).__name__}")
    if limit < 0:
        raise InvalidArgument(f"a limit of {limit} is below 0")
