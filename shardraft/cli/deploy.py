"""``shardraft deploy``: write a directory for each machine and client of a cluster, and keep them up to date."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from shlex import quote
from typing import Any

import click

from shardraft.access.grants import Grant
from shardraft.cli.certificates import keep_former_option
from shardraft.cli.common.output import json_of, print_done
from shardraft.cli.common.parameters import Decorated, json_flag
from shardraft.cli.common.paths import UserPath
from shardraft.cli.common.selecting import confirm_prefix_option, single_option
from shardraft.cli.deploy_install import install_command
from shardraft.cli.deploy_procedures import adopt_command, client_value, move_command
from shardraft.cli.deploy_rollout import rollout_command
from shardraft.deploy.changes import Changes
from shardraft.deploy.description import (
    AUTHORITY,
    DAYS_MAX,
    OPERATOR,
    SHARDS_MAX,
    Client,
    Description,
    Machine,
    client_with,
    grants_of,
)
from shardraft.deploy.directory import Outcome, init_deployment, rebuild_deployment, update_deployment
from shardraft.deploy.manifest import TOKENS
from shardraft.deploy.writing.rendering import parents_of
from shardraft.deploy.writing.rotation import FINISH, START, STEPS, SWITCH
from shardraft.local.sizes import PROCESSES_MAX
from shardraft.reporting import counted
from shardraft.shards.founding import FOUNDING_VOTERS
from shardraft.storage.siblings import PORT_MAX

_MACHINES = "ADDRESS[:PORT][@ZONE],..."
_PROCESSES = click.IntRange(1, PROCESSES_MAX)
_directory_argument = click.argument("directory", type=UserPath(file_okay=False, path_type=Path), metavar="DIR")


def _items(context: click.Context, option: click.Parameter, values: tuple[str, ...]) -> list[str]:
    return [item.strip() for value in values for item in value.split(",")]


def _remote_path(text: str) -> str:
    return text.rstrip("/") or text


def _parents(context: click.Context, option: click.Parameter, values: tuple[str, ...]) -> list[tuple[str, str]]:
    pairs = []
    for value in values:
        learner, separator, parents = value.partition("=")
        if not separator:
            raise click.BadParameter(f"{value!r} is not of the form LEARNER=PARENT, like 10.0.0.5=10.0.0.4")
        pairs += [(learner, parent) for parent in parents.split(",")]
    return pairs


def _clients(context: click.Context, option: click.Parameter, values: tuple[str, ...]) -> list[Client]:
    grants: dict[str, list[Grant]] = {}
    for value in values:
        name, has_grant, text = value.partition("=")
        if has_grant and name in values:
            raise click.BadParameter(f"{name} is given with and without a grant; to read all keys, write {name}=read")
        grants.setdefault(name, []).append(Grant.parse(text if has_grant else "read"))
    return [client_with(name, each) for name, each in grants.items()]


_CHANGE_OPTIONS = (
    click.option(
        "--host",
        "hosts",
        multiple=True,
        callback=_items,
        metavar=_MACHINES,
        help="Machines that vote, by DNS name or IP address. The default port is 7400. "
        "Voters are spread over zones; a machine without one is its own.",
    ),
    click.option(
        "--learner",
        "learners",
        multiple=True,
        callback=_items,
        metavar=_MACHINES,
        help="Machines with a read replica. Each replicates from the hosts, preferably in its zone.",
    ),
    click.option(
        "--parent",
        "parents",
        multiple=True,
        callback=_parents,
        metavar="LEARNER=PARENT,...",
        help="Let a learner replicate from these machines instead, such as other learners; may be repeated.",
    ),
    click.option(
        "--compress",
        multiple=True,
        callback=_items,
        metavar="LEARNER,...",
        help="Let these learners ask their parents to compress snapshots and entries.",
    ),
    single_option(
        "--processes",
        remedy="all hosts get the same number",
        type=_PROCESSES,
        metavar="N",
        help="The number of processes on each host machine, to use more cores. It starts at 1, and can only be raised.",
    ),
    single_option(
        "--learner-processes",
        type=_PROCESSES,
        metavar="N",
        help="The number of parts of each added learner, which cannot change later.  [default: as many as a host]",
    ),
    click.option(
        "--client",
        "clients",
        multiple=True,
        callback=_clients,
        metavar="NAME[=ROLE[:PREFIX]]",
        help="Write a directory for a program or person. ROLE is read (the default), write or admin. "
        "For several grants, repeat the option with the same NAME; one command lists them all.",
    ),
    confirm_prefix_option,
    click.option(
        "--tokens",
        "access_tokens",
        is_flag=True,
        callback=lambda context, option, is_given: is_given or None,
        help=f"Let the gateways accept the access tokens in DIR/{TOKENS}.",
    ),
    single_option(
        "--archiver",
        remedy="a cluster has one archiver",
        metavar="ADDRESS",
        help="Run the archiver on this host or learner, which gets a key with the role admin.",
    ),
    click.option(
        "--keep", "archive_keep", metavar="DURATION", help="How far back the archive must reach. It starts at 7d."
    ),
    single_option(
        "--data-dir",
        remedy="all machines use the same directory",
        type=_remote_path,
        metavar="PATH",
        help="The directory on each machine that holds its data, in a subdirectory named after its id. "
        "It starts at /var/lib/shardraft. Data that exists is not moved.",
    ),
    single_option(
        "--archive-dir",
        remedy="a cluster has one archive",
        type=_remote_path,
        metavar="PATH",
        help="The directory of the archive on the archiver's machine. It starts at /var/lib/shardraft-archive.",
    ),
    click.option(
        "--days",
        "certificate_days",
        type=click.IntRange(1, DAYS_MAX),
        metavar="N",
        help="How many days new certificates are valid. It starts at 365.",
    ),
)


def _change_options(command: Decorated) -> Decorated:
    """Add an option for each field of ``Changes``."""
    for option in reversed(_CHANGE_OPTIONS):
        command = option(command)
    return command


@click.group("deploy")
def deploy_command() -> None:
    """Set up a cluster with TLS on several machines.

    \b
    shardraft deploy init prod --host 10.0.0.1,10.0.0.2,10.0.0.3
    shardraft deploy rollout prod --found --wheel dist/shardraft-*.whl
    shardraft deploy update prod --learner 10.0.0.4
    """


deploy_command.add_command(install_command)
deploy_command.add_command(rollout_command)
deploy_command.add_command(adopt_command)
deploy_command.add_command(move_command)


@deploy_command.command("init")
@_directory_argument
@_change_options
@click.option(
    "--shards",
    type=click.IntRange(1, SHARDS_MAX),
    metavar="N",
    help="The initial number of shards.  [default: one for each host process, and at least 8]",
)
@click.option(
    "--voters",
    type=click.Choice([str(count) for count in FOUNDING_VOTERS]),
    callback=lambda context, option, text: text and int(text),
    help="The voters per shard. Three survive the loss of one machine. Five need five hosts, and survive the loss of "
    "two.  [default: 3; required with five or more hosts]",
)
@single_option(
    "--http-port",
    remedy="all gateways use the same port",
    type=click.IntRange(1, PORT_MAX),
    metavar="PORT",
    help="The gateways' port.  [default: 7480]",
)
@click.option("--cluster", "name", metavar="NAME", help="The cluster's name.  [default: the name of DIR]")
@json_flag("Print the machines, their ports and their commands as JSON.")
def init_command(
    directory: Path,
    shards: int | None,
    voters: int | None,
    http_port: int | None,
    name: str | None,
    as_json: bool,
    **changes: Any,
) -> None:
    """Write a CA, and a directory for each machine and client.

    \b
    shardraft deploy init prod --host 10.0.0.1,10.0.0.2,10.0.0.3 --processes 4
    shardraft deploy init prod --host a.example@east,b.example@west,c.example@south \\
      --learner d.example,e.example --parent e.example=d.example --client shop=write:shop/

    DIR must be new or empty. The command contacts no machine, and prints the next steps.

    Hosts count from 1 and learners from 101. The first 1, 3 or 5 hosts found the cluster, as many as possible. A
    learner's parents are up to two hosts in its zone, and then the oldest hosts. Each machine has a gateway with the
    role write. The CA is valid for ten years.

    A machine is one address, with one host or learner. Write an IPv6 address in brackets if a port follows, as in
    [fd00::1]:7500; its directory is fd00__1. A machine with a DNS name listens on all IPv4 addresses, because it may
    resolve its own name to a loopback address. For IPv6 or a single interface, change SHARDRAFT_HOST_LISTEN and
    SHARDRAFT_HOST_HTTP in its environment file.

    Nothing is written if the description is invalid. The command warns if the hosts are on fewer than three machines,
    or in fewer than three zones.
    """
    if not changes["hosts"]:
        raise click.UsageError("give the hosts, as in --host 10.0.0.1,10.0.0.2,10.0.0.3")
    outcome = init_deployment(
        directory, Changes(**changes), name=name, shards=shards, http_port=http_port, voters=voters
    )
    _report(directory, outcome, _init_lines, as_json=as_json, is_founding=True)


@deploy_command.command("update")
@_directory_argument
@_change_options
@click.option(
    "--renew",
    multiple=True,
    callback=_items,
    metavar="ADDRESS|CLIENT|all,...",
    help="Renew these certificates even if they do not expire soon.",
)
@click.option(
    "--forget",
    multiple=True,
    callback=_items,
    metavar="ADDRESS|CLIENT,...",
    help="Revoke the certificates of these machines or clients, and delete their directories. "
    "A host must have left the cluster, by drain and member remove.",
)
@single_option(
    "--rotate-ca",
    remedy="install each step before the next",
    type=click.Choice(STEPS),
    help="Replace the CA in three steps: trust a new CA, issue all certificates from it, and remove the former CA. "
    "Install each step on all machines and clients before the next.",
)
@click.option(
    "--force",
    is_flag=True,
    help="With --forget, do not ask the cluster whether a host has left it. "
    "With --rotate-ca, do not ask the machines whether they have the previous step.",
)
@keep_former_option
@json_flag("Print the changed machines and clients as JSON.")
def update_command(
    directory: Path,
    renew: list[str],
    forget: list[str],
    rotate_ca: str | None,
    force: bool,
    keep_former: bool,
    as_json: bool,
    **changes: Any,
) -> None:
    """Add machines and clients, and renew certificates.

    \b
    shardraft deploy update prod
    shardraft deploy update prod --host 10.0.0.6 --client shop=write:shop/
    shardraft deploy update prod --processes 8

    Every run renews the certificates that expire soon or are revoked, and keeps your changes to the environment files.
    It changes only DIR, and lists the machines that need shardraft deploy rollout. Adding a machine or a client again,
    with the same settings, changes nothing.

    You can add a forgotten address again later, and its host then gets a new id.

    A new machine never gets an id for which the CA has issued a certificate. Its gateway gets any limit that the
    gateways of the other hosts, or of the other learners, have. Adding a machine or a client again with other settings
    is an error. Forgotten certificates work until the next rollout. Naming another --archiver revokes the former one's
    key, and does not move the archive's files.

    After an interruption, run the command again. With --json, the field expect_commands has the commands to run after
    the rollout. In a program, call init_deployment and update_deployment of shardraft.deploy.
    """
    if force and not (forget or rotate_ca):
        raise click.UsageError("--force applies only to --forget and --rotate-ca")
    named = [name for name in renew if name != "all"]
    outcome = update_deployment(
        directory,
        Changes(**changes),
        renew=named,
        renew_all="all" in renew,
        forget=forget,
        rotate_ca=rotate_ca or "",
        force=force,
        keep_former=keep_former,
    )
    _report(directory, outcome, _update_lines, as_json=as_json)


@deploy_command.command("rebuild")
@_directory_argument
@click.argument(
    "copies", nargs=-1, required=True, type=UserPath(exists=True, file_okay=False, path_type=Path), metavar="COPY..."
)
@json_flag("Print the machines and their commands as JSON.")
def rebuild_command(directory: Path, copies: tuple[Path, ...], as_json: bool) -> None:
    """Write a lost deployment directory again, from its machines' files.

    \b
    shardraft deploy rebuild prod copies/*

    Each COPY is a copy of /etc/shardraft; give one from every machine. DIR must be new or empty. It gets a new CA,
    which replaces the lost one as after update --rotate-ca start. Add the clients again with update --client.

    An access token is kept only if every machine has it, and the command names the others. A learner keeps its
    parents, but loses its zone. An earlier CA that any machine has stopped trusting stays removed, even if another
    machine missed that rollout.
    """
    _report(directory, rebuild_deployment(directory, copies), _rebuild_lines, as_json=as_json)


def _report(
    directory: Path,
    outcome: Outcome,
    lines: Callable[[Path, Outcome], Iterator[str]],
    *,
    as_json: bool,
    is_founding: bool = False,
) -> None:
    if as_json:
        print_done(json_of(_outcome_value(directory, outcome, is_founding)))
    else:
        print_done("\n".join(lines(directory, outcome)))
    for warning in outcome.warnings:
        print(f"warning: {warning}", file=sys.stderr)


def _outcome_value(directory: Path, outcome: Outcome, is_founding: bool) -> dict[str, object]:
    description = outcome.description
    machines = [
        {
            "address": machine.address,
            "role": machine.role,
            "id": machine.id,
            "directory": str(directory / machine.directory),
            "ports": [*machine.ports, description.http_port],
            "command": _install_line(description, machine, is_founding),
        }
        for machine in outcome.machines
    ]
    clients = [client_value(directory, client) for client in outcome.clients]
    notes = {"renewed": outcome.renewed, "revoked": outcome.revoked, "warnings": outcome.warnings}
    steps = {"expect_commands": _expect_commands(directory, outcome), "rotation_step": outcome.rotation_step or None}
    losses = {"machine_losses_survived": description.machine_losses_survived()} if is_founding else {}
    return {"cluster": description.name, "machines": machines, "clients": clients, **notes, **steps, **losses}


def _init_lines(directory: Path, outcome: Outcome) -> Iterator[str]:
    description = outcome.description
    yield f"Wrote the cluster {description.name}, with {description.shards} shards, to {directory}."
    if losses := description.machine_losses_survived():
        yield f"Each shard has {description.voters} voters, and the cluster can lose {counted(losses, 'machine')}."
    yield f"Keep {directory / AUTHORITY} secret and off the machines, and back up {directory} with its keys."
    yield from _directory_lines(directory, outcome, is_founding=True)
    yield "\nCheck the cluster:"
    yield f"  SHARDRAFT_CERTIFICATES={quote(str(directory / OPERATOR))} shardraft health"
    yield from _expect_lines(directory, outcome)
    if description.access_tokens:
        yield "\nTo create an access token, run this, and then shardraft deploy update:"
        yield f"  shardraft tokens create NAME --file {quote(str(directory / TOKENS))} --grant read"


def _update_lines(directory: Path, outcome: Outcome) -> Iterator[str]:
    is_changed = outcome.machines or outcome.clients
    yield f"Updated {directory}." if is_changed else f"Nothing has changed in {directory} since the last update."
    for verb, names in (("Renewed", outcome.renewed), ("Revoked", outcome.revoked)):
        if names:
            yield f"{verb} the certificates {', '.join(names)}."
    yield from _directory_lines(directory, outcome, is_founding=False)
    yield from _expect_lines(directory, outcome)
    yield from _rotation_lines(directory, outcome)


def _rebuild_lines(directory: Path, outcome: Outcome) -> Iterator[str]:
    machines = counted(len(outcome.description.machines), "machine")
    yield f"Rebuilt the cluster {outcome.description.name}, with {machines}, in {directory}."
    yield f"Keep {directory / AUTHORITY} secret and off the machines, and back up {directory} with its keys."
    yield from _directory_lines(directory, outcome, is_founding=False)
    yield "\nAfter the installs, add each other client again, and give it its new directory:"
    yield f"  shardraft deploy update {quote(str(directory))} --client NAME=ROLE"
    yield from _rotation_lines(directory, outcome)


def _rotation_lines(directory: Path, outcome: Outcome) -> Iterator[str]:
    if step := {START: SWITCH, SWITCH: FINISH}.get(outcome.rotation_step):
        yield "\nThe CA is being replaced. Once every machine and every client has its current directory, run:"
        yield f"  shardraft deploy update {quote(str(directory))} --rotate-ca {step}"


def _expect_lines(directory: Path, outcome: Outcome) -> Iterator[str]:
    if commands := _expect_commands(directory, outcome):
        yield "\nAfter the installs, tell the cluster which learners and archive shardraft health must expect:"
        yield from (f"  {command}" for command in commands)


def _expect_commands(directory: Path, outcome: Outcome) -> list[str]:
    operator = outcome.description.operator
    variable = f"SHARDRAFT_CERTIFICATES={quote(str(directory / operator.name))} " if operator else ""
    return [f"{variable}shardraft expect {arguments}" for arguments in outcome.expect_arguments]


def _directory_lines(directory: Path, outcome: Outcome, *, is_founding: bool) -> Iterator[str]:
    description = outcome.description
    if outcome.machines:
        yield "\nThese machines are new or have changed. Their TCP ports must be open to other machines and to clients:"
        yield from _table([_machine_row(directory, description, machine) for machine in outcome.machines])
        is_mixed = len({machine.name in outcome.renewed for machine in outcome.machines}) > 1
        order = ", in this order, so that a replaced certificate arrives before its revocation" if is_mixed else ""
        yield "\nInstall them over SSH:"
        yield from _rollout_lines(directory, outcome, is_founding)
        yield f"\nWithout SSH, copy each directory to its machine, and run there{order}:"
        yield from (f"  {_install_line(description, machine, is_founding)}" for machine in outcome.machines)
    if not (is_founding or outcome.rotation_step) and any(map(description.is_founder, outcome.machines)):
        yield "Do not add --found, unless the cluster has never run. In that case, add it where deploy init did."
    if outcome.clients:
        yield "\nGive each client its directory, as SHARDRAFT_CERTIFICATES:"
        yield from _table(
            [[str(directory / each.name), " ".join(map(Grant.printable, grants_of(each)))] for each in outcome.clients]
        )


def _rollout_lines(directory: Path, outcome: Outcome, is_founding: bool) -> Iterator[str]:
    command, wheel = f"  shardraft deploy rollout {quote(str(directory))}", "--wheel dist/shardraft-*.whl"
    if is_founding:
        yield f"{command} --found {wheel}"
        return
    # Only the added machines get the wheel, so that adding one upgrades no other.
    added = [machine.address for machine in outcome.machines if machine.revision == 1]
    if added:
        yield f"{command} {' '.join(added)} {wheel}"
    if len(added) < len(outcome.machines):
        yield command


def _machine_row(directory: Path, description: Description, machine: Machine) -> list[str]:
    ports = f"{machine.port}-{machine.ports[-1]}" if machine.processes > 1 else str(machine.port)
    notes = [f"zone {machine.zone}"] if machine.zone else []
    if machine.role == "learner":
        notes.append(f"parent {parents_of(description, machine)[0].address}")
    if description.archiver == machine.address:
        notes.append("archiver")
    path = str(directory / machine.directory)
    return [path, f"{machine.role} {machine.id}", f"ports {ports}, {description.http_port}", ", ".join(notes)]


def _install_line(description: Description, machine: Machine, is_founding: bool) -> str:
    found = " --found" if is_founding and description.is_founder(machine) else ""
    return f"sudo shardraft deploy install {quote(machine.directory)}{found}"


def _table(rows: list[list[str]]) -> list[str]:
    from shardraft.cli.common.terminal import table_lines  # Importing rich slows the start of every command.

    return [f"  {line}" for line in table_lines(rows)]
