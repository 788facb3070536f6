"""Diagnoses an outage from the hosts' statuses: hosts are unreachable, or a shard has no majority."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, TypeAlias

from shardraft.admin.availability import Need
from shardraft.admin.contact import contact_of
from shardraft.admin.view import ClusterView, Unreachable, view_of
from shardraft.reporting import line_of, named
from shardraft.requests import StatusReply
from shardraft.requests.error_texts import Reason
from shardraft.types import NO_HOST, Endpoint, is_endpoint, is_loopback, is_url
from shardraft.wire.errors import is_from_empty_host, reason_in, shows_running_server
from shardraft_router.runtime.cluster_view import address_problem

if TYPE_CHECKING:
    from shardraft_router import HostUnreachable

Answers: TypeAlias = Sequence["StatusReply | HostUnreachable"]


def diagnose_outage(answers: Answers) -> str:
    """Return the cause and remedy of an outage, given the hosts' answers to a status request.

    Returns "" if every shard has a leader, or enough reachable voters to elect one.
    """
    replies = [answer for answer in answers if isinstance(answer, StatusReply)]
    silent = [answer for answer in answers if not isinstance(answer, StatusReply)]
    if problem := address_problem(each.error for each in silent):
        return problem
    unreachable = [Unreachable(NO_HOST, each.endpoint, line_of(each.error)) for each in silent]
    outage = why_unavailable(view_of(replies, None, unreachable))
    reasons = [reply.readiness.strict_reason or "" for reply in replies]
    if outage and reasons and all(map(is_from_empty_host, reasons)):
        # An empty host may withhold the shard map. The other hosts were then not asked, and may have a majority.
        return reasons[0] + (f" ({', '.join(map(str, unreachable))})" if unreachable else "")
    return outage


def why_unavailable(view: ClusterView) -> str:
    """Return the cause and remedy of the outage that ``view`` shows, or "" if it shows none."""
    if view.address_problem:
        return view.address_problem
    unreachable = ", ".join(map(str, view.unreachable))
    if not view.processes:
        if any(reason_in(each.reason) is Reason.CONNECTION_LIMIT for each in view.unreachable):
            return f"no host can be reached ({unreachable}): close other clients, or raise connections_max"
        if shows_running_server(unreachable) or is_from_empty_host(unreachable):
            return f"no host can be reached ({unreachable})"
        return f"no host can be reached ({unreachable}): {_advice_for([each.endpoint for each in view.unreachable])}"
    running = {host.host for host in view.hosts}
    contact = contact_of(view)
    has_quorum = contact.availability.has_quorum
    for shard in view.shards:
        if shard.leader == NO_HOST and shard.voters and not has_quorum(shard, Need.RUNNING_HOST):
            voters, left = (" ".join(map(str, sorted(hosts))) for hosts in (shard.voting, shard.voting & running))
            reached, rest = (f"only {left}", "the others") if left else ("none", "them")
            cause = f"of hosts {voters} {reached} can be reached ({unreachable})"
            return f"there is no majority for shard {shard.shard}: {cause}; start {rest}"
    for shard in view.shards:
        # With a reachable majority, a missing leader is usually an election, unless it is known to run elsewhere.
        if contact.is_unjudged(shard) and (
            not has_quorum(shard, Need.REACHABLE_HOST) or shard.voting & contact.running
        ):
            hosts = named("host", shard.voting & contact.unjudged)
            return f"shard {shard.shard} cannot be judged from here: this client cannot reach {hosts} ({unreachable})"
    return ""


def _advice_for(endpoints: Sequence[str]) -> str:
    """Return what to check if nothing answers at any of ``endpoints``."""
    if any(map(is_url, endpoints)):
        return "is the gateway running, and any port forwarding to it?"
    if all(is_endpoint(each) and is_loopback(Endpoint.of(each).host) for each in endpoints):
        return "is the cluster running? shardraft dev starts a local one"
    return "is the cluster running? If so, check the address and any firewall"
