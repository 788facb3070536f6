"""The steps of a plan, and their descriptions."""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum

import attrs

from shardraft.types import HostId, ShardId


class Action(Enum):
    CHANGE = "change"
    GIVE_UP = "give up"
    LEAD = "lead"
    SPLIT = "split"
    WAIT = "wait"


@attrs.frozen(slots=True)
class Step:
    """One step of a plan.

    ``add`` lists the hosts that gain a replica or the leadership, and ``remove`` the hosts that lose one. In a ``WAIT``
    step, they are the hosts that the postponed change concerns, and ``shard`` is 0 if it concerns no particular shard.
    """

    action: Action
    shard: ShardId
    add: tuple[HostId, ...]
    remove: tuple[HostId, ...]
    reason: str


def hosts_in_words(hosts: Iterable[HostId]) -> str:
    numbers = list(map(str, hosts))
    return f"host{'s' * (len(numbers) > 1)} {' '.join(numbers)}"


def describe(step: Step) -> str:
    """Describe a step in one line."""
    add, remove = hosts_in_words(step.add), hosts_in_words(step.remove)
    if step.action is Action.WAIT:
        return f"shard {step.shard} waits: {step.reason}" if step.shard else step.reason
    if step.action is Action.LEAD:
        what = f"let {add} lead"
    elif step.action is Action.SPLIT:
        what = "split"
    elif step.action is Action.GIVE_UP:
        what = f"give up the move to {remove}"
    elif step.add and step.remove:
        what = f"move from {remove} to {add}"
    else:
        what = f"add {add}" if step.add else f"remove {remove}"
    return f"shard {step.shard}: {what} ({step.reason})"
