"""The CPU time of a simulated turn. Turns take no time unless a fault or a test makes the CPU slow."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from shardraft.host.events import PeerFrameReceived, RequestReceived
from shardraft.host.turn import Turn
from shardraft.requests import ClientReply, ErrorReply, OrderedScanReply, ReadReply, WriteReply

_TURN_STEPS: Final = 3
_PEER_MESSAGE_STEPS: Final = 2
_ANSWER_STEPS: Final = 4
_PART_STEPS: Final = 2
_KEYS_PER_STEP: Final = 4


def steps_of(events: Sequence[object], turn: Turn) -> int:
    """Return the work of a turn, in units of the work of receiving one request. A refusal takes as much again."""
    steps = _TURN_STEPS
    for event in events:
        if isinstance(event, RequestReceived):
            steps += 1
        elif isinstance(event, PeerFrameReceived):
            steps += _PEER_MESSAGE_STEPS * len(event.messages)
    for _, replies in turn.replies:
        steps += sum([_steps_of_reply(reply) for reply in replies])
    return steps


def _steps_of_reply(reply: ClientReply) -> int:
    if isinstance(reply, ErrorReply):
        return 1
    if isinstance(reply, ReadReply):
        return _ANSWER_STEPS + len(reply.values) // _KEYS_PER_STEP
    if isinstance(reply, WriteReply):
        return _ANSWER_STEPS + len(reply.result.outcomes)
    if isinstance(reply, OrderedScanReply):
        return _ANSWER_STEPS + _PART_STEPS * len(reply.parts)
    return _ANSWER_STEPS
