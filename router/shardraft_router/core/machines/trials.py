"""Finds a command that is not deterministic before it enters the log, by running it on two copies of the state."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Container, Generator
from contextlib import suppress
from dataclasses import fields, is_dataclass
from typing import Any, Final

from shardraft_router.core.calls import Call
from shardraft_router.core.machines.definition import Definition
from shardraft_router.core.machines.format import KEYWORDS, WANTS_TRIALS
from shardraft_router.core.machines.state import MachineState
from shardraft_router.core.machines.values import from_json, pack, to_json
from shardraft_router.core.tasks import CoreTasks

TRIALS_MAX: Final = 3
"""How many calls of each command must pass their trial in a local copy before it sends further ones untried."""
TRIAL_BYTES_MAX: Final = 32 << 10
"""Calls are tried only while the state is this small, which it is in a program's first tests."""
_PAUSE_US: Final = 1_000
"""The time between the two runs of a trial, so that a clock that is rounded to milliseconds advances."""
REORDERED_SETS_MAX: Final = 64
"""How many sets of a state a trial reorders, because each takes about 0.3 ms."""
_REORDER_ATTEMPTS: Final = 40
_ADJACENT_PROBES: Final = 10
"""How many adjacent slots a CPython set tries for a member before it jumps to another part of its table."""


class Trials:
    """Tries the first calls of each command that one local copy sends."""

    def __init__(self, definition: Definition, tasks: CoreTasks) -> None:
        self._definition = definition
        self._codec = definition.snapshots
        self._tasks = tasks
        self._passed = Counter[str]()
        """The number of calls that have passed, by ``_name_in``."""

    def are_enabled(self, state: MachineState) -> bool:
        is_small = state.manifest.size + state.bytes_since_checkpoint <= TRIAL_BYTES_MAX
        return is_small and state.manifest.creator.endswith(WANTS_TRIALS)

    def is_due(self, call: str) -> bool:
        return self._passed[_name_in(call)] < TRIALS_MAX

    def run(self, state: MachineState, call: str) -> Generator[Call, None, TypeError | None]:
        """Try the encoded ``call``, and return the error with which to refuse it, if any.

        Raises ``Diverged`` if the call changes a class attribute.
        """
        stored_name, call_id, *_ = from_json(call)
        if state.knows_call(call_id):  # It will not run, and its caller is owed the first outcome.
            return None
        if copies := self._two_copies(state.instance):
            first = self._outcome(copies[0], call, reorders_sets=False)
            self._codec.class_attributes.check()  # State in the class has another remedy.
            yield self._tasks.sleep(1)  # Updates the core's time, so that the first run does not count as the pause.
            yield self._tasks.sleep(_PAUSE_US)
            second = self._outcome(copies[1], call, reorders_sets=True)
            self._codec.class_attributes.check()
            if first != second:
                difference = "results" if first[0] != second[0] else "states"
                return TypeError(
                    f"{self._definition.cls.__name__}.{stored_name.removesuffix(KEYWORDS)} is not deterministic, so "
                    f"the call was not sent: on two copies of the state, it produced different {difference}. Pass "
                    "times, random numbers and ids as arguments, use sorted() or min() where the order of a set "
                    "matters, and keep all state in the object"
                )
        self._passed[_name_in(call)] += 1
        return None

    def _two_copies(self, instance: Any) -> tuple[Any, Any] | None:
        """Return two copies of ``instance`` whose sets have different orders, or None if a trial is not possible."""
        codec = self._codec
        with suppress(Exception):  # The next snapshot reports a state that cannot be saved or restored.
            saved = codec.save(instance)[0]
            if len(saved) > TRIAL_BYTES_MAX:
                return None
            first, second = codec.instance_of(saved), codec.instance_of(saved)
            shared = _sets_in(codec.kept_attributes(first))  # A set in both copies is one of the program's constants.
            _reorder_sets(codec.kept_attributes(second), shared)
            # If ``snapshot()`` itself shows the order of a set, the command would be blamed for the difference.
            return first, second if codec.save(second)[0] == codec.save(first)[0] else codec.instance_of(saved)
        return None

    def _outcome(self, instance: Any, call: str, *, reorders_sets: bool) -> tuple[str, str | None]:
        """Run ``call``, and return what local copies compare: the result or the exception's class, and the state."""
        stored_name, _, *arguments = from_json(call)
        if reorders_sets:
            _reorder_sets(arguments)
        keywords = arguments.pop() if stored_name.endswith(KEYWORDS) else {}
        command = self._definition.commands[stored_name.removesuffix(KEYWORDS)]
        try:
            result = to_json(pack(command(instance, *arguments, **keywords)))
        except (Exception, SystemExit) as error:
            result = type(error).__qualname__
        with suppress(Exception):
            return result, self._codec.save(instance)[0]
        return result, None


def _name_in(call: str) -> str:
    """Return the start of an encoded call, which identifies its command, without decoding the arguments."""
    return call[: call.index('",')].removesuffix(KEYWORDS)


def _reorder_sets(root: Any, kept_ids: Container[int] = ()) -> None:
    sets = [members for identity, members in _sets_in(root).items() if len(members) > 1 and identity not in kept_ids]
    for members in sets[:REORDERED_SETS_MAX]:
        _reorder(members)


def _sets_in(root: Any) -> dict[int, set[Any]]:
    """Return the sets that ``root`` holds in containers and dataclasses, by their ids."""
    found: dict[int, Any] = {}
    pending = [root]
    while pending:
        value = pending.pop()
        if id(value) not in found:
            found[id(value)] = value
            if isinstance(value, dict):
                pending += value.values()
            elif isinstance(value, list | tuple | deque):
                pending += value
            elif is_dataclass(type(value)):
                pending += [getattr(value, field.name, None) for field in fields(value)]
    return {identity: value for identity, value in found.items() if type(value) is set}


class _Collision:
    """Takes the slot of a member in a set's table."""

    def __init__(self, member: object) -> None:
        self._hash = hash(member)

    def __hash__(self) -> int:
        return self._hash


def _reorder(members: set[Any]) -> None:
    """Make a set begin with another member, as it may in another process.

    Collisions displace the first two members, which stay in their new slots when the collisions are removed.
    """
    original = list(members)
    for attempt in range(_REORDER_ATTEMPTS):
        collisions = [_Collision(each) for each in original[:2] for _ in range(attempt * _ADJACENT_PROBES)]
        members.clear()
        members.update(collisions, reversed(original))
        for each in collisions:
            members.discard(each)  # Unlike difference_update, this never rebuilds the table.
        if next(iter(members)) is not original[0]:
            return
