"""Sends the listings of a watch with ``follow=true``, within the gateway's limits (docs/protocol/watches.md)."""

from __future__ import annotations

from typing import Final

from shardraft.errors import Overloaded
from shardraft.gateway.events import encode_event, encode_key_event
from shardraft.gateway.exchange import HttpRequest
from shardraft.gateway.streaming import begin_events, wait_for_capacity
from shardraft_router import Bounded, Stale
from shardraft_router.runtime.paged_listing import PagedListing

FIRST_LISTING: Final = "first-listing"
"""The id of the events of a listing, while the caller has no complete one. It starts a new listing."""
LATER_LISTING: Final = "later-listing"
"""An id that starts a new listing, which must be current: a stale one could undo changes that the caller has seen.

Under writes, a token has an entry per page until the watch has passed their revisions. This id replaces one that
exceeds three quarters of the limit on headers.
"""


async def send_listing(request: HttpRequest, key: bytes | None, prefix: bytes, *, is_first: bool) -> str | None:
    """Send ``reset`` and the current keys. Returns the token that resumes after them, or None for a HEAD request."""
    policy = Stale() if is_first and request.arguments.get("policy") == "stale" else Bounded(0)
    listing = PagedListing(request.router, key, prefix, policy, request.arguments.get("timeout"))
    # During an outage the request waits here, and not in a slot, which a stale listing could use.
    await listing.start()
    if request.method == "HEAD":
        await begin_events(request)
        return None
    event_id = FIRST_LISTING if is_first else LATER_LISTING
    has_begun = False
    while not listing.is_finished:
        events = await _read_events(request, listing, event_id, continues=has_begun)
        if not has_begun:
            await begin_events(request)
            await request.write(encode_event("reset", event_id, {}))
            has_begun = True
        if events:
            await request.write(events)
        del events  # They no longer count against the limit while the next pages are awaited.
        request.hold(0)
    return listing.token


async def _read_events(request: HttpRequest, listing: PagedListing, event_id: str, *, continues: bool) -> bytes:
    """Return the events of the next pages, which then count against ``held_bytes_max``."""
    slots = request.backend.listings
    while True:
        # The slot is released before the events are sent, so that a slow caller delays no other listing.
        await slots.acquire(request.timeout_seconds, continues)
        try:
            events = b"".join([encode_key_event(*listed, event_id) for listed in await listing.read()])
        finally:
            slots.release()
        # Pages above the whole limit are sent once nothing else is held. Otherwise they would wait forever.
        size = min(len(events), request.backend.limits.held_bytes_max)
        try:
            request.hold(size)
        except Overloaded:
            # Waiting callers must hold no pages. The memory is reserved before the pages are read again.
            del events
            request.hold(0)
            await wait_for_capacity(request, size)
        else:
            listing.advance(len(events))
            return events
