"""``shardraft backup`` and ``shardraft restore``: a running cluster into one file, and a new cluster from that."""

from __future__ import annotations

import shlex
import sys
import time
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import click

from shardraft.cli.common import Target, host_count, json_of, peer, print_done, target_of, target_options
from shardraft.cli.inventory import Inventory, take_inventory
from shardraft.cli.terminal import progress
from shardraft.config import Limits
from shardraft.errors import ShardraftError, StorageError, Unavailable, Unimplemented
from shardraft.local.layout import Wish, settle
from shardraft.reporting import line_of
from shardraft.requests import Consistency, ReadReply, ReadRequest
from shardraft.server.config_file import read_config
from shardraft.shards.shard_map import HostPlace, Shard
from shardraft.storage.backup_file import Backup, BackupWriter, read_backup, writing_backup
from shardraft.storage.restore import Restore, check_vacant, discard, finish
from shardraft.types import NO_HOST, Endpoint, HostId, Index

_PAUSE_SECONDS: Final = 0.2
"""Between two searches for a leader."""
_READ_MS: Final = 2_000


def wall_us() -> int:
    """The time of day."""
    return time.time_ns() // 1000


def checked_backup(path: Path) -> Backup:
    """Read a whole backup, with progress."""
    with progress("checking", path.stat().st_size) as advance:
        return read_backup(path, advance)


def taken_at(backup: Backup) -> str:
    return f"{datetime.fromtimestamp(backup.taken_us / 1e6, UTC):%Y-%m-%dT%H:%M:%SZ}"


def _say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


# Backup.


@click.command("backup")
@click.argument("path", type=click.Path(dir_okay=False, path_type=Path), metavar="FILE")
@click.option("--check", is_flag=True, help="Make none: check that FILE is whole, and say what is in it.")
@click.option("--stale", is_flag=True, help="Ask no leader: take what the replicas that answer know to be committed.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@target_options
def backup_command(
    path: Path, check: bool, stale: bool, as_json: bool, endpoints: tuple[str, ...], timeout_seconds: float
) -> int:
    """Save a running cluster in one file, from which "shardraft restore" makes a new one.

    \b
    shardraft backup monday.backup
    shardraft backup --check monday.backup

    Each shard is saved as of one index, with every write that was acknowledged before the command began. Reads and
    writes go on meanwhile. FILE is replaced only by a backup that was read back from the disk and found whole.
    """
    if str(path) == "-" or (path.exists() and not path.is_file()):
        raise click.UsageError("FILE must be an ordinary file: a backup is read back before it counts")
    backup = checked_backup(path) if check else _back_up(path, target_of(endpoints, timeout_seconds), stale=stale)
    keys = sum(saved.keys for saved in backup.shards)
    cluster = backup.shard_map.cluster_id.hex()
    shards = [
        {
            "shard": each.state.shard,
            "index": each.state.last_applied,
            "revision": each.state.revision,
            "keys": each.keys,
        }
        for each in backup.shards
    ]
    value = {"file": str(path), "cluster": cluster, "taken": taken_at(backup), "bytes": backup.size_bytes, "keys": keys}
    print_done(
        json_of({**value, "shards": shards})
        if as_json
        else f"{path} is whole: {keys:,} keys in {len(shards)} shards, {backup.size_bytes / 1e6:,.1f} MB, "
        f"of cluster {cluster} at {taken_at(backup)}"
    )
    return 0


def _back_up(path: Path, target: Target, *, stale: bool) -> Backup:
    found = take_inventory(target)
    if found.outdated and not found.holdings:
        raise Unimplemented("the hosts run a program from before backups: upgrade one, or use shardraft export")
    try:
        with writing_backup(path, found.shard_map, wall_us()) as writer:
            for shard in found.shard_map.shards:
                found = _save_patiently(writer, shard, found, target, stale=stale)
            with progress("checking", writer.size_bytes) as advance:
                return writer.finish(advance)
    except ShardraftError:
        raise
    except OSError as error:
        raise StorageError(f"{path} cannot be written ({error.strerror}); no backup was made") from error


def _save_patiently(writer: BackupWriter, shard: Shard, found: Inventory, target: Target, *, stale: bool) -> Inventory:
    """Save one shard, through an election or a move to other hosts; the inventory by which that went well."""
    deadline = None
    while True:
        try:
            _save(writer, shard, found, stale=stale)
        except Unavailable:
            deadline = deadline or time.monotonic() + target.timeout_seconds
            if time.monotonic() >= deadline:
                raise
        else:
            return found
        time.sleep(_PAUSE_SECONDS)
        again = take_inventory(
            Target(tuple(each.endpoint for each in found.processes.values()), target.timeout_seconds)
        )
        found = again if again.shard_map.cluster_id == found.shard_map.cluster_id else found


def _save(writer: BackupWriter, shard: Shard, found: Inventory, *, stale: bool) -> None:
    held = [each for each in found.holdings if each.shard == shard.shard]
    newest = max((each.commit_index for each in held), default=0)
    leader, index = (NO_HOST, newest) if stale else _read_index(shard, found)
    failures = []
    # A follower has more time than the leader, and is nearer than a learner.
    for source in sorted(held, key=lambda each: (not each.replica, each.host == leader, -each.commit_index)):
        if stale and source.commit_index < index:
            continue
        name, before = found.name_of(source.host), writer.size_bytes
        try:
            with found.line_to(source.host) as line, progress(f"shard {shard.shard}", None) as advance:
                writer.add((reply.data for reply in line.fetch(shard.shard, index)), advance)
        except ShardraftError as error:
            failures.append(f"{name}: {line_of(error)}")
            continue
        size = (writer.size_bytes - before) / 1e6
        _say(f"shard {shard.shard} of {len(found.shard_map.shards)}: {size:,.1f} MB from {name}")
        return
    raise Unavailable(f"shard {shard.shard} cannot be saved ({'; '.join(failures) or 'no replica answers'})")


def _read_index(shard: Shard, found: Inventory) -> tuple[HostId, Index]:
    """The leader, and an index that is behind every acknowledged write: that of a linearizable read."""
    key = shard.key_range.start or b"\0"
    read = ReadRequest(1, shard.shard, found.shard_map.epoch, _READ_MS, Consistency.LINEARIZABLE, [key])
    voters = [each.host for each in found.holdings if each.shard == shard.shard and each.replica]
    for host in voters + found.outdated:
        with suppress(ShardraftError), found.line_to(host) as line:
            return host, line.ask(read, ReadReply).applied_index
    raise Unavailable(f"shard {shard.shard} has no leader; --stale saves what the replicas that are left hold")


# Restore.


@click.command("restore")
@click.argument("path", type=click.Path(exists=True, dir_okay=False, path_type=Path), metavar="FILE")
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, path_type=Path),
    required=True,
    metavar="DIR",
    help="An empty directory: that of the host with --id, else the one in which each host gets its own.",
)
@click.option("--id", "host", type=click.IntRange(1, 2**32 - 1), metavar="N", help="Restore this host only.")
@click.option("--ticket", metavar="TICKET", help="With --id: what the restore of the first host printed.")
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
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="The configuration of the hosts, if it changes the limits of disk or state.",
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def restore_command(path: Path, data_dir: Path, config_path: Path | None, as_json: bool, **wanted: Any) -> int:
    """Make the data directories of a new cluster from a backup. On one machine:

    \b
    shardraft restore monday.backup --data-dir restored
    shardraft dev --data-dir restored

    On several, the first restore prints a ticket for the others. Then start each host with the command line it had:

    \b
    shardraft restore monday.backup --id 1 --data-dir /var/lib/shardraft
    shardraft restore monday.backup --id 2 --data-dir /var/lib/shardraft --ticket TICKET

    The cluster has a new id, so hosts, learners and clients of the old one cannot mix with it. Keys keep their
    revisions, and new revisions are far above all that were ever given out.
    """
    _check_options(**wanted)
    limits = Limits() if config_path is None else read_config(config_path).limits
    host, ticket, peers = wanted["host"], wanted["ticket"], wanted["peers"]
    is_local = host is None and not peers
    if host is not None or not any(data_dir.glob("host-*/restoring")):
        check_vacant(data_dir)
    backup = checked_backup(path)
    if is_local:
        partitioning = backup.shard_map.partitioning.name.lower()
        layout = settle(data_dir, Wish(wanted["hosts"], len(backup.shards), partitioning=partitioning))
        peers = [(place.host, place.endpoint) for place in layout.hosts]
    places = [HostPlace(number, str(endpoint)) for number, endpoint in sorted(peers)] or list(backup.shard_map.hosts)
    ids = [place.host for place in places]
    if host is not None and host not in ids:
        raise click.UsageError(f"--id {host} is none of the hosts {', '.join(map(str, ids))}; --peer names others")
    now_us = wall_us()
    restore = (
        Restore.draw(backup, places, now_us) if ticket is None else Restore.of_ticket(backup, places, ticket, now_us)
    )
    directories = {host: data_dir} if host is not None else {each: data_dir / f"host-{each}" for each in ids}
    _fill(restore, directories, limits)
    if as_json:
        value = {"cluster": restore.cluster_id.hex(), "ticket": restore.ticket, "start": restore.start}
        print_done(json_of({**value, "hosts": [{"id": n, "data_dir": str(at)} for n, at in directories.items()]}))
        return 0
    print_done(f"restored the backup of {taken_at(backup)} in {data_dir}, as cluster {restore.cluster_id.hex()}")
    if is_local:
        print_done(f"start it with: shardraft dev --data-dir {shlex.quote(str(data_dir))}")
    elif ticket is None and len(directories) < len(ids):
        others = ", ".join(str(each) for each in ids if each != host)
        print_done(f"restore the other hosts ({others}) in the same way, with: --ticket {restore.ticket}")
    return 0


def _check_options(
    host: HostId | None, ticket: str | None, peers: tuple[tuple[HostId, Endpoint], ...], hosts: int | None
) -> None:
    if ticket is not None and host is None:
        raise click.UsageError("a --ticket is for one host of several: name it with --id")
    if hosts is not None and (peers or host is not None):
        raise click.UsageError("--hosts is for a cluster of shardraft dev; name the hosts of another with --peer")
    if len(dict(peers)) != len(peers):
        raise click.UsageError("--peer names a host twice")


def _fill(restore: Restore, directories: dict[HostId, Path], limits: Limits) -> None:
    """All of them or none."""
    try:
        for host, directory in directories.items():
            size_bytes = restore.bytes_on(host)
            with progress(f"host {host}", size_bytes) as advance:
                restore.fill(directory, host, limits, advance)
            _say(f"host {host}: {size_bytes / 1e6:,.1f} MB in {directory}")
    except BaseException:
        for directory in directories.values():
            with suppress(OSError, StorageError):
                discard(directory)
        raise
    for directory in directories.values():
        finish(directory)
