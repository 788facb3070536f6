"""``shardraft deploy install``: install a machine's directory, and start its services."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from shardraft.admin.copies import WAIT_SECONDS_DEFAULT
from shardraft.cli.common.environment import EnvironmentCommand
from shardraft.cli.common.output import print_done, print_json
from shardraft.cli.common.parameters import json_flag
from shardraft.cli.common.paths import UserPath
from shardraft.deploy.environment_file import read_environment
from shardraft.deploy.manifest import CONFIG_DIR, Manifest
from shardraft.errors import InvalidArgument


@click.command("install")
@click.argument("directory", type=UserPath(exists=True, file_okay=False, path_type=Path), metavar="DIR")
@click.option(
    "--found",
    is_flag=True,
    help="Let this machine found the cluster, once. A majority of the original machines needs it. A repeat is ignored.",
)
@click.option(
    "--rejoin",
    is_flag=True,
    help="Let this machine rejoin the cluster once, after it has lost its data. After a restore, also move the "
    "directory of a stranded learner or archiver aside.",
)
@click.option("--dry-run", is_flag=True, help="Print every step, and change nothing.")
@click.option(
    "--force",
    is_flag=True,
    help="Skip the waits: restart even if that stops the cluster, and return at once. Also accept an older copy of the "
    "directory, and an address that is forwarded to this machine.",
)
@click.option(
    "--timeout",
    "timeout_seconds",
    type=click.IntRange(1, 86_400),
    metavar="SECONDS",
    help="The limit of each wait: for a safe stop, and for the machine to catch up."
    f"  [default: {WAIT_SECONDS_DEFAULT}, extended while a copy advances]",
)
@json_flag("Print the steps and the outcome as JSON.")
def install_command(directory: Path, as_json: bool, **options: Any) -> None:
    """Install this machine's directory, and start its service.

    \b
    sudo shardraft deploy install 10.0.0.1 --found
    sudo shardraft deploy install 10.0.0.4

    Creates the user shardraft, copies the files to /etc/shardraft, and by default keeps the data in
    /var/lib/shardraft. Run it again after each update: it reloads new certificates, and restarts the service only when
    the cluster can spare this machine. It never deletes data.

    The exit code is 0 if the service is up and has caught up, or only awaits its peers. It is 1 if the service has
    stopped or a wait has timed out, and 2 if the new options are invalid. In these cases the service keeps or gets
    back its former options, but new revocations are installed.

    The command refuses a shardraft or a Python that the service could not execute, such as one in a home directory or
    in /tmp. It also refuses the directory of another cluster or machine, certificates that would not work, and a
    machine that was set up by hand and not adopted.

    A cloud machine's public address is usually on none of its interfaces. For such an address, add --force the first
    time. The service then listens on all interfaces, and advertises the address. With several processes or the
    archiver, the machine must be able to reach that address itself.

    After deploy update --data-dir, a machine that has data keeps using the old directory, with a warning. Stop the
    service, move the directory, and install again. The command creates the directories of --data-dir and
    --archive-dir, and lets all users list their parents.

    Without systemd, the command changes nothing, exits with 1, and prints the commands for Docker or another
    supervisor. Write a permit with the word found only for the cluster's first start, because a second one could start
    a second cluster.
    """
    from shardraft.deploy.installing.install import Installation, InstallOptions
    from shardraft.deploy.installing.program import running_program
    from shardraft.deploy.installing.system import System

    steps: list[str] = []

    def report(line: str) -> None:
        steps.append(line)
        with suppress(OSError):  # A lost connection must not stop the command between two files that belong together.
            if as_json or line.startswith("warning:"):
                click.echo(line, err=True)
            else:
                print_done(line)

    installation = Installation(directory, InstallOptions(program=running_program(), **options), System(), report)
    options_error = ""
    try:
        for warning in _check_service_options(directory, installation.manifest):
            report(f"warning: {warning}")
    except InvalidArgument as error:
        options_error = str(error).rstrip(".")
    outcome = installation.run(options_error)
    if as_json:
        print_json({"id": installation.manifest.id, "steps": steps, "outcome": outcome})
    else:
        print_done(outcome)


def _before_installation(value: str, directory: Path) -> str:
    """Return where the file that an option names is now: in ``directory``, unless only the machine has it."""
    copied = value.replace(f"{CONFIG_DIR}/", f"{directory.absolute()}/")
    return value if os.path.exists(value) and not os.path.exists(copied) else copied


def _check_service_options(directory: Path, manifest: Manifest) -> list[str]:
    """Parse the service's options and settings as the service will, so that a typing error stops no running host.

    Returns a warning for each variable that matches no option.
    """
    from shardraft.cli.serve import config_of, host_command, learner_command

    path, command = directory / manifest.environment_file, host_command if manifest.role == "host" else learner_command
    variables = {name: _before_installation(value, directory) for name, value in read_environment(path).items()}
    own = dict(os.environ)
    os.environ.clear()
    try:
        os.environ.update(variables)
        with command.make_context(manifest.role, ["--id", str(manifest.id), "--data-dir", "/"]) as context:
            config_of(context.params["config_path"], manifest.processes, is_learner=manifest.role == "learner")
        assert isinstance(command, EnvironmentCommand)
        return [f"{path}: {name} has no effect; {advice}" for name, advice in command.unknown_variables().items()]
    except click.UsageError as error:
        raise InvalidArgument(f"{path}: {error.format_message()}") from None
    finally:
        os.environ.clear()
        os.environ.update(own)
