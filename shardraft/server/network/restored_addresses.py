"""Decides between the address in a backup and the one in ``--peer``, if they differ in a restored cluster.

Either may be outdated. The backup's is, if the cluster was restored onto other machines. The ``--peer`` address is, if
the host had moved with ``member set-address``, which leaves the command lines unchanged. So the first start stores the
``--peer`` address, and keeps the other as a fallback until the host has answered at one of them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from shardraft.server.network.peer_book import PeerBook
from shardraft.types import HostId

WAIT_SECONDS_MIN: Final = 0.2
WAIT_SECONDS_MAX: Final = 2.0
"""The wait between two rounds of checks doubles from the minimum up to this maximum."""


async def settle_address(
    host: HostId,
    book: PeerBook,
    stored_address: Callable[[HostId], str | None],
    answers: Callable[[HostId, str], Awaitable[bool]],
    store_address: Callable[[HostId, str], None],
) -> None:
    """Switch ``host`` to its fallback address if it answers only there. Returns once its stored address is right.

    ``stored_address`` returns None for a host that was removed. Raises ``StorageError`` if ``book`` cannot be written.
    """
    fallback, wait_seconds = book.fallbacks[host], WAIT_SECONDS_MIN
    while (stored := stored_address(host)) is not None and not await answers(host, stored):
        # Check the stored address again, because the host may have started, or an operator may have changed it.
        is_moved = await answers(host, fallback) and not await answers(host, stored)
        if is_moved and stored_address(host) == stored:
            store_address(host, fallback)
        await trio.sleep(wait_seconds)
        wait_seconds = min(2 * wait_seconds, WAIT_SECONDS_MAX)
    book.drop_fallback(host)
