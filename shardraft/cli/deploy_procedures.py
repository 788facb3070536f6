"""``shardraft deploy adopt`` and ``shardraft deploy move``."""

from __future__ import annotations

import sys
from pathlib import Path
from shlex import quote

import click

from shardraft.access.grants import highest_role
from shardraft.cli.common.output import json_of, print_done
from shardraft.cli.common.parameters import json_flag
from shardraft.cli.common.paths import UserPath
from shardraft.deploy.description import AUTHORITY, Client, grants_of
from shardraft.deploy.directory import Outcome
from shardraft.deploy.writing.adoption import adopt_deployment
from shardraft.deploy.writing.moving import move_machine

_directory_argument = click.argument("directory", type=UserPath(file_okay=False, path_type=Path), metavar="DIR")
_json_flag = json_flag("Print the changed machines and clients as JSON.")


@click.command("adopt")
@_directory_argument
@click.argument("authority", type=UserPath(exists=True, file_okay=False, path_type=Path), metavar="CA_DIR")
@click.argument(
    "files", nargs=-1, required=True, type=UserPath(exists=True, dir_okay=False, path_type=Path), metavar="ENV_FILE..."
)
@_json_flag
def adopt_command(directory: Path, authority: Path, files: tuple[Path, ...], as_json: bool) -> None:
    """Write a deployment for a cluster that was set up by hand.

    \b
    shardraft deploy adopt prod deploy-pki host-1.env host-2.env host-3.env

    CA_DIR is the directory of shardraft certificates init. Give the environment file of every host and learner.
    DIR must be new or empty. The command contacts no machine.

    Your variables stay in each machine's environment file, and the files that they name stay on the machines. Only
    --peer and --join are generated from then on. A host in --peer that has neither an environment file nor a valid
    certificate is treated as removed, with a warning. A service no longer starts on an empty data directory until you
    let it rejoin.

    Each gateway keeps its role, its prefix and its DNS names, and gets a new certificate. A machine without a gateway
    gets none. A machine that you add later gets a gateway, with the limits of the other hosts' or learners'
    gateways. It may only read if one of those machines has no gateway. Each valid client certificate becomes a client
    of the deployment, with the same rights.

    The command writes nothing if a process could gain rights, or be left out of later revocations. So it refuses a
    shared certificate, a valid certificate whose directory or environment file is missing, and a client with a
    reserved name such as gateway-7. The first rollout refuses a machine whose gateway's rights, CAs, revocations,
    options or data directory differ from those in DIR. Correct that, run deploy update, and repeat the rollout. If a
    machine's environment file has changed meanwhile, make the same change in its copy and in adopted.env, both in the
    machine's directory in DIR.
    """
    outcome = adopt_deployment(directory, authority, files)
    summary = (
        f"Wrote the cluster {outcome.description.name} to {directory}.\n"
        f"From now on, use only the CA in {directory / AUTHORITY}. "
        f"Keep it secret, and back up {directory} with its keys."
    )
    # An earlier version on the machines would not check that the gateways keep their rights.
    _report(directory, outcome, summary, as_json=as_json, rollout_options=" --wheel dist/shardraft-*.whl")


@click.command("move")
@_directory_argument
@click.argument("old", metavar="ADDRESS")
@click.argument("new", metavar="NEW_ADDRESS[:PORT]")
@_json_flag
def move_command(directory: Path, old: str, new: str, as_json: bool) -> None:
    """Change the address of a machine.

    \b
    shardraft deploy move prod 10.0.0.3 10.0.0.13

    The machine keeps its id, its data and your settings, and by default its port.
    The command changes only DIR, and lists the machines that need shardraft deploy rollout.
    """
    outcome = move_machine(directory, old, new)
    _report(directory, outcome, f"The machine has the address {new} in {directory}.", as_json=as_json)


def client_value(directory: Path, client: Client) -> dict[str, object]:
    grants = grants_of(client)
    fields = {"name": client.name, "role": highest_role(grants), "grants": [grant.printable() for grant in grants]}
    return {**fields, "directory": str(directory / client.name)}


def _report(directory: Path, outcome: Outcome, summary: str, *, as_json: bool, rollout_options: str = "") -> None:
    machines = [
        {"address": each.address, "role": each.role, "id": each.id, "directory": str(directory / each.directory)}
        for each in outcome.machines
    ]
    clients = [client_value(directory, each) for each in outcome.clients]
    if as_json:
        name = outcome.description.name
        print_done(json_of({"cluster": name, "machines": machines, "clients": clients, "warnings": outcome.warnings}))
    else:
        lines = [summary]
        if machines:
            lines.append("\nInstall these directories on their machines, in this order and without --found:")
            lines += [f"  {each['directory']}  {each['role']} {each['id']}" for each in machines]
            lines.append(f"\nTo do that over SSH:\n  shardraft deploy rollout {quote(str(directory))}{rollout_options}")
        if clients:
            lines.append("\nGive each client its directory, as SHARDRAFT_CERTIFICATES:")
            lines += [f"  {each['directory']}" for each in clients]
        print_done("\n".join(lines))
    for warning in outcome.warnings:
        print(f"warning: {warning}", file=sys.stderr)
