"""``shardraft watch``: print changes to keys as they happen."""

from __future__ import annotations

import base64
import json
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from typing import TYPE_CHECKING

import click

from shardraft.bulk.records import fields_of
from shardraft.cli.common.output import standard_output
from shardraft.cli.common.parameters import bytes_of, json_flag
from shardraft.cli.common.selecting import single_option
from shardraft.cli.common.target import blocking_router, target_of, target_options
from shardraft.cli.data import at_least_option, base64_option, max_age_option, policy_of, stale_option, whole_option
from shardraft.errors import Unavailable
from shardraft.reporting import shown

if TYPE_CHECKING:
    from shardraft_router import Change
    from shardraft_router.blocking import Watch


@click.command("watch")
@click.argument("prefix", default="")
@single_option("--key", metavar="KEY", help="Watch this one key instead of a prefix.")
@click.option("--follow", is_flag=True, help="Print the current keys first, then each change.")
@stale_option
@max_age_option
@at_least_option
@whole_option
@click.option("--token", metavar="TOKEN", help="Resume an earlier watch of the same keys.")
@click.option("--limit", type=click.IntRange(min=1), metavar="N", help="Stop after this many changes.")
@click.option(
    "--outage",
    type=click.FloatRange(min=0),
    metavar="SECONDS",
    help="Fail when no replica was up to date for this long; 0: never.  [default: 60, or 0 with --stale]",
)
@base64_option
@json_flag("Print one exact record a line, with revision and token.")
@target_options
def watch_command(
    prefix: str,
    key: str | None,
    follow: bool,
    stale: bool,
    max_age: float | None,
    at_least: str | None,
    whole: bool,
    token: str | None,
    limit: int | None,
    outage: float | None,
    is_base64: bool,
    as_json: bool,
    endpoints: tuple[str, ...],
    timeout_seconds: float,
) -> int:
    """Print each change to the keys that begin with PREFIX: "put<tab>KEY<tab>VALUE" or "delete<tab>KEY".

    Runs until Ctrl-C or SIGTERM, and then prints the token that resumes it on standard error.

    --stale, --max-age and --at-least apply to the keys that --follow prints first.

    Changes arrive in groups that have all of a transaction or none. With --json, "more" is false in the last
    record of each group.
    """
    if key is not None and prefix:
        raise click.UsageError("give either a PREFIX or --key")
    if follow and token is not None:
        raise click.UsageError("--follow and --token exclude each other: a token resumes without a list")
    has_policy = stale or max_age is not None or at_least is not None
    if has_policy and not follow:
        raise click.UsageError("--stale, --max-age and --at-least apply to the first listing of the keys: add --follow")
    policy = policy_of(stale, max_age, at_least) if has_policy else None
    if outage is None:
        outage = 0 if stale else 60
    head = bytes_of(prefix, is_base64=is_base64)
    only = None if key is None else bytes_of(key, is_base64=is_base64)
    with blocking_router(target_of(endpoints, timeout_seconds)) as router:
        if follow:
            changes = router.follow(
                prefix=head, key=only, policy=policy, whole=whole, outage_seconds_max=outage or None
            )
        else:
            changes = router.watch(prefix=head, key=only, token=token, whole=whole, outage_seconds_max=outage or None)
        with changes:
            _print_until_stopped(changes, limit, as_json=as_json, is_base64=is_base64)
    return 0


def _print_until_stopped(changes: Watch, limit: int | None, *, as_json: bool, is_base64: bool) -> None:
    output, is_stopped = standard_output(), False

    def stop(*_: object) -> None:
        nonlocal is_stopped
        is_stopped = True
        changes.close()

    with ExitStack() as stack:
        # A handler that raised could lose a change that the token already covers, so a signal only ends the loop.
        for number in (signal.SIGINT, signal.SIGTERM):
            stack.callback(signal.signal, number, signal.signal(number, stop))
        print("watching; Ctrl-C stops", file=sys.stderr, flush=True)
        token = None
        try:
            for count, (change, has_more) in enumerate(_in_groups(changes), 1):
                output.write(_line(change, has_more=has_more, as_json=as_json, is_base64=is_base64))
                output.flush()
                if count == limit or is_stopped:
                    token = change.token if has_more else None  # The watch's token covers the whole group.
                    break
        except Unavailable:
            _print_token(changes.token)
            raise
        _print_token(token or changes.token)


def _in_groups(changes: Watch) -> Iterator[tuple[Change, bool]]:
    """Yield each change until the watch is closed, and whether its group has more."""
    while group := changes.take(timeout_seconds=None):
        for number, change in enumerate(group, 1):
            yield change, number < len(group)


def _print_token(token: str) -> None:
    print(f"resume with --token {token}", file=sys.stderr)


def _line(change: Change, *, has_more: bool, as_json: bool, is_base64: bool) -> bytes:
    if as_json:
        rest = {"deleted": change.value is None, "revision": change.revision, "token": change.token, "more": has_more}
        return json.dumps({**fields_of(change.key, change.value), **rest}, ensure_ascii=False).encode() + b"\n"
    cells = [change.key] if change.value is None else [change.key, change.value]
    texts = [base64.b64encode(cell).decode() if is_base64 else shown(cell) for cell in cells]
    return "\t".join(["delete" if change.value is None else "put", *texts]).encode() + b"\n"
