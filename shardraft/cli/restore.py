"""``shardraft restore``: create the data directories of a new cluster from a backup."""

from __future__ import annotations

import os
import shlex
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from shardraft.cli.backup import checked_backup, taken_at
from shardraft.cli.common.output import json_of, print_done
from shardraft.cli.common.parameters import host_count, json_option, peer, positive_id
from shardraft.cli.common.paths import UserPath
from shardraft.cli.common.progress import logged_progress
from shardraft.cli.common.selecting import single_option
from shardraft.cli.common.sources import warn_if_stale
from shardraft.config import Limits
from shardraft.errors import StorageError
from shardraft.local.layout import LOOPBACK, LayoutOptions, ensure_layout
from shardraft.local.sizes import PROCESSES_MAX
from shardraft.reporting import named, size_in_words
from shardraft.server.startup.config_file import read_config
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.parts import ID_STEP
from shardraft.shards.shard_map import HostAddress
from shardraft.storage.directory import data_directory_in
from shardraft.storage.ownership import ROOT, inherit_owner, nearest_existing
from shardraft.storage.restore import Restore, check_vacant, discard, finish
from shardraft.storage.restore_placement import crowded_shards
from shardraft.storage.siblings import process_endpoints, process_ids, sibling_directories, sibling_directory
from shardraft.storage.used_tickets import check_ticket_unused
from shardraft.types import NO_HOST, Endpoint, HostId

_LOCAL_HOST: Final = 1
"""The id of the only host of a local store."""
_LOCAL_ENDPOINT: Final = Endpoint(LOOPBACK, 1)
"""A placeholder until the store's first start. The backup's address could lead clients to the original cluster."""


@click.command("restore")
@click.argument("path", type=UserPath(exists=True, dir_okay=False, allow_dash=True, path_type=Path), metavar="FILE")
@click.option(
    "--data-dir",
    type=UserPath(file_okay=False, path_type=Path),
    required=True,
    metavar="DIR",
    help="An empty directory. Without --id, each host gets a subdirectory in it.",
)
@click.option("--local", is_flag=True, help="Restore as a local store: DIR is the path to give to open_local.")
@single_option("--id", "host", type=positive_id, metavar="N", help="Restore this host only.")
@click.option(
    "--processes",
    type=click.IntRange(1, PROCESSES_MAX),
    metavar="N",
    help="As for shardraft host: --id and each --peer stand for a machine with this many hosts.  [default: 1]",
)
@click.option("--ticket", metavar="TICKET", help="With --id: the restore ticket printed for the first host.")
@click.option(
    "--peer",
    "peers",
    type=peer,
    multiple=True,
    metavar="ID=HOST:PORT",
    help="A host of the new cluster; give all of them.  [default with --id: the hosts of the backup]",
)
@click.option("--hosts", type=host_count, metavar="1|3|5", help="Hosts of a cluster for shardraft dev.  [default: 3]")
@click.option(
    "--config",
    "config_path",
    type=UserPath(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="The configuration of the hosts, if it changes the limits of disk or state.",
)
@json_option
def restore_command(
    path: Path, data_dir: Path, config_path: Path | None, as_json: bool, local: bool, **wanted: Any
) -> int:
    """Make the data directories of a new cluster from a backup. On one machine:

    \b
    shardraft restore monday.backup --data-dir restored
    shardraft dev --data-dir restored

    On several, the first restore prints a ticket for the others. Then start each host with the command line it had:

    \b
    shardraft restore monday.backup --id 1 --data-dir /var/lib/shardraft/1
    shardraft restore monday.backup --id 2 --data-dir /var/lib/shardraft/2 --ticket TICKET

    A host that has started from a ticket is not restored from it again, if a file used-ticket-* beside DIR, or its
    former directory there, shows that start.

    For open_local("shop"):

    \b
    shardraft restore monday.backup --local --data-dir shop

    The cluster has a new id, so hosts, learners and clients of the old one cannot mix with it. Keys keep their
    revisions, and new revisions are far above all that were ever given out.

    If root restores into a directory of another user, the files get that owner.

    If FILE is -, the backup is read from standard input into a temporary file in TMPDIR.
    """
    _check_options(local, **wanted)
    given = data_dir
    if local and data_directory_in(given) == given:
        check_vacant(given)
    if (data_dir := data_directory_in(given, is_embedded=local)) != given and not any(wanted.values()):
        local, wanted["host"] = True, _LOCAL_HOST
    limits = Limits() if config_path is None else read_config(config_path).limits
    host, ticket, peers, processes = wanted["host"], wanted["ticket"], wanted["peers"], wanted["processes"] or 1
    is_for_dev = host is None and not peers
    if host is not None or not any(data_dir.glob("host-*/restoring")):
        check_vacant(data_dir, host or NO_HOST)
    backup = checked_backup(path)
    warn_if_stale(backup, KeyRange())
    existing = nearest_existing(data_dir)
    if data_dir != given:
        given.mkdir(mode=0o700, parents=True, exist_ok=True)
    if is_for_dev:
        partitioning = backup.shard_map.partitioning.name.lower()
        layout = ensure_layout(data_dir, LayoutOptions(wanted["hosts"], len(backup.shards), partitioning=partitioning))
        peers = [(node.host, node.endpoint) for node in layout.hosts]
    elif local:
        peers = [(_LOCAL_HOST, _LOCAL_ENDPOINT)]
    addresses = _addresses(peers, processes) or list(backup.shard_map.hosts)
    ids = [node.host for node in addresses]
    if host is not None and host not in ids:
        raise click.UsageError(
            f"--id {host} is not one of the hosts {', '.join(map(str, ids))}; name other hosts with --peer"
        )
    now_us = time.time_ns() // 1000
    restore = (
        Restore.generate(backup, addresses, now_us)
        if ticket is None
        else Restore.from_ticket(backup, addresses, ticket, now_us)
    )
    directories = _directories(data_dir, restore, host, processes)
    if host is not None and ticket is not None:
        check_ticket_unused(data_dir, restore.cluster_id, host)
    if host is not None and (processes > 1 or not peers):
        _check_count(restore, host, processes)
    _fill(restore, directories, limits, partial(inherit_owner, existing, data_dir.resolve()))
    if not is_for_dev:
        _report_owner(given)
    _warn_of_placement(restore)
    if as_json:
        value = {"cluster": restore.cluster_id.hex(), "ticket": restore.ticket, "start": restore.start}
        print_done(json_of({**value, "hosts": [{"id": n, "data_dir": str(at)} for n, at in directories.items()]}))
        return 0
    print_done(f"restored the backup of {taken_at(backup)} in {data_dir}, as cluster {restore.cluster_id.hex()}")
    if is_for_dev:
        print_done(f"start it with: shardraft dev --data-dir {shlex.quote(str(data_dir))}")
    elif local:
        print_done(f"open it with: shardraft.open_local({str(given)!r})")
    elif ticket is None and len(directories) < len(ids):
        others = ", ".join(str(each) for each in _machines(ids, processes) if each != host)
        print_done(f"restore the other hosts ({others}) in the same way, with: --ticket {restore.ticket}")
    return 0


def _check_options(
    local: bool,
    host: HostId | None,
    ticket: str | None,
    peers: tuple[tuple[HostId, Endpoint], ...],
    hosts: int | None,
    processes: int | None,
) -> None:
    if processes and host is None and not peers:
        raise click.UsageError("--processes is for the machines of a cluster: name them with --id or --peer")
    if local and any((host, ticket, peers, hosts)):
        raise click.UsageError("--local cannot be combined with --id, --ticket, --peer or --hosts")
    if ticket is not None and host is None:
        raise click.UsageError("a --ticket is for one host of several: name it with --id")
    if hosts is not None and (peers or host is not None):
        raise click.UsageError("--hosts is for a cluster of shardraft dev; name the hosts of another with --peer")
    if len(dict(peers)) != len(peers):
        raise click.UsageError("--peer names a host twice")


def _addresses(peers: Sequence[tuple[HostId, Endpoint]], processes: int) -> list[HostAddress]:
    """Return the hosts of ``--peer`` and their siblings. A list that names a sibling is already complete."""
    ids = [host for host, _ in peers]
    count = processes if _machines(ids, processes) == ids else 1
    addresses = [
        HostAddress(host, str(address))
        for first, endpoint in peers
        for host, address in zip(process_ids(first, count), process_endpoints(endpoint, count), strict=True)
    ]
    if count > 1 and len({each.endpoint for each in addresses}) < len(addresses):
        raise click.UsageError(f"each --peer needs {count} consecutive ports, and they overlap: choose other ports")
    return sorted(addresses, key=lambda each: each.host)


def _machines(ids: list[HostId], processes: int) -> list[HostId]:
    """Return ``ids`` without those of siblings."""
    return [host for host in ids if processes == 1 or host < ID_STEP or host % ID_STEP not in ids]


def _directories(data_dir: Path, restore: Restore, host: HostId | None, processes: int) -> dict[HostId, Path]:
    """Return the directory of each host to restore. Any other sibling joins at its first start."""
    ids, placed = [each.host for each in restore.hosts], {each.host for each in restore.placed_hosts}
    machines = {host: data_dir} if host else {each: data_dir / f"host-{each}" for each in _machines(ids, processes)}
    directories = dict(machines)
    if processes > 1:
        for first, directory in machines.items():
            for existing in sibling_directories(directory, first).values():
                check_vacant(existing)
            siblings = [each for each in ids if each != first and each % ID_STEP == first]
            # The directory of a drained sibling beyond the count would make the machine refuse to start.
            siblings = [each for each in siblings if each // ID_STEP < processes or each in placed]
            directories |= {each: sibling_directory(directory, each) for each in siblings}
    return directories


def _check_count(restore: Restore, host: HostId, processes: int) -> None:
    """Refuse a count that would leave out a sibling of ``host`` to which the restore assigns replicas."""
    old, started = restore.backup.shard_map, process_ids(host, processes)
    for address in reversed(restore.placed_hosts):
        other = address.host
        if other % ID_STEP != host or other in started:
            continue
        # Without the option, such an id may also belong to an ordinary host elsewhere.
        ports = [each.endpoint.rpartition(":")[2] for each in restore.hosts if each.host in (host, other)]
        is_next_port = all(map(str.isdecimal, ports)) and int(ports[1]) - int(ports[0]) == other // ID_STEP
        if processes > 1 or (is_next_port and old.domain_of(other) == old.domain_of(host)):
            raise click.UsageError(
                f"host {other} also runs on the machine of host {host}: give --processes {other // ID_STEP + 1}, "
                "or name the hosts of the new cluster with --peer"
            )


def _fill(restore: Restore, directories: dict[HostId, Path], limits: Limits, set_owner: Callable[[], None]) -> None:
    """Restore the data directory of each host. If one fails, the restored data of all of them is discarded."""
    try:
        for host, directory in directories.items():
            size_bytes = restore.bytes_on(host)
            with logged_progress(f"host {host}", size_bytes) as advance:
                restore.fill(directory, host, limits, advance)
            print(f"host {host}: {size_in_words(size_bytes)} in {directory}", file=sys.stderr)
        set_owner()
    except BaseException:
        for directory in directories.values():
            with suppress(OSError, StorageError):
                discard(directory)
        with suppress(OSError):
            set_owner()  # The directory's owner must be able to run the restore again.
        raise
    for directory in directories.values():
        finish(directory)


def _warn_of_placement(restore: Restore) -> None:
    if crowded := crowded_shards(restore.shard_map):
        warning = f"one machine holds a majority of the voters of {named('shard', crowded)}"
        print(f"warning: {warning}; run shardraft health once the cluster has started", file=sys.stderr)
    if len(restore.hosts) > 1 and (reduced := restore.reduced_shards()):
        warning = f"there are too few hosts for the former number of voters of {named('shard', reduced)}"
        print(f"warning: {warning}; to return to it, add hosts and run shardraft member add", file=sys.stderr)


def _report_owner(data_dir: Path) -> None:
    """If root ran the restore, say who owns the files, because no other user can start a host from them."""
    if os.geteuid() != ROOT:
        return
    if (owner := data_dir.stat().st_uid) == ROOT:
        advice = f"root; if the host runs as another user, run: chown -R USER: {shlex.quote(str(data_dir))}"
    else:
        advice = f"user {owner}, like the directory that contains them"
    print(f"the restored files belong to {advice}", file=sys.stderr)
