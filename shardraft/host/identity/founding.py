"""Single-decree Paxos, by which empty hosts agree on one founding id.

There are no Paxos messages: each host persists its ``Vote``, and polls the votes of the others. Raft cannot choose the
id, because hosts must have it before they exchange any Raft message.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from shardraft.shards.founding import Vote
from shardraft.types import HostId

_ROUND: Final = 1 << 32
"""A ballot number is a multiple of this constant plus its owner's host id, so two hosts never own the same ballot."""


def with_new_ballot(host: HostId, own: Vote) -> Vote:
    """Return ``own`` with a promise for a new, higher ballot that ``host`` owns."""
    return Vote((own.promised // _ROUND + 1) * _ROUND + host, own.accepted, own.proposal)


def next_vote(host: HostId, own: Vote, others: Mapping[HostId, Vote], majority: int, candidate: bytes) -> Vote:
    """Return this host's next vote, given the latest votes of the other hosts.

    The host promises the highest ballot that it has seen, and accepts that ballot's proposal if any host has. The
    ballot's owner proposes once a majority has promised. It must propose the id that was accepted in the highest ballot
    among those promises, and uses ``candidate`` only if there is none.
    """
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
    """Return the other hosts that accepted the same proposal as ``own``, in the same ballot."""
    return [host for host, vote in others.items() if (vote.accepted, vote.proposal) == (own.accepted, own.proposal)]
