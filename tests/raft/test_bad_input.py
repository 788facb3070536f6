"""Every role rejects invalid messages with a log event, without crashing or changing its term.

These tests cover every combination of role and message type, and random messages. ``test_refusals`` has the cases that
need a particular replica state.
"""

from __future__ import annotations

import random
from itertools import permutations
from typing import Any, get_args

import attrs
import pytest

from shardraft.raft.core import Raft
from shardraft.raft.entry import Entry, EntryKind, encode_entry
from shardraft.raft.membership import UNKNOWN, encode_membership
from shardraft.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    CommitAdvance,
    Heartbeat,
    HeartbeatReply,
    RaftMessage,
    RequestPreVote,
    RequestPreVoteReply,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from shardraft.raft.ready import Ready, Refused, Role
from shardraft.raft.table import impossible
from shardraft.types import TERM_MAX, Membership
from tests.raft.cluster import Cluster
from tests.raft.invariants import SHARD
from tests.raft.test_table import cluster_with, example

MESSAGES = get_args(RaftMessage)
ABOVE = (TERM_MAX + 1, 2**64 - 1)
IMPOSSIBLE_TERMS = (-1, *ABOVE)
NUMBERS = (-(2**63), -1, 0, 1, 2, 3, 4, 7, TERM_MAX - 1, TERM_MAX, TERM_MAX + 1, 2**64 - 1)

FIELDS: dict[type[Any], tuple[str, ...]] = {
    RequestPreVote: ("last_log_index", "last_log_term"),
    RequestPreVoteReply: (),
    RequestVote: ("last_log_index", "last_log_term"),
    RequestVoteReply: (),
    AppendEntries: ("prev_log_index", "prev_log_term", "leader_commit"),
    AppendEntriesReply: ("match_index", "conflict_index", "conflict_term"),
    CommitAdvance: ("commit_index",),
    Heartbeat: ("commit_index", "round"),
    HeartbeatReply: ("round",),
    TimeoutNow: (),
}
"""The index, term and round fields of each message type, other than ``term``."""


def state_of(raft: Raft) -> tuple[object, ...]:
    log = raft.log
    who = (raft.role, raft.term, raft.voted_for, raft.leader, raft.deadline_us, raft.commit_index)
    return (*who, log.last_index, log.last_term, log.generation, raft.membership)


def check_refused(raft: Raft, message: RaftMessage, now_us: int) -> None:
    before = state_of(raft)
    raft.step(message, now_us)
    ready = raft.take_ready()
    (log_event,) = ready.log_events
    assert isinstance(log_event, Refused)
    assert log_event.reason
    assert ready == Ready(log_events=ready.log_events)
    assert state_of(raft) == before


def test_the_table_lists_every_numeric_field() -> None:
    others = {"shard", "term", "from_replica", "to_replica", "timer_delay_ms"}
    for kind in MESSAGES:
        numbers = {field.name for field in attrs.fields(kind) if field.type in ("Index", "Term", "int")} - others
        assert numbers == set(FIELDS[kind])


@pytest.mark.parametrize("role", Role)
@pytest.mark.parametrize("kind", MESSAGES)
def test_a_message_for_or_from_another_address_is_refused(role: Role, kind: type[Any]) -> None:
    """The message is for another replica or shard, or its sender is the receiver itself or replica 0."""
    cluster = cluster_with(role)
    message: Any = example(kind, 2)
    for change in ({"to_replica": 2}, {"shard": SHARD + 1}, {"from_replica": 1}, {"from_replica": 0}):
        check_refused(cluster.raft(1), attrs.evolve(message, **change), cluster.now_us)


@pytest.mark.parametrize("role", Role)
@pytest.mark.parametrize("kind", MESSAGES)
def test_a_message_of_an_impossible_term_is_refused(role: Role, kind: type[Any]) -> None:
    """The term is negative, above ``TERM_MAX``, or 0, which has no candidate or leader."""
    cluster = cluster_with(role)
    for term in (*IMPOSSIBLE_TERMS, *((0,) if kind is not RequestPreVoteReply else ())):
        check_refused(cluster.raft(1), attrs.evolve(example(kind, 2), term=term), cluster.now_us)


@pytest.mark.parametrize("role", Role)
@pytest.mark.parametrize("kind", MESSAGES)
def test_a_message_that_names_an_impossible_index_term_or_round_is_refused(role: Role, kind: type[Any]) -> None:
    """The message has the current term, or a later term that the receiver must not adopt."""
    cluster = cluster_with(role)
    for field in FIELDS[kind]:
        too_high = () if field == "round" else ABOVE
        for value in (-1, *too_high):
            for term in (2, 9):
                check_refused(cluster.raft(1), attrs.evolve(example(kind, term), **{field: value}), cluster.now_us)


@pytest.mark.parametrize(
    "payload",
    [
        pytest.param(b"", id="nothing"),
        pytest.param(b"\x02" + encode_membership(Membership.of({1: 1}))[1:], id="a newer format"),
        pytest.param(encode_membership(Membership.of({1: 1}))[:-1], id="cut short"),
        pytest.param(encode_membership(UNKNOWN), id="without voters"),
    ],
)
@pytest.mark.parametrize("role", [Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE])
def test_an_invalid_configuration_is_refused_before_it_is_appended(role: Role, payload: bytes) -> None:
    cluster = cluster_with(role)
    entry = encode_entry(SHARD, 1, 1, EntryKind.MEMBERSHIP, 1, payload)
    for term in (2, 9):
        check_refused(cluster.raft(1), AppendEntries(SHARD, term, 2, 1, 0, 0, 0, (entry,)), cluster.now_us)


@pytest.mark.sweep
@pytest.mark.parametrize("role", Role)
@pytest.mark.parametrize("kind", MESSAGES)
@pytest.mark.parametrize("term", [1, 2, 5])
def test_a_duplicate_message_changes_nothing(role: Role, kind: type[Any], term: int) -> None:
    """This includes TimeoutNow, whose duplicate is stale because the first delivery incremented the term."""
    cluster = cluster_with(role)
    raft, message = cluster.raft(1), example(kind, term)
    raft.step(message, cluster.now_us)
    raft.take_ready()
    before = state_of(raft)
    raft.step(message, cluster.now_us)
    assert state_of(raft) == before


def entries(low: int, high: int) -> tuple[Entry, ...]:
    return tuple(encode_entry(SHARD, index, 1, EntryKind.BATCH, index, b"x") for index in range(low, high + 1))


@pytest.mark.parametrize("order", list(permutations(range(4))))
def test_messages_in_any_order_leave_a_log_without_gaps(order: tuple[int, ...]) -> None:
    """Entries that would leave a gap get an ordinary AppendEntries rejection, and no ``Refused`` log event."""
    raft = Cluster().raft(2)
    stream = [AppendEntries(SHARD, 1, 1, 2, 2 * n, min(n, 1), 2 * n, entries(2 * n + 1, 2 * n + 2)) for n in range(4)]
    held = 0
    for n in order:
        raft.step(stream[n], 0)
        held = max(held, 2 * n + 2) if 2 * n <= held else held
        assert (raft.log.last_index, raft.term, raft.leader) == (held, 1, 1)
        assert raft.commit_index <= held
    for message in stream:
        raft.step(message, 0)
    assert (raft.log.last_index, raft.commit_index) == (8, 6)
    assert not any(isinstance(log_event, Refused) for log_event in raft.take_ready().log_events)


def noise(dice: random.Random) -> RaftMessage:
    """Return a message of a random type with random field values. Most have a valid address."""
    kind = dice.choice(MESSAGES)
    message: RaftMessage = example(kind, dice.choice((0, 1, 2, 2, 2, 3, dice.choice(NUMBERS))))
    changes: dict[str, Any] = {}
    for field in FIELDS[kind]:
        if dice.random() < 0.6:
            changes[field] = dice.choice(NUMBERS)
    if dice.random() < 0.2:
        changes[dice.choice(("from_replica", "to_replica", "shard"))] = dice.choice((0, 1, 2, 3, 99))
    for flag in ("vote_granted", "success", "hint", "transfer"):
        if hasattr(message, flag):
            changes[flag] = dice.random() < 0.5
    if kind is AppendEntries and dice.random() < 0.7:
        changes["entries"] = tuple(some_entry(dice) for _ in range(dice.randrange(4)))
        if changes["entries"] and dice.random() < 0.8:
            changes |= follow(dice, changes["entries"])
    return attrs.evolve(message, **changes)


def some_entry(dice: random.Random) -> Entry:
    payload = dice.choice((b"", b"x", encode_membership(Membership.of({1: 1, 2: 2})), encode_membership(UNKNOWN)))
    return encode_entry(SHARD, dice.randrange(1, 6), dice.randrange(1, 5), dice.choice(list(EntryKind)), 1, payload)


def follow(dice: random.Random, given: tuple[Entry, ...]) -> dict[str, Any]:
    """Return AppendEntries fields that renumber the ``given`` entries into a valid consecutive sequence."""
    first, term = dice.randrange(1, 6), dice.randrange(1, 4)
    row = [
        encode_entry(SHARD, first + offset, term, EntryKind(entry.kind), 1, entry.payload)
        for offset, entry in enumerate(given)
    ]
    previous = dice.randrange(1, term + 1) if first > 1 else 0
    return {"entries": tuple(row), "prev_log_index": first - 1, "prev_log_term": previous}


@pytest.mark.sweep
@pytest.mark.parametrize("role", Role)
@pytest.mark.parametrize("seed", range(12))
def test_random_messages_cause_no_crash_and_refused_ones_have_no_effect(role: Role, seed: int) -> None:
    """Even for arbitrary messages, the term and the commit index never decrease, and a vote never changes in
    its term.
    """
    dice = random.Random(f"{role.value} {seed}")
    cluster = cluster_with(role)
    raft, now_us = cluster.raft(1), cluster.now_us
    for _ in range(300):
        now_us += dice.choice((0, 0, 0, 10_000, 700_000))
        if dice.random() < 0.1:
            raft.tick(now_us)
            raft.take_ready()
        before, term, commit_index, voted_for = state_of(raft), raft.term, raft.commit_index, raft.voted_for
        message = noise(dice)
        raft.step(message, now_us)
        ready = raft.take_ready()
        if impossible(message) is not None:
            assert (state_of(raft), len(ready.log_events), ready.write) == (before, 1, None)
        assert term <= raft.term <= TERM_MAX
        assert commit_index <= raft.commit_index <= raft.log.last_index
        assert raft.term > term or voted_for in (0, raft.voted_for)
        if ready.write is not None and dice.random() < 0.9:
            raft.persisted(ready.write)
