"""Exactly-once semantics under random retries, reordering, regrouping, flushes, restarts and range changes.

The network delivers each batch any number of times, in any order, intact or regrouped. The state machine must always
match a reference model that retains the first result of every operation forever.
"""

from __future__ import annotations

import attrs
import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, consumes, invariant, multiple, rule

from shardraft.config import Limits
from shardraft.kv.batches import select
from shardraft.kv.commands import (
    ABSENT,
    ANY_REVISION,
    DELETE,
    IF_PERMANENT,
    PUT,
    PUT_EXPIRING,
    Batch,
    BatchResult,
    Outcome,
    Refusal,
    check_batch,
    with_ttl,
)
from shardraft.kv.sessions import split_result
from shardraft.shards.keyspace import KeyRange
from tests.kv.reference import Reference, Result
from tests.kv.replica import SHARD, Op, Replica, batch_of

WINDOW = 6
SESSIONS = (b"session-0-------", b"session-1-------")
RANGES = (KeyRange(), KeyRange(b"b", b"d"), KeyRange(b"", b"c"), KeyRange(b"c", b""))
TTLS = (with_ttl(0), with_ttl(10**9), IF_PERMANENT)
"""Each of these stands for a ``PUT_EXPIRING`` whose value begins with it."""

operations = st.lists(
    st.tuples(
        st.sampled_from((PUT, PUT, DELETE, *TTLS)),
        st.sampled_from((b"a", b"b", b"c", b"d")),
        st.sampled_from((ANY_REVISION, ANY_REVISION, ABSENT, 1, 2, 5)),
    ),
    min_size=1,
    max_size=5,
)


@attrs.define
class Client:
    """The client's state of one session."""

    next_sequence: int = 0
    answered_below: int = 0
    is_open: bool = False


class ExactlyOnce(RuleBasedStateMachine):
    sent = Bundle("sent")

    def __init__(self) -> None:
        super().__init__()
        self.limits = Limits(session_window_max=WINDOW)
        self.replica = Replica(self.limits)
        self.reference = Reference(KeyRange())
        self.clients = {session: Client() for session in SESSIONS}
        self.revision_owner: dict[int, tuple[bytes, int, int]] = {}
        self.values_made = 0

    @rule(target=sent, session=st.sampled_from(SESSIONS), wanted=operations, atomic=st.booleans())
    def freeze(self, session: bytes, wanted: list[tuple[int | bytes, bytes, int]], atomic: bool) -> Batch:
        """Create a client's next batch. Every value is unique, so that a duplicate write would be detected."""
        client = self.clients[session]
        listed = []
        for kind, key, condition in wanted:
            self.values_made += 1
            value = b"" if kind == DELETE else b"%d" % self.values_made
            ttl = kind if kind in TTLS else b""
            listed.append(Op(PUT_EXPIRING if ttl else kind, key, ttl + value, condition))
        batch = batch_of(
            *listed,
            sequence=client.next_sequence,
            session=session,
            answered_below=client.answered_below,
            opens_session=not client.is_open,
            atomic=atomic,
        )
        check_batch(batch, self.limits, SHARD, KeyRange(), epoch=1)
        client.next_sequence += 1
        return batch

    @rule(target=sent, batch=consumes(sent), mask=st.lists(st.booleans(), min_size=5, max_size=5))
    def regroup(self, batch: Batch, mask: list[bool]) -> object:
        """Divide a batch in two, as a client does after a map change. The original batch may still be delivered."""
        indexes = range(len(batch.keys))
        groups = [[index for index in indexes if mask[index] == side] for side in (True, False)]
        if batch.atomic or not all(groups):
            return batch
        return multiple(batch, *(select(batch, group) for group in groups))

    @rule(batches=st.lists(sent, min_size=1, max_size=6))
    def deliver(self, batches: list[Batch]) -> None:
        """Apply batches, each of which may be new, a duplicate, or a part of a batch that was already delivered."""
        for batch in batches:
            self.apply(batch)

    def apply(self, batch: Batch) -> None:
        client = self.clients[batch.session]
        result = self.replica.apply(batch)
        if not isinstance(result, BatchResult):
            self.check_refusal(batch, result)
            return
        client.is_open = True
        recorded = [(Outcome(each.outcome), each.revision, each.found_revision) for each in split_result(result)]
        expected = self.reference.apply(batch)
        assert recorded == expected
        self.check_revisions(batch, recorded)

    def check_refusal(self, batch: Batch, refusal: Refusal) -> None:
        [record] = [each for each in self.replica.machine.state().sessions if each.session == batch.session]
        if refusal is Refusal.WINDOW_FULL:
            assert batch.sequence >= record.answered_below + WINDOW
            assert not any(recorded[:2] == (batch.session, batch.sequence) for recorded in self.reference.recorded)
        else:
            assert refusal is Refusal.SESSION_EXPIRED
            assert batch.sequence < record.answered_below

    def check_revisions(self, batch: Batch, recorded: list[Result]) -> None:
        """Assert that no two operations share a revision, whatever their outcomes."""
        for position, (_, revision, _) in zip(batch.positions or range(len(recorded)), recorded, strict=True):
            identity = (batch.session, batch.sequence, position)
            assert self.revision_owner.setdefault(revision, identity) == identity

    @rule(session=st.sampled_from(SESSIONS), steps=st.integers(1, 4))
    def acknowledge(self, session: bytes, steps: int) -> None:
        """Advance a client's ``answered_below``, which its later batches carry."""
        client = self.clients[session]
        client.answered_below = min(client.answered_below + steps, client.next_sequence)

    @rule()
    def begin_flush(self) -> None:
        if not self.replica.machine.is_flushing:
            self.replica.begin_flush()

    @rule()
    def end_flush(self) -> None:
        if self.replica.machine.is_flushing:
            self.replica.end_flush()

    @rule()
    def flush(self) -> None:
        self.end_flush()
        self.replica.flush()

    @rule()
    def crash(self) -> None:
        self.replica.crash()

    @rule(key_range=st.sampled_from(RANGES))
    def change_range(self, key_range: KeyRange) -> None:
        """Change the range, as a split or merge would. The test has no second shard for the keys outside of it."""
        if self.replica.machine.is_flushing:
            self.replica.end_flush()
        self.replica.change_range(key_range)
        self.reference.key_range = key_range

    @invariant()
    def state_equals_the_reference(self) -> None:
        held = {key: (stored.revision, stored.value) for key, stored in self.replica.everything().items()}
        assert held == self.reference.values
        assert self.replica.machine.revision == self.reference.revision
        for key in (b"a", b"b", b"c", b"d"):
            stored = self.replica.machine.get(key)
            assert (None if stored is None else (stored.revision, stored.value)) == self.reference.values.get(key)

    @invariant()
    def the_table_is_bounded(self) -> None:
        for record in self.replica.machine.state().sessions:
            sequences = {sequence for sequence, _, _ in record.results}
            assert all(record.answered_below <= each < record.answered_below + WINDOW for each in sequences)


TestExactlyOnce = pytest.mark.heavy(ExactlyOnce.TestCase)
TestExactlyOnce.settings = settings(
    max_examples=200, stateful_step_count=50, deadline=None, derandomize=True, database=None
)
