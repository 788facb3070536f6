"""What a router knows about the members of its cluster, for a gateway's tunnel."""

from __future__ import annotations

from random import SystemRandom

from shardraft.requests import StatusReply
from shardraft.types import is_endpoint
from shardraft_router.router import Router
from shardraft_router.runtime.cluster_view import discover, request_statuses


def member_addresses(router: Router) -> list[str]:
    """Return the advertised addresses: reachable members first, and voters before learners.

    A learner that the router prefers goes before the voters. It answers even if it is cut off, and no host lists it.
    The list is empty until the shard map has been received.
    """
    driver = router._driver
    if (shard_map := driver.core.shard_map) is None:
        return []
    addresses = [each.endpoint for each in shard_map.hosts]
    SystemRandom().shuffle(addresses)  # A hung host still accepts connections, so a retry must try another host.
    addresses += [each.endpoint for each in driver.core.learners]
    if (near := driver.core.preferred_learner) is not None:
        addresses.insert(0, near)
    return sorted(filter(is_endpoint, addresses), key=driver.is_unreachable)


async def refresh_members(router: Router, timeout_seconds: float) -> None:
    await discover(router._driver, router._driver.begin(timeout_seconds))


async def hosts_require_tls(router: Router, timeout_seconds: float) -> bool:
    """Refresh the members, and return whether all voters that answer refuse plain text. False if none answers."""
    driver = router._driver
    _, calls = await request_statuses(driver, driver.begin(timeout_seconds), prove_ages=False, learners=False)
    replies = [call.reply for call in calls if isinstance(call.reply, StatusReply)]
    return bool(replies) and all(dict(reply.counters).get("tls_required") for reply in replies)
