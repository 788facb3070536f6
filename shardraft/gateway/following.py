"""Sends the listings of a watch with ``follow=true``, within the gateway's limits (docs/protocol/watches.md)."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Final

from shardraft.errors import NotWhole, Overloaded
from shardraft.gateway.events import encode_event, encode_key_event
from shardraft.gateway.exchange import HttpRequest
from shardraft.gateway.streaming import begin_events, wait_for_capacity
from shardraft_router import Bounded, Stale
from shardraft_router.runtime.paged_listing import PagedListing
from shardraft_router.runtime.whole_listing import WholeListing

FIRST_LISTING: Final = "first-listing"
"""The id of the events of a listing, while the caller has no complete one. It starts a new listing."""
LATER_LISTING: Final = "later-listing"
"""An id that starts a new listing, which must be current: a stale one could undo changes that the caller has seen.

Under writes, a token has an entry per page until the watch has passed their revisions. This id replaces one that
exceeds three quarters of the limit on headers.
"""
HELD_BYTES_PER_EVENT_BYTE: Final = 3
"""Besides its events, an unfinished whole listing keeps its unmerged rows and the pages that it has read ahead."""


async def send_listing(request: HttpRequest, key: bytes | None, prefix: bytes, *, is_first: bool) -> str | None:
    """Send ``reset`` and the current keys.

    Returns the token that resumes after them, ``LATER_LISTING`` if none can, or None for a HEAD request.
    """
    policy = Stale() if is_first and request.arguments.get("policy") == "stale" else Bounded(0)
    listing = PagedListing(request.router, key, prefix, policy, request.arguments.get("timeout"))
    # During an outage the request waits here, and not in a slot, which a stale listing could use.
    await listing.start()
    if request.method == "HEAD":
        await begin_events(request)
        return None
    event_id = FIRST_LISTING if is_first else LATER_LISTING
    new_listing = partial(WholeListing, request.router, listing.keys, policy, request.arguments.get("timeout"))
    if key is None and request.arguments.get("whole", True) and await new_listing(True).is_supported():
        return await _send_whole(request, new_listing, event_id, listing.cluster_id)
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


async def _send_whole(
    request: HttpRequest, new_listing: Callable[[bool], WholeListing], event_id: str, cluster_id: bytes
) -> str:
    """Send a listing at a cut. One that lacks memory is dropped, and starts again once it has that.

    A listing also starts again if it loses its pins, as it does if a slow caller leaves them undrained. It is then no
    longer exact, or a caller that is slower than the plain writes would never get a complete listing.
    """
    slots, held_bytes_max, reserved = request.backend.listings, request.backend.limits.held_bytes_max, 0
    is_exact = True
    while True:
        with closing(new_listing(is_exact)) as listing:
            has_begun = False
            while not listing.is_finished:
                await slots.acquire(request.timeout_seconds, has_begun)
                try:
                    events = b"".join([encode_key_event(*listed, event_id) for listed in await listing.read()])
                except NotWhole:
                    if not has_begun:
                        raise
                    is_exact = False
                    break
                finally:
                    slots.release()
                size = len(events) * (1 if listing.is_finished else HELD_BYTES_PER_EVENT_BYTE)
                reserved = min(max(reserved, size), held_bytes_max)
                try:
                    request.hold(reserved)
                except Overloaded:
                    break
                if not has_begun:
                    await begin_events(request)
                    await request.write(encode_event("reset", event_id, {}))
                    has_begun = True
                if events:
                    await request.write(events)
            else:
                request.hold(0)
                return listing.token(cluster_id) if is_exact else LATER_LISTING
        events = b""  # Waiting callers must hold no pages.
        request.hold(0)
        await wait_for_capacity(request, reserved)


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
