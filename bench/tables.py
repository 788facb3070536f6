"""Measures published tables again with their recorded commands, and publishes each result at once (``make tables``).

Without names, it measures the tables of earlier releases, so a second run resumes an interrupted one. A named table is
always measured. Tables that share a command are measured together.
"""

from __future__ import annotations

import argparse
import shlex
import subprocess
import sys
import time
from contextlib import suppress

import shardraft
from bench import publish
from bench.harness.launching import find_program
from bench.harness.saved import DEFAULT_OUT, Table, saved_path
from bench.peers.__main__ import OTHERS
from bench.peers.ports import NotInstalled
from bench.systems import all_systems

Tables = dict[str, Table]


def select_commands(published: Tables, names: list[str]) -> dict[str, Tables]:
    """Return the commands to run, each with all the tables that record it."""
    wanted = names or [name for name, table in published.items() if table.version != shardraft.RELEASE]
    commands = [published[name].command for name in wanted]
    return {each: {name: table for name, table in published.items() if table.command == each} for each in commands}


def missing_programs(command: str, tables: Tables) -> list[str]:
    """Return a message for each program that ``command`` needs and that is not installed.

    Most benchmarks would skip a missing system, and their incomplete table would be refused only after the whole run.
    """
    labels = [label for table in tables.values() for label in (*table.header, *(row[0] for row in table.rows))]
    text = " ".join(map(str, labels)).lower()
    arguments = shlex.split(command)
    if "bench.peers" in arguments:
        messages = []
        for peer in [peer for name, peer in OTHERS.items() if name in text]:
            try:
                peer()
            except NotInstalled as error:
                messages.append(str(error))
        return messages
    messages = [reason for name, system in all_systems().items() if name in text and (reason := system.missing())]
    if "bench.http_comparison" in arguments and find_program("h2load") is None:
        messages.append("h2load is not installed (Debian nghttp2-client)")
    return messages


def measure_and_publish(command: str, tables: Tables) -> None:
    """Run ``command`` with this interpreter, and publish its tables. Raises ``Unpublishable``."""
    paths = {name: saved_path(name, DEFAULT_OUT) for name in tables}
    for path in paths.values():
        path.unlink(missing_ok=True)  # The result of an earlier run must not pass for a new one.
    process = subprocess.Popen([sys.executable, *shlex.split(command)[1:]])
    try:
        process.wait()
    finally:
        process.wait()  # Ctrl-C reaches the benchmark too, which then needs time to stop its servers.
    if process.returncode:
        raise publish.Unpublishable(f"`{command}` exited with code {process.returncode}")
    for name, path in paths.items():
        if not path.exists():
            raise publish.Unpublishable(f"`{command}` did not save the table {name!r}")
        if (build := Table.read(path).build) != "compiled":
            raise publish.Unpublishable(f"the measured build is {build}: use `make tables`")
    publish.publish_tables(list(tables), DEFAULT_OUT)


def make_command(names: list[str]) -> str:
    return f"make tables TABLES={shlex.quote(' '.join(names))}"


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.tables", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="TABLE", help="default: the tables of earlier releases")
    names = parser.parse_args(arguments).names
    published = {path.stem: Table.read(path) for path in sorted(publish.RESULTS.glob("*.json"))}
    if unknown := [name for name in names if name not in published]:
        parser.error(f"there is no table {unknown[0]!r}; the tables are: {', '.join(published)}")
    commands = select_commands(published, names)
    if not commands:
        print(f"All tables measure version {shardraft.RELEASE}. To measure one again, run: make tables TABLES=NAME")
        return 0
    unpublished = [name for tables in commands.values() for name in tables]
    total, failures = len(unpublished), {}
    for command, tables in commands.items():
        if missing := missing_programs(command, tables):
            failures[command] = "; ".join(missing)
            print(f"Skipping {', '.join(tables)}: {failures[command]}", flush=True)
    runnable = {command: tables for command, tables in commands.items() if command not in failures}
    with suppress(KeyboardInterrupt):
        for number, (command, tables) in enumerate(runnable.items(), 1):
            print(f"\n[{number}/{len(runnable)}] {time.strftime('%H:%M')} Measuring {', '.join(tables)}: {command}")
            if names:  # Only this line records the progress of named tables, if this process is killed.
                print(f"To resume from here, run: {make_command(unpublished)}")
            sys.stdout.flush()
            try:
                measure_and_publish(command, tables)
                unpublished = [name for name in unpublished if name not in tables]
            except publish.Unpublishable as error:
                failures[command] = str(error)
                print(f"FAILED {', '.join(tables)}: {error}")
    print(f"\nPublished {total - len(unpublished)} of {total} tables. Check that the sentences around them still hold.")
    for command, reason in failures.items():
        print(f"FAILED {', '.join(commands[command])}: {reason}")
    if unpublished:
        print(f"To measure the rest, run: {make_command(unpublished)}")
    return 1 if unpublished else 0


if __name__ == "__main__":
    sys.exit(main())
