"""Says on standard error why a command has no answer yet: who cannot be reached, or that there is no majority."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, TypeAlias

import trio

from shardraft.admin.view import ClusterView, ShardView, view_of
from shardraft.errors import DeadlineExceeded, ShardraftError, Unavailable
from shardraft.reporting import line_of
from shardraft.requests import StatusReply
from shardraft.types import NO_HOST

if TYPE_CHECKING:
    from shardraft_router import HostUnreachable, Router

PATIENCE_SECONDS: Final = 0.1
"""A command that takes longer is explained."""
TIMEOUT_SECONDS_MIN: Final = 0.9
"""One that may not take longer than this says itself why it failed."""
LOOK_SECONDS_MAX: Final = 0.5
SECOND_LOOK_SECONDS_MAX: Final = 4.0
"""Where some hosts answer and others are late, these may only be busy: they get this long before they are blamed."""

Answers: TypeAlias = Sequence["StatusReply | HostUnreachable"]


async def explain_waiting(router: Router, timeout_seconds: float) -> None:
    """Look who answers, and say what is missing, if anything is; the command goes on trying meanwhile."""
    if timeout_seconds <= TIMEOUT_SECONDS_MIN:
        return
    await trio.sleep(PATIENCE_SECONDS)
    try:
        answers = await router.status(timeout_seconds=LOOK_SECONDS_MAX)
        errors = [answer.error for answer in answers if not isinstance(answer, StatusReply)]
        if len(errors) < len(answers) and any(isinstance(error, DeadlineExceeded) for error in errors):
            answers = await router.status(timeout_seconds=SECOND_LOOK_SECONDS_MAX)
    except ShardraftError:
        return
    missing = what_is_missing(answers)
    if missing:
        print(f"{missing}; trying for {timeout_seconds:g} s", file=sys.stderr, flush=True)


def what_is_missing(answers: Answers) -> str:
    """Why such a cluster serves nobody, and what to do about it; empty when it works, or is about to."""
    silent = [answer for answer in answers if not isinstance(answer, StatusReply)]
    for each in silent:
        if isinstance(each.error.__cause__, Unavailable):  # The router found that no advertised address works here.
            return line_of(each.error.__cause__)
    places = ", ".join(_reason(each) for each in silent)
    if len(silent) == len(answers):
        if "certificate" in places:
            return f"no host can be reached ({places})"
        return f"no host can be reached ({places}): is the cluster running? shardraft dev starts a local one"
    view = view_of([answer for answer in answers if isinstance(answer, StatusReply)])
    stuck = next((shard for shard in view.shards if _lacks_majority(shard, view)), None)
    if stuck is None:
        return ""
    running = " ".join(str(host.host) for host in view.hosts)
    voters = " ".join(map(str, stuck.voters))
    return f"there is no majority: of hosts {voters} only {running} can be reached ({places}); start the others"


def _reason(silent: HostUnreachable) -> str:
    reason = line_of(silent.error)
    return reason if silent.endpoint in reason else f"{silent.endpoint}: {reason}"


def _lacks_majority(shard: ShardView, view: ClusterView) -> bool:
    running = {host.host for host in view.hosts}
    return shard.leader == NO_HOST and any(
        voters and 2 * len(running.intersection(voters)) <= len(voters)
        for voters in (shard.voters, shard.voters_outgoing)
    )
