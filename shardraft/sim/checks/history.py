"""The operations that clients saw, and the conversion of one key's operations for the linearizability checker."""

from __future__ import annotations

from enum import IntEnum
from itertools import pairwise
from typing import Final

import attrs

from shardraft.kv.commands import ABSENT, ANY_REVISION, Outcome


class OperationKind(IntEnum):
    """The type of a client's operation."""

    GET = 1
    PUT = 2
    DELETE = 3


@attrs.frozen(slots=True)
class Operation:
    """One operation on one key, as its client saw it.

    A history must omit reads that failed, and writes that were certainly not applied.
    """

    key: bytes
    kind: OperationKind
    called: int
    """The position of the call in one total order of all calls and returns.

    Positions are any integers that grow with time. A call and a return at the same position are concurrent.
    """
    returned: int | None
    """The position of the return in the total order of all calls and returns; None if the outcome is unknown."""
    value: bytes | None = None
    """The value that a PUT wrote or a GET saw; None if the key was absent."""
    condition: int = ANY_REVISION
    """The write's condition, as in ``Batch.conditions``."""
    outcome: Outcome | None = None
    """The outcome that the client received for a write. None for a GET, and for a write whose outcome is unknown."""
    revision: int = 0
    """The revision in the result: that of the write for WRITTEN and DELETED, the key's actual revision for CONFLICT,
    and the revision of the value read for a GET.
    """


class Violation(Exception):
    """The history is not linearizable. The message gives the reason."""


# The checker represents a key's state by its revision. A write's *need* is the state that the write requires. Negative
# numbers are wildcards.
HIDDEN: Final = -1
"""The state of a key that is present at an unknown revision: a write of unknown outcome set it, and no client has seen
the revision.
"""
ANY: Final = -1
"""The required state of an unconditional write. Every state of the key satisfies it."""
PRESENT: Final = -2
"""The required state of an unconditional delete that found the key. Every state except absence satisfies it."""


@attrs.frozen(slots=True)
class KnownWrite:
    """A write that took effect at ``revision``. It required the state ``need``, and left the state ``after``."""

    revision: int
    need: int
    after: int
    called: int
    returned: int | None


@attrs.define(slots=True)
class KeyHistory:
    """One key's history, as input for the sweep of ``linearizable``."""

    writes: list[KnownWrite] = attrs.field(factory=list)
    """The writes that are known to have taken effect, in order of revision."""
    observations: list[tuple[int, int, int]] = attrs.field(factory=list)
    """Reads, and writes that changed nothing, as (called, returned, state seen)."""
    unknown_calls: list[tuple[int, bool, int]] = attrs.field(factory=list)
    """Writes of unknown outcome, as (called, whether the write leaves the key present, state that it needs)."""


def _need(operation: Operation) -> int:
    return ANY if operation.condition == ANY_REVISION else operation.condition


def read_history(operations: list[Operation]) -> KeyHistory:
    """Convert one key's operations to a ``KeyHistory``. Raises ``Violation`` for results that no order can explain."""
    history = KeyHistory()
    revision_of = _revisions_of_values(operations)
    unknown: list[Operation] = []
    for operation in operations:
        if operation.kind is OperationKind.GET:
            _read_get(history, operation, revision_of)
        elif operation.returned is not None:
            _read_known(history, operation)
        elif operation.kind is OperationKind.PUT and revision_of.get(operation.value):
            revision = revision_of[operation.value]
            history.writes.append(KnownWrite(revision, _need(operation), revision, operation.called, None))
        else:
            unknown.append(operation)
    history.writes.sort(key=lambda write: write.revision)
    for one, next_one in pairwise(history.writes):
        if one.revision == next_one.revision:
            raise Violation(f"two writes took effect at revision {one.revision}")
    _read_unknown(history, unknown)
    return history


def _revisions_of_values(operations: list[Operation]) -> dict[bytes | None, int]:
    """Return the revision of every value that was put, or 0 if no client has seen that revision."""
    revision_of: dict[bytes | None, int] = {}
    for operation in operations:
        if operation.kind is OperationKind.PUT and operation.outcome in (None, Outcome.WRITTEN):
            if operation.value in revision_of:
                raise ValueError("values must be unique per key")
            revision_of[operation.value] = operation.revision if operation.outcome else 0
    for operation in operations:
        if operation.kind is OperationKind.GET and revision_of.get(operation.value) == 0:
            revision_of[operation.value] = operation.revision
    return revision_of


def _read_get(history: KeyHistory, operation: Operation, revision_of: dict[bytes | None, int]) -> None:
    if operation.returned is None:
        return
    if operation.value is not None and revision_of.get(operation.value) != operation.revision:
        raise Violation(f"a read saw {operation.value!r} at revision {operation.revision}, nobody wrote that")
    if (operation.value is None) != (operation.revision == 0):
        raise Violation("a read saw a value without a revision, or a revision without a value")
    history.observations.append((operation.called, operation.returned, operation.revision))


def _read_known(history: KeyHistory, operation: Operation) -> None:
    assert operation.returned is not None
    called, returned, revision = operation.called, operation.returned, operation.revision
    if operation.outcome is Outcome.WRITTEN:
        history.writes.append(KnownWrite(revision, _need(operation), revision, called, returned))
    elif operation.outcome is Outcome.DELETED:
        need = _need(operation)
        if need == ABSENT:
            raise Violation("a delete of an absent key deleted something")
        history.writes.append(KnownWrite(revision, PRESENT if need == ANY else need, ABSENT, called, returned))
    elif operation.outcome is Outcome.MISSING:
        history.observations.append((called, returned, ABSENT))
    elif operation.outcome is Outcome.CONFLICT:
        if operation.condition in (ANY_REVISION, revision):
            raise Violation(f"a write was refused although revision {revision} met its condition")
        history.observations.append((called, returned, revision))
    else:
        raise ValueError(f"{operation.outcome!r} is not an outcome of one operation on one key")


def _read_unknown(history: KeyHistory, unknown: list[Operation]) -> None:
    """Add the writes of unknown outcome whose effect could be observed. The others can be treated as never applied."""
    needs = {write.need for write in history.writes} | {seen for _, _, seen in history.observations}
    # The condition of one write of unknown outcome may depend on the effect of another such write.
    needs |= {_need(operation) for operation in unknown}
    known_revisions = {write.revision for write in history.writes}
    presence_matters = PRESENT in needs or any(need > 0 and need not in known_revisions for need in needs)
    absence_matters = ABSENT in needs
    for operation in unknown:
        present, need = operation.kind is OperationKind.PUT, _need(operation)
        if (presence_matters if present else absence_matters) and (present or need != ABSENT):
            history.unknown_calls.append((operation.called, present, need))
