"""``shardraft locks``: the locks that are held, with their holders."""

from __future__ import annotations

import base64
import os
import shlex
import sys
from typing import TYPE_CHECKING, Any, Final

import click

from shardraft.cli.common.output import print_json
from shardraft.cli.common.parameters import json_option
from shardraft.cli.common.target import target_of, target_options, with_router
from shardraft.cli.shards import print_rows
from shardraft.reporting import shown, text_field

if TYPE_CHECKING:
    from shardraft_router.held_locks import HeldLock

_COLUMNS: Final = ("lock", "holder", "client", "fencing", "expires in", "waiters", "key to delete")


@click.command("locks")
@click.argument("prefix", default="")
@click.option(
    "--limit", type=click.IntRange(min=1), default=1000, show_default=True, metavar="N", help="The most locks to list."
)
@json_option
@target_options
def locks_command(prefix: str, limit: int, as_json: bool, **target: Any) -> int:
    """List the held locks and elections whose names begin with PREFIX.

    The holder is the name that the program gave to its claim. The client is the router that last wrote or renewed the
    claim, by default HOSTNAME:PID. After a change of the shard's leader, it may be unknown or outdated until the next
    renewal. For a lock that was taken over HTTP, it is the gateway, and not the program.

    To free a stuck lock, stop the program. If you cannot, pass the last column to `shardraft delete`. The next waiter
    then begins at once, but the former holder notices only at its next renewal.

    With range partitioning, this reads all keys that begin with PREFIX.

    The client may also be unknown if a host has more than 32,768 claims.
    """
    from shardraft_router.held_locks import held_locks

    locks, is_complete = with_router(target_of(**target), lambda router: held_locks(router, os.fsencode(prefix), limit))
    if as_json:
        print_json({"locks": [_as_value(lock) for lock in locks], "is_complete": is_complete})
    elif locks:
        print_rows(_COLUMNS, [_cells_of(lock) for lock in locks])
        if not all(lock.holder.client_name for lock in locks):
            print("?: a new leader learns the client at the claim's next renewal")
    else:
        print("no locks found")
    if not is_complete:
        advice = "raise --limit, or give a longer PREFIX" if len(locks) == limit else "use a certificate for all keys"
        print(f"warning: there may be more locks: {advice}", file=sys.stderr)
    return 0


def _as_value(lock: HeldLock) -> dict[str, Any]:
    return {
        **text_field("name", lock.name),
        **text_field("holder", lock.holder.name),
        "client_name": lock.holder.client_name or None,
        "fencing": lock.holder.fencing,
        "ttl_seconds": lock.ttl_seconds,
        "waiting": lock.waiting,
        **text_field("key", lock.holder.key),
    }


def _cells_of(lock: HeldLock) -> list[object]:
    holder = lock.holder
    names = [shown(lock.name), shown(holder.name) or "-", shown(holder.client_name.encode()) or "?"]
    expiry = "never" if lock.ttl_seconds is None else f"{lock.ttl_seconds:,.1f} s"
    return [*names, holder.fencing, expiry, lock.waiting, _as_arguments(holder.key)]


def _as_arguments(key: bytes) -> str:
    """Return the arguments of ``shardraft delete`` for ``key``, in a form that is safe to paste into a shell."""
    if key.isascii() and key.decode().isprintable() and not key.startswith(b"-"):
        return shlex.quote(key.decode())
    return f"--base64 {base64.b64encode(key).decode()}"
