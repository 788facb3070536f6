"""How empty hosts agree on one founding id: single-decree Paxos, in which hosts poll each other's durable state.

Raft cannot choose the id, because hosts must have it before they exchange any Raft message.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from shardraft.shards.founding import Vote
from shardraft.types import HostId

_ROUND: Final = 1 << 32
"""A ballot is a multiple of this plus the id of the host that owns it."""


def with_new_ballot(host: HostId, own: Vote) -> Vote:
    return Vote((own.promised // _ROUND + 1) * _ROUND + host, own.accepted, own.proposal)


def next_vote(host: HostId, own: Vote, others: Mapping[HostId, Vote], majority: int, candidate: bytes) -> Vote:
    """This host's vote after it has seen ``others``. It proposes ``candidate`` if no id can have been chosen yet."""
    promised = max([host, own.promised, *[vote.promised for vote in others.values()]])
    for vote in [own, *others.values()]:
        if vote.accepted == promised:
            return vote
    promises = [own, *[vote for vote in others.values() if vote.promised == promised]]
    if promised % _ROUND == host and len(promises) >= majority:
        latest = max(promises, key=lambda each: each.accepted)
        return Vote(promised, promised, latest.proposal or candidate)
    return Vote(promised, own.accepted, own.proposal)


def supporters(own: Vote, others: Mapping[HostId, Vote]) -> list[HostId]:
    """The other hosts that accepted the same proposal in the same ballot."""
    return [host for host, vote in others.items() if (vote.accepted, vote.proposal) == (own.accepted, own.proposal)]
