"""A service that keeps its current configuration in memory, and a command that changes the configuration.

    python examples/configuration.py serve
    python examples/configuration.py set colour=green workers=8     # NAME= removes a setting

Both use the cluster that SHARDRAFT_ENDPOINT or SHARDRAFT_CERTIFICATES selects, or else that of ``shardraft dev``. Start
any number of services: each prints its settings whenever they change. Kill hosts or services at will. ``follow`` yields
the current state and then each change, from whichever replica is up to date, so the service needs no code for failures.

A service also starts without a quorum, if a learner or a surviving host is among its endpoints.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys

from shardraft_router import Change, Delete, Put, Router, Stale, open_router

PREFIX = b"{config}/"
"""The tag keeps all settings in one shard, so a batch can change several atomically and all changes are ordered."""


def apply(settings: dict[str, str], changes: list[Change]) -> None:
    for change in changes:
        name = change.key.removeprefix(PREFIX).decode()
        if change.value is None:
            del settings[name]
        else:
            settings[name] = change.value.decode()
    print(json.dumps(settings, sort_keys=True), flush=True)


async def serve(router: Router) -> None:
    settings: dict[str, str] = {}
    # With Stale(), the last known settings stay in force through any outage of the voters.
    async with router.follow(prefix=PREFIX, policy=Stale()) as changes:
        apply(settings, changes.take())
        async for change in changes:
            apply(settings, [change, *changes.take()])


async def change_settings(router: Router, assignments: list[str]) -> None:
    pairs = [assignment.encode().split(b"=", 1) for assignment in assignments]
    await router.batch([Put(PREFIX + name, value) if value else Delete(PREFIX + name) for name, value in pairs])


async def main(arguments: list[str]) -> None:
    match arguments:
        case ["serve"]:
            async with open_router(timeout_seconds=60) as router:
                await serve(router)
        case ["set", *assignments] if assignments and all("=" in each for each in assignments):
            async with open_router(timeout_seconds=60) as router:
                await change_settings(router, assignments)
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main(sys.argv[1:]))
