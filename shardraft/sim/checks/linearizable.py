"""Checks a history of single-key operations for linearizability, with a just-in-time sweep over each key.

Linearizability is local (Herlihy and Wing, 1990): a history is linearizable if the history of each key is, so each key
is checked separately. The sequential specification of a key is a register with revisions. A write that was acknowledged
with revision r must follow all writes with smaller revisions, and leaves the key at r. A delete leaves the key absent.
A condition must hold when its write takes effect. Values are unique per key, so a value identifies its write.

The revisions therefore fix the order of a key's acknowledged writes. The sweep checks that this order agrees with real
time, with every condition and with every read, so a wrong revision is reported as a violation. Only reads and writes of
unknown outcome remain to be ordered:

- A read is linearized as early as possible, which is always safe because it changes nothing.
- A write of unknown outcome whose value was read has taken effect, at the revision that was read.
- Any other write of unknown outcome may take effect at any time after its call, or never. Such writes of the same kind
  are interchangeable, so the sweep only counts them.

The sweep visits the calls and returns in order, and maintains every *configuration* (a set of operations that may have
taken effect so far) that explains them. It advances a configuration only when a return requires that (Lowe, 2017, "just
in time"). Revisions never decrease, so a configuration is dropped once it has passed a revision that is yet to be
written or read. That leaves few configurations, however many operations are in flight. If none is left, the history is
a violation. If there are too many, the verdict is ``UNDECIDED``, which every caller treats as a failure.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum
from typing import Final, TypeAlias

import attrs

from shardraft.kv.commands import ABSENT
from shardraft.sim.checks.history import ANY, HIDDEN, PRESENT, KeyHistory, Operation, Violation, read_history
from shardraft.types import INTEGER_MAX

CONFIGURATIONS_MAX: Final = 20_000
"""The maximum number of configurations to explore for one return. Above it, the key's verdict is ``UNDECIDED``."""


class Verdict(Enum):
    """The result of checking a history."""

    LINEARIZABLE = "linearizable"
    VIOLATION = "violation"
    UNDECIDED = "undecided"


@attrs.frozen(slots=True)
class Finding:
    """A verdict. Unless it is ``LINEARIZABLE``, ``key`` is the offending key and ``reason`` describes the problem."""

    verdict: Verdict
    key: bytes = b""
    reason: str = ""

    @property
    def good(self) -> bool:
        return self.verdict is Verdict.LINEARIZABLE


def check(operations: Iterable[Operation], configurations_max: int = CONFIGURATIONS_MAX) -> Finding:
    """Check a complete history, key by key in ascending order. Stops at the first key that fails."""
    by_key: dict[bytes, list[Operation]] = {}
    for operation in operations:
        by_key.setdefault(operation.key, []).append(operation)
    for key in sorted(by_key):
        finding = check_key(by_key[key], configurations_max)
        if not finding.good:
            return finding
    return Finding(Verdict.LINEARIZABLE)


def check_key(operations: list[Operation], configurations_max: int = CONFIGURATIONS_MAX) -> Finding:
    """Check the history of one key."""
    key = operations[0].key
    try:
        history = read_history(operations)
        _Sweep(history, configurations_max).run()
    except Violation as violation:
        return Finding(Verdict.VIOLATION, key, str(violation))
    except _Undecided as undecided:
        return Finding(Verdict.UNDECIDED, key, str(undecided))
    return Finding(Verdict.LINEARIZABLE)


class _Undecided(Exception):
    pass


_COUNTED: Final = ((True, ANY), (True, ABSENT), (False, ANY))
"""The kinds of writes of unknown outcome that the checker counts instead of tracking each write, as (whether the write
leaves the key present, the state that it requires).

Writes of one kind are interchangeable, and only these kinds can apply more than once. A write that needs a specific
revision can apply at only one moment, because that revision never recurs, so it needs no counter.
"""


_Configuration: TypeAlias = tuple[int, int, int, tuple[int, ...], int]
"""One possible explanation of a key's history so far.

The fields are: the number of known writes that have taken effect, a lower bound of the key's revision, the key's state,
the number of writes of unknown outcome that have taken effect for each kind in ``_COUNTED``, and a bit set of the
pending reads that are already linearized.
"""

_WRITE_RETURNS, _READ_RETURNS, _CALLS, _UNKNOWN_CALLS = 3, 2, 0, 1


class _Sweep:
    """One pass over the calls and returns of a key."""

    def __init__(self, history: KeyHistory, configurations_max: int) -> None:
        self.history = history
        self.configurations_max = configurations_max
        self.position = 0
        self.available = [0] * len(_COUNTED)
        """For each kind in ``_COUNTED``, the number of writes of unknown outcome that have been called so far."""
        self.conditional: dict[int, list[int]] = {}
        """The conditional writes of unknown outcome that have been called so far. Maps each revision that they require
        to the states in which they would leave the key.
        """
        self.hidden_needs: list[int] = []
        """The revisions that writes in ``conditional`` require but that no known write produced. Only a key that is
        present at an unknown revision (``HIDDEN``) can match them.
        """
        self.pending_by_state: dict[int, int] = {}
        """The reads that have been called but have not returned, as a bit set for each key state that they observed."""
        self.pending_hidden: dict[int, int] = {}
        """The revisions in ``pending_by_state`` that no known write produced, each with its number of pending reads."""
        self.known_revisions = {write.revision for write in history.writes}
        """The revisions of the known writes."""
        self.later: list[int] = [INTEGER_MAX]
        """A stack whose top is the smallest revision returned by any read that is called later in the history.

        One item is popped whenever the sweep reaches the call of a read.
        """
        for _, _, seen in sorted(history.observations, reverse=True):
            self.later.append(min(self.later[-1], seen or INTEGER_MAX))

    def run(self) -> None:
        configurations: list[_Configuration] = [(0, 0, ABSENT, (0,) * len(_COUNTED), 0)]
        bits: dict[int, int] = {}
        free_bits: list[int] = []
        for position, what, number in self._events():
            self.position = position
            if what == _CALLS:
                bit = free_bits.pop() if free_bits else 1 << len(bits)
                bits[number] = bit
                configurations = self._read_called(configurations, number, bit)
            elif what == _UNKNOWN_CALLS:
                self._unknown_called(*self.history.unknown_calls[number][1:])
            elif what == _WRITE_RETURNS:
                configurations = self._write_returned(configurations, number)
            else:
                configurations = self._read_returned(configurations, number, bits[number])
                free_bits.append(bits[number])

    def _events(self) -> list[tuple[int, int, int]]:
        """Return all (position, event type, operation number) in order.

        At equal positions, calls precede returns, because those operations are concurrent.
        """
        events: list[tuple[int, int, int]] = []
        for number, (called, returned, _) in enumerate(self.history.observations):
            events.append((called, _CALLS, number))
            events.append((returned, _READ_RETURNS, number))
        for number, (called, _, _) in enumerate(self.history.unknown_calls):
            events.append((called, _UNKNOWN_CALLS, number))
        for number, write in enumerate(self.history.writes):
            if write.returned is not None:
                events.append((write.returned, _WRITE_RETURNS, number))
        events.sort()
        return events

    def _unknown_called(self, present: bool, need: int) -> None:
        if need <= ABSENT:
            self.available[_COUNTED.index((present, need))] += 1
            return
        after = HIDDEN if present else ABSENT
        afters = self.conditional.setdefault(need, [])
        if not afters and need not in self.known_revisions:
            self.hidden_needs.append(need)
        if after not in afters:
            afters.append(after)

    def _read_called(self, configurations: list[_Configuration], number: int, bit: int) -> list[_Configuration]:
        self.later.pop()
        state = self.history.observations[number][2]
        self.pending_by_state[state] = self.pending_by_state.get(state, 0) | bit
        if state > 0 and state not in self.known_revisions:
            self.pending_hidden[state] = self.pending_hidden.get(state, 0) + 1
        return [
            (done, low, now, used, reads | bit) if now == state else (done, low, now, used, reads)
            for done, low, now, used, reads in configurations
        ]

    def _read_returned(self, configurations: list[_Configuration], number: int, bit: int) -> list[_Configuration]:
        state = self.history.observations[number][2]
        kept: set[_Configuration] = set()
        behind: list[_Configuration] = []
        for configuration in configurations:
            if configuration[4] & bit:
                kept.add(configuration)
            else:
                behind.append(configuration)
        if behind:
            kept.update(self._advance(behind, 0, bit))
        self.pending_by_state[state] &= ~bit
        if not self.pending_by_state[state]:
            del self.pending_by_state[state]
        if state in self.pending_hidden:
            self.pending_hidden[state] -= 1
            if not self.pending_hidden[state]:
                del self.pending_hidden[state]
        if not kept:
            called, returned, seen = self.history.observations[number]
            raise Violation(f"what was seen in [{called}, {returned}] (revision {seen}) was not so at any time in it")
        return self._reduced({(done, low, now, used, reads & ~bit) for done, low, now, used, reads in kept})

    def _write_returned(self, configurations: list[_Configuration], number: int) -> list[_Configuration]:
        if len(configurations) == 1 and configurations[0][0] > number:
            return configurations
        kept = {configuration for configuration in configurations if configuration[0] > number}
        behind = [configuration for configuration in configurations if configuration[0] <= number]
        if behind:
            kept.update(self._advance(behind, number + 1, 0))
        if not kept:
            write = self.history.writes[number]
            raise Violation(
                f"the write of revision {write.revision} in [{write.called}, {write.returned}]"
                " can have taken effect at no time in it"
            )
        return self._reduced(kept)

    def _advance(self, behind: list[_Configuration], done_min: int, bit: int) -> set[_Configuration]:
        """Apply further operations to each candidate linearization in ``behind``, until it includes ``done_min`` known
        writes or the pending read whose bit is ``bit``.

        Returns every configuration that reaches this goal, without advancing it any further.
        """
        reached: set[_Configuration] = set()
        seen: dict[tuple[int, int], list[_Configuration]] = {}
        stack = [configuration for configuration in behind if _add_if_undominated(configuration, seen)]
        explored = len(stack)
        while stack:
            for following in self._moves(stack.pop()):
                explored += 1
                if self._has_passed_by(following):
                    continue
                if (bit and following[4] & bit) or (done_min and following[0] >= done_min):
                    reached.add(following)
                elif _add_if_undominated(following, seen):
                    stack.append(following)
            if explored > self.configurations_max:
                raise _Undecided(f"more than {self.configurations_max} explanations are possible")
        return reached

    def _has_passed_by(self, configuration: _Configuration) -> bool:
        """Returns whether ``configuration`` has passed a revision that is yet to be written or read, and is a
        dead end.
        """
        done, low, _, _, reads = configuration
        if low > self.later[-1] or (done < len(self.history.writes) and low >= self.history.writes[done].revision):
            return True
        return any(0 < seen < low and bits & ~reads for seen, bits in self.pending_by_state.items())

    def _moves(self, configuration: _Configuration) -> list[_Configuration]:
        done, low, state, used, reads = configuration
        moves: list[_Configuration] = []
        if state == HIDDEN:
            moves.extend(
                (done, revision, revision, used, reads | self.pending_by_state[revision])
                for revision in self.pending_hidden
                if revision >= low
            )
        if done < len(self.history.writes):
            write = self.history.writes[done]
            if (
                write.called <= self.position
                and write.revision > low
                and self._satisfies(write.need, state, low, write.revision)
            ):
                moves.append((done + 1, write.revision, write.after, used, self._with_reads(reads, write.after)))
        for number, (present, need) in enumerate(_COUNTED):
            if used[number] >= self.available[number] or not self._satisfies(need, state, low):
                continue
            if (state == HIDDEN and present) or (state == ABSENT and not present):
                continue  # The write would have no observable effect.
            if state == ABSENT and need == ANY and used[1] < self.available[1]:
                continue  # A put-if-absent has the same effect, and is usable only in this state, so use that first.
            after = HIDDEN if present else ABSENT
            counted = (*used[:number], used[number] + 1, *used[number + 1 :])
            moves.append((done, low + 1, after, counted, self._with_reads(reads, after)))
        for need in self.hidden_needs if state == HIDDEN else (state,):
            if need >= low and (state == need or need not in self.known_revisions):
                moves.extend(
                    (done, need + 1, after, used, self._with_reads(reads, after))
                    for after in self.conditional.get(need, ())
                )
        return moves

    def _satisfies(self, need: int, state: int, low: int, revision: int = INTEGER_MAX) -> bool:
        """Returns whether ``state`` satisfies ``need``.

        A ``HIDDEN`` state may stand for any revision in [``low``, ``revision``) that no known write produced.
        """
        if need == ANY:
            return True
        if need == PRESENT:
            return state != ABSENT
        if state == HIDDEN:
            return low <= need < revision and need not in self.known_revisions
        return need == state

    def _with_reads(self, reads: int, state: int) -> int:
        return reads | self.pending_by_state.get(state, 0)

    def _reduced(self, configurations: set[_Configuration]) -> list[_Configuration]:
        """Return ``configurations`` without the redundant ones.

        A configuration is redundant if another one can explain every continuation of the history that it can, for
        example because the other has used fewer writes of unknown outcome.
        """
        if len(configurations) == 1:
            return list(configurations)
        kept: list[_Configuration] = []
        for one in sorted(configurations, key=lambda each: (each[:4], -each[4])):
            if not any(_dominates(other, one) for other in kept):
                kept.append(one)
        return kept


def _add_if_undominated(one: _Configuration, seen: dict[tuple[int, int], list[_Configuration]]) -> bool:
    """Add ``one`` to ``seen`` unless a configuration there dominates it. Returns whether it was added."""
    others = seen.setdefault((one[0], one[2]), [])
    if any(_dominates(other, one) for other in others):
        return False
    others.append(one)
    return True


def _dominates(one: _Configuration, other: _Configuration) -> bool:
    """Returns whether ``one`` can explain every continuation of the history that ``other`` can."""
    return (
        one[0] == other[0]
        and one[1] <= other[1]
        and one[2] == other[2]
        and all(mine <= its for mine, its in zip(one[3], other[3], strict=True))
        and one[4] | other[4] == one[4]
    )
