"""``shardraft member``: add, remove or replace hosts, or change their addresses, while the cluster runs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import click

from shardraft.admin.copies import WAIT_SECONDS_DEFAULT
from shardraft.admin.members import ShardChange, not_updated_message, removed_host_in
from shardraft.admin.procedure import Progress, listed
from shardraft.cli.common.operating import Done, Report, operate
from shardraft.cli.common.output import print_done, print_json
from shardraft.cli.common.parameters import endpoint as endpoint_type
from shardraft.cli.common.parameters import json_option, positive_id
from shardraft.cli.common.selecting import host_or_domain, single_option
from shardraft.cli.common.target import target_of, target_options
from shardraft.errors import InvalidArgument, ShardraftError, Unavailable
from shardraft.reporting import line_of
from shardraft.types import Endpoint, HostId
from shardraft_router import Admin, Router

Decorated = TypeVar("Decorated", bound=Callable[..., Any])


class SectionGroup(click.Group):
    """A group that lists its commands in definition order."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.commands)


class _MemberGroup(SectionGroup):
    """Points users of ``etcdctl member list`` to the equivalent command."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args and args[0] in ("list", "ls"):
            ctx.fail(f"no such command: {args[0]}; did you mean shardraft hosts?")
        return super().resolve_command(ctx, args)


@click.group("member", cls=_MemberGroup)
def member_command() -> None:
    """Add, remove or replace hosts while the cluster runs, shard by shard.

    \b
    shardraft member add --host 4
    shardraft member replace --host 3 --by 4
    shardraft member remove --host 3
    shardraft member set-address --host 3 --at 10.0.0.7:7400

    Start a new host first, with shardraft host --join. In each shard it catches up as a non-voter (staging) and is then
    promoted. Shards stay available throughout, and a change that would cost a shard its quorum is refused.

    The planner makes such changes automatically: see shardraft drain and shardraft plan. It does not rebalance for two
    minutes after a manual change.

    After Ctrl-C or a timeout, repeat the command to finish the change.
    """


def member_options(command: Decorated) -> Decorated:
    """Add the options that ``add``, ``remove`` and ``replace`` share."""
    for option in (
        click.option(
            "--within",
            "within_seconds",
            type=click.FloatRange(0, min_open=True),
            metavar="SECONDS",
            help="How long to wait for completion. Changes that have started continue after that."
            f"  [default: {WAIT_SECONDS_DEFAULT}, extended while a copy advances]",
        ),
        json_option,
        single_option("--shard", type=positive_id, metavar="N", help="Change only this shard.  [default: all shards]"),
    ):
        command = option(command)
    return target_options(command)


@member_command.command("add")
@single_option("--host", type=positive_id, required=True, metavar="ID", help="The new host.")
@single_option(
    "--at", "address", type=endpoint_type, metavar="HOST:PORT", help="Its address, if not the one that it advertises."
)
@member_options
def add_command(host: HostId, address: Endpoint | None, **options: Any) -> int:
    """Add a host as a voter to every shard, or to one.

    \b
    shardraft member add --host 4

    To change only the address of a host, use shardraft member set-address.
    """
    return _change(Admin.add_host, host=host, address=address and str(address), **options)


@member_command.command("remove")
@single_option(
    "--host",
    type=host_or_domain,
    required=True,
    metavar="ID|DOMAIN|MACHINE[,...]",
    help="The hosts, failure domains or machines that leave. Write a domain whose name is a number as domain:2. "
    "Name a machine by its address, or as machine:ID with the id of one of its hosts.",
)
@member_options
def remove_command(host: HostId | str, **options: Any) -> int:
    """Remove a host from every shard, or from one, and delete its replicas.

    \b
    shardraft member remove --host 3
    shardraft member remove --host machine:3

    Without --shard, the host also leaves the cluster. You can then stop it and delete its data, but keep the
    subdirectories host-* of its data directory: they belong to the other hosts of --processes.
    A warning comes first if a shard will have too few voters to survive the failure of a host. If only two of three
    machines remain, the shards keep two voters until hosts on a third machine join.

    The warning also comes if a shard will have four voters.
    """
    return _change(Admin.remove_host, host=host, **options)


@member_command.command("replace")
@single_option("--host", type=positive_id, required=True, metavar="OLD", help="The host that leaves; it may be dead.")
@single_option("--by", type=positive_id, required=True, metavar="NEW", help="The host that takes its place.")
@single_option(
    "--at",
    "address",
    type=endpoint_type,
    metavar="HOST:PORT",
    help="The new host's address, if not the one that it advertises.",
)
@member_options
def replace_command(host: HostId, by: HostId, address: Endpoint | None, **options: Any) -> int:
    """Move all replicas of a host to another host, without reducing the number of voters.

    \b
    shardraft member replace --host 3 --by 4
    """
    if host == by:
        raise click.UsageError("--host and --by are the same host")
    return _change(Admin.replace_host, host=host, by=by, address=address and str(address), **options)


@member_command.command("set-address")
@single_option("--host", type=positive_id, required=True, metavar="ID", help="The host that has a new address.")
@single_option("--at", "address", type=endpoint_type, required=True, metavar="HOST:PORT", help="Its new address.")
@json_option
@target_options
def set_address_command(
    host: HostId, address: Endpoint, as_json: bool, endpoints: tuple[str, ...], timeout_seconds: float
) -> int:
    """Change the address of a host. This changes no membership, and needs no quorum.

    \b
    shardraft member set-address --host 3 --at 10.0.0.7:7400

    Start the host at its new address first: each host stores the address only if that host answers there. Hosts that
    are unreachable now find it later by themselves.

    The command is safe to repeat. Repeat it when a host that was down is back, because that host uses the old address
    for as long as it works. A host that was started with --join applies its --listen or --advertise at every start, so
    change that option too.

    An address that you set for a founder survives restarts, because a host applies only those entries of --peer that
    have changed since its previous start. If that address stops working, run the command again with one that works.
    """

    async def set_address(router: Router) -> int:
        known = await router.admin.addresses()
        if host not in known:
            raise InvalidArgument(f"there is no host {host} in this cluster: its hosts are {listed(sorted(known))}")
        missed = {each.endpoint: each.error for each in await router.admin.set_address(host, str(address))}
        if str(address) in missed:
            raise Unavailable(
                f"host {host} has not stored its new address, although other hosts may have "
                f"({line_of(missed[str(address)])}): repeat the command, or restart the host with the new address "
                "in --peer, or in --advertise if it uses --join"
            )
        if as_json:
            print_json({"host": host, "address": str(address), "not_updated": list(missed)})
            return 0
        for endpoint, error in missed.items():
            click.echo(not_updated_message(host, endpoint, error), err=True)
        print_done(f"host {host} has the address {address}")
        return 0

    return operate(target_of(endpoints, timeout_seconds), set_address, "see shardraft hosts")


def _change(
    call: Callable[..., Awaitable[object]],
    as_json: bool,
    endpoints: tuple[str, ...],
    timeout_seconds: float,
    **options: Any,
) -> int:
    """Run the ``Admin`` method ``call`` with ``options``, print its progress, and return the exit code."""
    report = Report(as_json=as_json)
    changed: set[HostId] = set()

    def show(event: Progress) -> None:
        result = event.result
        if not isinstance(result, ShardChange):
            # A drained host has no shards, whose lines would say that it is removed.
            host = removed_host_in(event.message)
            if host and host not in changed and not as_json:
                print_done(f"host {host} is removed from the cluster")
            report.print_progress(event.message)
        elif result.error is not None:
            report.failed(f"shard {result.shard}", {"shard": result.shard}, result.error)
        else:
            changed.add(result.change.remove)
            line = f"shard {result.shard}: {result.change}, voters {listed(result.voters)} ({result.seconds:.2f} s)"
            report.done(Done(line, {"shard": result.shard, "voters": list(result.voters), "seconds": result.seconds}))

    async def change(router: Router) -> int:
        try:
            await call(router.admin, on_progress=show, **options)
        except ShardraftError:
            if not report.exit_code:  # Errors of single shards have been printed already.
                raise
        return report.end()

    return operate(target_of(endpoints, timeout_seconds), change)
