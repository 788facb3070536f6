"""The linearizability checker: known histories, comparison with a brute-force checker, and the size of its search."""

from __future__ import annotations

from random import Random

import attrs
import pytest

from shardraft.kv.commands import ABSENT, ANY_REVISION, Outcome
from shardraft.sim.checks.history import Operation, OperationKind
from shardraft.sim.checks.linearizable import Verdict, check, check_key

KEY = b"k"


def put(
    value: str, called: int, returned: int | None, revision: int = 0, *, if_revision: int = ANY_REVISION
) -> Operation:
    outcome = None if returned is None else Outcome.WRITTEN
    return Operation(KEY, OperationKind.PUT, called, returned, value.encode(), if_revision, outcome, revision)


def refused(value: str, called: int, returned: int, found: int, *, if_revision: int) -> Operation:
    return Operation(KEY, OperationKind.PUT, called, returned, value.encode(), if_revision, Outcome.CONFLICT, found)


def get(value: str | None, called: int, returned: int, revision: int = 0) -> Operation:
    return Operation(
        KEY, OperationKind.GET, called, returned, None if value is None else value.encode(), revision=revision
    )


def delete(called: int, returned: int | None, revision: int = 0) -> Operation:
    outcome = None if returned is None else Outcome.DELETED if revision else Outcome.MISSING
    return Operation(KEY, OperationKind.DELETE, called, returned, outcome=outcome, revision=revision)


GOOD = {
    "an absent key is read": [get(None, 1, 2)],
    "a read sees the write before it": [put("a", 1, 2, 1), get("a", 3, 4, 1)],
    "a read beside a write sees the old": [put("a", 1, 4, 1), get(None, 2, 3)],
    "a read beside a write sees the new": [put("a", 1, 4, 1), get("a", 2, 3, 1)],
    "writes side by side take effect in the order of their revisions": [
        put("a", 1, 10, 2),
        put("b", 2, 9, 1),
        get("a", 11, 12, 2),
    ],
    "an unknown write is seen later": [put("a", 1, None), get(None, 2, 3), get("a", 4, 5, 7)],
    "an unknown write is never seen": [put("a", 1, None), put("b", 2, 3, 1), get("b", 4, 5, 1)],
    "an unknown write explains a conflict": [
        put("a", 1, 2, 1),
        put("b", 3, None),
        refused("c", 4, 5, 9, if_revision=1),
    ],
    "an unknown write explains a delete": [put("a", 1, None), delete(2, 3, 5), get(None, 4, 5)],
    "an unknown delete explains an absence": [put("a", 1, 2, 1), delete(3, None), get(None, 4, 5)],
    "two unknown writes, one of them if absent, explain two deletes": [
        put("a", 1, None, if_revision=ABSENT),
        put("b", 1, None),
        delete(2, 3, 5),
        delete(4, 5, 9),
    ],
    "an unknown delete takes effect between two reads": [
        put("a", 1, 2, 1),
        delete(3, None),
        get("a", 4, 5, 1),
        get(None, 6, 7),
    ],
    "a conditional write meets its condition": [put("a", 1, 2, 1), put("b", 3, 4, 2, if_revision=1)],
    "a write if absent after a delete": [put("a", 1, 2, 1), delete(3, 4, 2), put("b", 5, 6, 3, if_revision=ABSENT)],
    "a call and a return of equal position are concurrent": [put("a", 1, 2, 1), get(None, 2, 3)],
}

BAD = {
    "a stale read": [put("a", 1, 2, 1), put("b", 3, 4, 2), get("a", 5, 6, 1)],
    "an acknowledged write is lost": [put("a", 1, 2, 1), get(None, 3, 4)],
    "reads go back": [put("a", 1, 20, 1), get("a", 2, 3, 1), get(None, 4, 5)],
    "a value that nobody wrote": [get("a", 1, 2, 1)],
    "a value at another revision than its write's": [put("a", 1, 2, 1), get("a", 3, 4, 2)],
    "revisions against real time": [put("a", 1, 2, 2), put("b", 3, 4, 1)],
    "two writes share a revision": [put("a", 1, 5, 1), put("b", 2, 6, 1)],
    "a compare-and-set that overwrote what it had not seen": [
        put("a", 1, 2, 1), put("b", 3, 4, 2), put("c", 5, 6, 3, if_revision=1)
    ],
    "a lost update": [
        put("a", 1, 2, 1), put("b", 3, 9, 2, if_revision=1), put("c", 4, 8, 3, if_revision=1)
    ],
    "a write if absent over a present key": [put("a", 1, 2, 1), put("b", 3, 4, 2, if_revision=ABSENT)],
    "a delete of nothing deleted": [delete(1, 2, 5)],
    "a conflict with a revision that never was": [put("a", 1, 2, 1), refused("b", 3, 4, 7, if_revision=9)],
    "a conflict although the condition held": [put("a", 1, 2, 1), refused("b", 3, 4, 1, if_revision=1)],
    "an unknown write applied twice": [
        put("a", 1, None), get("a", 2, 3, 1), put("b", 4, 5, 2), get("a", 6, 7, 3)
    ],
    "an unknown write seen before it was called": [get("a", 1, 2, 1), put("a", 3, None)],
    "an unknown write hidden between consecutive revisions": [
        put("a", 1, 2, 1), put("b", 3, None), delete(4, 5, 2), delete(6, 7, 3)
    ],
}  # fmt: skip


@pytest.mark.parametrize("name", GOOD)
def test_a_legal_history_is_accepted(name: str) -> None:
    assert check_key(GOOD[name]).verdict is Verdict.LINEARIZABLE


@pytest.mark.parametrize("name", BAD)
def test_an_illegal_history_is_refused_with_a_reason(name: str) -> None:
    finding = check_key(BAD[name])
    assert finding.verdict is Verdict.VIOLATION
    assert finding.key == KEY
    assert finding.reason


def test_keys_are_checked_independently_and_the_violating_key_is_reported() -> None:
    good = [attrs.evolve(operation, key=b"good") for operation in GOOD["a read sees the write before it"]]
    bad = [attrs.evolve(operation, key=b"wrong") for operation in BAD["a stale read"]]
    assert check(good).good
    assert check(good + bad).key == b"wrong"


LOST, REFUSED = 13, 13


def lost_writes() -> list[Operation]:
    """Return concurrent puts, puts if absent and deletes, all with an unknown outcome."""
    puts = [put(f"p{number}", number, None) for number in range(LOST)]
    puts += [put(f"a{number}", number, None, if_revision=ABSENT) for number in range(LOST)]
    return puts + [delete(number, None) for number in range(LOST)]


def refused_beside_each_other() -> list[Operation]:
    """Return concurrent conditional puts that each conflict with a different revision, which no other result
    reports.
    """
    return [refused(f"r{number}", 50, 100, 1000 + 4 * number, if_revision=1) for number in range(REFUSED)]


HARD = {
    "lost puts": (lost_writes()[:LOST], 30),
    "lost writes of all kinds": (lost_writes(), 200),
    "lost writes of all kinds beside reads of absence": (
        lost_writes() + [get(None, 40 + number, 120 - number) for number in range(LOST)],
        200,
    ),
    "lost conditional writes that stand on lost ones": (
        lost_writes()
        + [put(f"c{number}", 1, None, if_revision=1001 + 4 * number) for number in range(LOST)]
        + [attrs.evolve(delete(1, None), condition=1002 + 4 * number) for number in range(LOST)],
        500,
    ),
}
"""Operations that are concurrent with the conflicting puts, and a limit on the checker's configurations."""


@pytest.mark.parametrize("name", HARD)
def test_unknown_writes_concurrent_with_conflicts_need_few_configurations(name: str) -> None:
    beside, configurations_max = HARD[name]
    history = beside + refused_beside_each_other()
    assert check_key(history, configurations_max).verdict is Verdict.LINEARIZABLE
    again = refused("again", 101, 102, 1000, if_revision=1)
    assert check_key([*history, again], configurations_max).verdict is Verdict.VIOLATION


def test_exceeding_the_configuration_limit_is_undecided_and_not_a_success() -> None:
    finding = check_key(lost_writes() + refused_beside_each_other(), configurations_max=50)
    assert finding.verdict is Verdict.UNDECIDED
    assert not finding.good


# A naive checker. It tries every order that real time allows, and every revision for a write with an unknown outcome.

REVISIONS = range(1, 12)
Register = tuple[int, int, bytes | None]
"""The last revision assigned, the revision of the current value (0 if the key is absent), and the value."""


def after(operation: Operation, revision: int, register: Register) -> Register | None:
    """Return the register after ``operation`` takes effect at ``revision``, or None if the operation cannot be next."""
    last, state, value = register
    holds = operation.condition in (ANY_REVISION, state)
    if operation.kind is OperationKind.GET:
        return register if (operation.value, operation.revision) == (value, state) else None
    if operation.outcome is Outcome.CONFLICT:
        return register if not holds and operation.revision == state else None
    if operation.outcome is Outcome.MISSING:
        return None if state else register
    is_put = operation.kind is OperationKind.PUT
    if not holds or revision <= last or (not is_put and not state):
        return None
    return (revision, revision, operation.value) if is_put else (revision, 0, None)


def naive_check(history: list[Operation]) -> bool:
    dead_ends: set[tuple[frozenset[int], Register]] = set()

    def can_end(left: frozenset[int], register: Register) -> bool:
        if all(history[number].returned is None for number in left):
            return True  # The remaining operations have unknown outcomes, and need not take effect.
        if (left, register) in dead_ends:
            return False
        returned = min(operation.returned for number in left if (operation := history[number]).returned is not None)
        for number in left:
            operation = history[number]
            if operation.called > returned:
                continue
            for revision in REVISIONS if operation.returned is None else (operation.revision,):
                following = after(operation, revision, register)
                if following is not None and can_end(left - {number}, following):
                    return True
        dead_ends.add((left, register))
        return False

    return can_end(frozenset(range(len(history))), (0, 0, None))


def random_history(random: Random) -> list[Operation]:
    """Return a valid history of concurrent operations on one register, often with a few random mutations."""
    history: list[Operation] = []
    last, state, value = 0, 0, None
    clock = 0
    width = random.choice([3, 12])
    lost_max = random.choice([3, 5])
    for number in range(random.randint(3, 4 + lost_max)):
        effect = clock + random.randint(1, 3)
        called, returned = effect - random.randint(0, width), effect + random.randint(0, width)
        clock = effect
        kind = random.choice([OperationKind.GET, OperationKind.PUT, OperationKind.PUT, OperationKind.DELETE])
        condition = random.choice([ANY_REVISION, ANY_REVISION, state, random.randint(0, 4)])
        if kind is OperationKind.GET:
            history.append(Operation(KEY, kind, called, returned, value, revision=state))
            continue
        wrote = b"%d" % number if kind is OperationKind.PUT else None
        unknown = random.random() < 0.35 and sum(each.returned is None for each in history) < lost_max
        applies = condition in (ANY_REVISION, state) and not (unknown and random.random() < 0.4)
        last += 1
        outcome: Outcome | None = Outcome.CONFLICT
        revision = state
        if kind is OperationKind.DELETE and applies and not state:
            outcome, revision = Outcome.MISSING, 0
        elif applies:
            outcome = Outcome.WRITTEN if wrote else Outcome.DELETED
            state, value, revision = (last, wrote, last) if wrote else (0, None, last)
        elif kind is OperationKind.DELETE and condition == ABSENT:
            continue
        if unknown:
            history.append(Operation(KEY, kind, called, None, wrote, condition))
        else:
            history.append(Operation(KEY, kind, called, returned, wrote, condition, outcome, revision))
    for _ in range(random.choice([0, 1, 2, 3]) if len(history) > 1 else 0):
        _change_something(history, random)
    return history


def _change_something(history: list[Operation], random: Random) -> None:
    position = random.randrange(len(history))
    operation = history[position]
    change = random.randrange(4)
    if change == 0 and operation.returned is not None:
        moved = random.randint(-4, 4)
        operation = attrs.evolve(operation, called=operation.called + moved, returned=operation.returned + moved)
    elif change == 1 and operation.kind is OperationKind.GET:
        other = random.choice(history)
        if other.kind is OperationKind.PUT and other.outcome is not Outcome.CONFLICT:
            revision = other.revision or random.randint(1, 5)
            operation = attrs.evolve(operation, value=other.value, revision=revision)
        else:
            operation = attrs.evolve(operation, value=None, revision=0)
    elif change == 2 and operation.outcome in (Outcome.WRITTEN, Outcome.CONFLICT, Outcome.DELETED):
        operation = attrs.evolve(operation, revision=random.randint(1, 5))
    elif change == 3 and len(history) > 1:
        del history[position]
        return
    history[position] = operation


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(8))
def test_the_checker_agrees_with_a_naive_checker(seed: int) -> None:
    random = Random(seed)
    verdicts = {True: 0, False: 0}
    for _ in range(250):
        history = random_history(random)
        if not history:
            continue
        expected = naive_check(history)
        verdicts[expected] += 1
        assert check_key(history).good is expected, history
    assert verdicts[True] > 40
    assert verdicts[False] > 20
