"""``shardraft deploy rollout``: install the machines of a deployment over SSH."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from shardraft.admin.copies import WAIT_SECONDS_DEFAULT
from shardraft.cli.common.output import print_done
from shardraft.cli.common.paths import UserPath
from shardraft.cli.common.selecting import single_option
from shardraft.deploy.description import read_description
from shardraft.deploy.rollout.steps import Rollout, RolloutOptions
from shardraft.errors import InvalidArgument, ShardraftError, Unavailable
from shardraft.reporting import counted


@click.command("rollout")
@click.argument("directory", type=UserPath(exists=True, file_okay=False, path_type=Path), metavar="DIR")
@click.argument("names", nargs=-1, metavar="[ADDRESS]...")
@single_option(
    "--wheel",
    remedy="all machines of a rollout get the same wheel",
    type=UserPath(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Install this wheel of shardraft, or upgrade to it. Without it, each machine keeps its version.",
)
@click.option("--found", is_flag=True, help="Found a new, empty cluster. Never give it for a cluster that exists.")
@click.option(
    "--rejoin",
    is_flag=True,
    help="Let the named machines rejoin the cluster after they have lost their data, or a restore has stranded them.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Restart the named machines even if that stops the cluster, and do not wait for them. Also accept an older "
    "copy of the directory, and a forwarded address.",
)
@click.option("--dry-run", is_flag=True, help="Print the machines in order, with their steps, and contact none.")
@click.option(
    "--timeout",
    "timeout_seconds",
    type=click.IntRange(1, 86_400),
    metavar="SECONDS",
    help="The limit of each wait on a machine: for an earlier rollout, for a safe stop, and for catching up."
    f"  [default: {WAIT_SECONDS_DEFAULT}, extended while a copy advances]",
)
def rollout_command(directory: Path, names: tuple[str, ...], **options: Any) -> None:
    """Install or upgrade the machines over SSH.

    \b
    shardraft deploy rollout prod --found --wheel dist/shardraft-*.whl
    shardraft deploy rollout prod
    shardraft deploy rollout prod 10.0.0.3 --rejoin

    Copies each machine's directory with your ssh, and runs sudo shardraft deploy install there. It finishes one machine
    before the next, and stops at the first failure. Named machines are installed in the order given; otherwise the
    command chooses the order. It is safe to interrupt and to repeat. The health that it prints at the end does not
    affect the exit code.

    Name a machine by its address, or by a path such as prod/10.0.0.3. --force and --rejoin apply to every named
    machine, so --force with several hosts can stop the cluster.

    Unless you name them, the machines are installed in this order:

    \b
    1. Machines that the others may need for a quorum: one that has moved,
       one whose certificate was revoked, and an added host.
    2. A host whose last rollout failed or was interrupted.
    3. The other hosts, and then the learners, parents first.

    With --wheel, the learners come before the hosts of item 3, or else before the last host, because upgraded hosts
    may refuse older learners. With --found, the founders come first.

    The login must be root, or may run any command with sudo. Without a terminal, sudo must need no password. Without
    ConnectTimeout in ~/.ssh/config, ssh may wait for minutes for a machine that is down. Each machine needs systemd,
    tar and flock. For --wheel, it also needs python3 with venv, and a package index, which /etc/pip.conf may name. A
    compiled wheel fits one version of Python, one architecture, and a C library at least as new as its builder's. Each
    wheel gets its own environment in /opt/shardraft, and you can delete the others after a complete rollout.

    \b
    Exit codes:
      1    an installation has failed
      2    an argument, or an option of a service, is invalid
      3    ssh could not connect, or has lost its connection
      130  the rollout was interrupted
    """
    rollout = Rollout(directory, names, RolloutOptions(**options))
    machines = counted(len(rollout.remaining), "machine")
    # By default, SIGTERM would leave ssh running, and print no command for the rest.
    former_handler = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        rollout.run(print_done)
    except (ShardraftError, KeyboardInterrupt) as error:
        _print_rest(rollout, error)
        raise
    finally:
        signal.signal(signal.SIGTERM, former_handler)
    if options["dry_run"]:
        print_done("\nNo machine was contacted (--dry-run).")
    else:
        print_done(f"\nInstalled {machines}.")
        with suppress(KeyboardInterrupt):  # Only the installations decide the exit code.
            _print_health(directory)


def _print_rest(rollout: Rollout, error: BaseException) -> None:
    if not rollout.remaining:
        return
    failed, *later = rollout.remaining
    click.echo(f"\nThe rollout stopped at {failed.manifest.address}. To continue it, run:", err=True)
    click.echo(f"  {rollout.command_for(rollout.remaining)}", err=True)
    if later and isinstance(error, Unavailable):
        click.echo("If that machine is down, omit its address, and roll it out when it is back.", err=True)
    elif later and isinstance(error, ShardraftError):
        # On the command above, --force would restart all remaining hosts at once.
        click.echo("If the error asks for --force or --rejoin, first run this command with that option:", err=True)
        click.echo(f"  {rollout.command_for([failed])}", err=True)


def _print_health(directory: Path) -> None:
    try:
        operator = read_description(directory).operator
    except InvalidArgument:
        operator = None  # Named machines need only their own directories.
    if operator is None:
        print_done(f"The cluster's health was not checked, because {directory} has no client with the role admin.")
        return
    print_done("== shardraft health")
    # The variable would take precedence over the client's endpoints, and may name another cluster.
    variables = {name: value for name, value in os.environ.items() if name != "SHARDRAFT_ENDPOINT"}
    command = [sys.executable, "-P", "-m", "shardraft", "health", f"--certificates={directory / operator.name}"]
    if subprocess.run(command, env=variables, stdin=subprocess.DEVNULL, check=False).returncode:
        print_done("The installations have succeeded, but this computer does not see a healthy cluster yet.")
