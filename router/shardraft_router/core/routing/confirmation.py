"""Confirms connections after a pause (docs/protocol/writes.md, "Copied routers").

A socket can look alive although a NAT has forgotten it, or the process was restored from a memory snapshot. A write on
such a socket has an unknown outcome, and must be retried in a session that may have expired or that copies share.
"""

from __future__ import annotations

from shardraft.errors import ShardraftError
from shardraft.requests import ClientReply, MapRequest
from shardraft_router.core.exchange import Exchange
from shardraft_router.core.routing.links import Link, Links


class ConfirmationAttempt:
    """A map request whose reply only shows that the connection works, which ``RouterCore.received`` records."""

    def __init__(self) -> None:
        self.sent_us = self.timeout_from_us = 0

    def answered(self, link: Link, reply: ClientReply, now_us: int) -> None:
        link.is_confirming = False

    def lost(self, link: Link, now_us: int, reason: ShardraftError) -> None:
        link.is_confirming = False


def confirm(link: Link, exchange: Exchange, now_us: int) -> None:
    """Request a reply on the unconfirmed ``link``. All lanes are flushed when it arrives or is lost."""
    exchange.uses_unconfirmed_link = True
    if not link.is_confirming:
        link.is_confirming = True
        request = MapRequest(exchange.take_request_id(), 0 if link.map_reply is None else link.map_reply.digest)
        exchange.send(link, ConfirmationAttempt(), request, now_us)


def confirm_idle_links(links: Links, exchange: Exchange, now_us: int) -> None:
    """Confirm all idle links together, so that a call does not wait for the silence of one after the other."""
    for link in links.by_endpoint.values():
        if link.up and not link.pending and not link.is_confirmed(now_us):
            confirm(link, exchange, now_us)
    exchange.uses_unconfirmed_link = False
