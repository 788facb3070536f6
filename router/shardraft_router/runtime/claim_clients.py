"""Asks the leaders which clients last wrote or renewed the claims of locks."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

import attrs

from shardraft.requests.locks import REQUESTED_CLAIMS_MAX, ClaimClientsReply, ClaimClientsRequest
from shardraft_router.core.calls import HostCall
from shardraft_router.core.locks.queries import Contender
from shardraft_router.runtime.dispatcher import now_us
from shardraft_router.runtime.driver import Driver

NAMES_WAIT_US_MAX: Final = 2_000_000
"""The names are optional, so a leader that has just failed must not delay the result until the caller's timeout."""


async def with_client_names(driver: Driver, contenders: Sequence[Contender], deadline_us: int) -> list[Contender]:
    """Return ``contenders`` with the names that their leaders know. The others stay empty.

    The claims must have just been read linearizably, so that the router knows the leaders.
    """
    core, shard_map = driver.core, driver.core.shard_map
    assert shard_map is not None, "the shard map must be known once claims have been read"
    keys = [shard_map.routing_key(each.key) for each in contenders]
    by_leader: dict[str, list[bytes]] = {}
    for key in keys:
        if (link := core.write_lane(key).route.link(now_us())) is not None:
            by_leader.setdefault(link.endpoint, []).append(key)
    deadline_us = min(deadline_us, now_us() + NAMES_WAIT_US_MAX)
    calls: dict[HostCall, tuple[bytes, ...]] = {}
    for endpoint, led in by_leader.items():
        for start in range(0, len(led), REQUESTED_CLAIMS_MAX):
            requested = tuple(led[start : start + REQUESTED_CLAIMS_MAX])
            calls[core.call_host(endpoint, partial(ClaimClientsRequest, keys=requested), deadline_us)] = requested
    await driver.wait_for_hosts(list(calls))
    names: dict[bytes, str] = {}
    for call, requested in calls.items():
        if isinstance(call.reply, ClaimClientsReply):
            names.update(zip(requested, call.reply.client_names, strict=False))
    return [attrs.evolve(each, client_name=names.get(key, "")) for each, key in zip(contenders, keys, strict=True)]
