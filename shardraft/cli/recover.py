"""``shardraft recover``: the last resort of a cluster that lost the majority of a shard for good."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import attrs
import click

from shardraft.admin.recover import Revival, plan_revivals
from shardraft.cli.backup import checked_backup, taken_at, wall_us
from shardraft.cli.common import Target, target_of, target_options
from shardraft.cli.inventory import Inventory, take_inventory
from shardraft.cli.operating import Done, Report
from shardraft.cli.terminal import progress
from shardraft.errors import Conflict, InvalidArgument, ShardraftError, Unavailable, Unimplemented
from shardraft.requests import PlaceReply, PlaceRequest
from shardraft.requests.recovery import FenceRequest, Holding, RescueReply, StageRequest
from shardraft.storage.backup_file import Backup
from shardraft.types import NO_HOST, HostId


def host_ids(text: str) -> tuple[HostId, ...]:
    """The type of ``--lost``."""
    parts = [part.strip() for part in text.split(",")]
    if not all(part.isdecimal() and 0 < int(part) < 2**32 for part in parts):
        raise click.BadParameter(f"{text} is not a list of host ids, as 2,3")
    return tuple(map(int, parts))


@click.command("recover")
@click.option(
    "--lost",
    type=host_ids,
    multiple=True,
    metavar="ID[,...]",
    help="The hosts that are gone for good. Without it nothing changes, and the plan is printed.",
)
@click.option(
    "--backup",
    "path",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="A backup of this cluster, for shards of which it holds more than any replica that is left.",
)
@click.option("--allow-empty", is_flag=True, help="Let a shard of which nothing is left begin without keys.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@target_options
def recover_command(
    lost: tuple[tuple[HostId, ...], ...],
    path: Path | None,
    allow_empty: bool,
    as_json: bool,
    endpoints: tuple[str, ...],
    timeout_seconds: float,
) -> int:
    """Bring back the shards whose majority is gone for good. Acknowledged writes may be lost.

    \b
    shardraft recover              say what would be done, and what may be lost
    shardraft recover --lost 2,3   do it

    All hosts that are left must run. Each shard without a majority goes on from the replica that holds most, also if
    that is a learner's; all other shards are left alone. The lost hosts are never let in again: if one of them can
    still be started, do that instead, and nothing is lost. After an interruption, run the command again.
    """
    target, report = target_of(endpoints, timeout_seconds), Report(as_json=as_json)
    named = sorted({host for hosts in lost for host in hosts})
    backup = None if path is None else checked_backup(path)
    found = take_inventory(target)
    revivals = _plan(found, backup)
    if revivals and found.silent_learners:
        silent = _listed(found.silent_learners)
        print(f"learners {silent} do not answer and may hold more: start them first, if you can", file=sys.stderr)
    if not revivals:
        advice = "; shardraft member replaces a host that is gone" if found.silent else ""
        report.say(f"every shard has its majority, so nothing is recovered{advice}")
    elif not named:
        for revival in revivals:
            report.done(_told(revival, found, backup, is_done=False))
        _say_left_alone(found, revivals, report)
        report.say(
            f"nothing was changed; if the silent hosts are gone for good, add: --lost {_listed(found.silent)}"
            if found.silent
            else "nothing was changed; every host answers: stop those whose replicas are damaged, and name them --lost"
        )
    else:
        _check(found, revivals, named, allow_empty=allow_empty)
        _bar(found, named)
        report.say(f"barred for good: hosts {_listed(named)}")
        _recover(found, backup, named, report, allow_empty=allow_empty)
    return report.end()


def _listed(numbers: Sequence[int]) -> str:
    return ",".join(map(str, numbers))


def _plan(found: Inventory, backup: Backup | None) -> list[Revival]:
    if not found.hosts:
        raise Unavailable("only learners answer: save what they hold with shardraft backup --stale, and restore that")
    if found.outdated:
        raise Unimplemented(f"hosts {_listed(found.outdated)} run an older program: start them with this one first")
    holdings = found.holdings
    if backup is not None:
        if backup.shard_map.cluster_id != found.shard_map.cluster_id:
            raise InvalidArgument(f"{backup.path} is a backup of another cluster")
        holdings += _holdings_of(backup, found)
    return plan_revivals([shard.shard for shard in found.shard_map.shards], holdings, found.hosts, wall_us())


def _holdings_of(backup: Backup, found: Inventory) -> Iterator[Holding]:
    for saved in backup.shards:
        state, shard = saved.state, found.shard_map.shard_by_id(saved.state.shard)
        if shard is not None and shard.key_range == state.key_range:
            lineage, term, index = int.from_bytes(state.lineage, "big"), state.last_applied_term, state.last_applied
            yield Holding(NO_HOST, state.shard, lineage, term, index, index, state.revision, state.last_replica)


def _check(found: Inventory, revivals: list[Revival], lost: list[HostId], *, allow_empty: bool) -> None:
    """The operator has said of every host that it is lost, unless it answers."""
    for host in lost:
        if host in found.processes:
            raise Conflict(f"{found.name_of(host)} answers at {found.processes[host].endpoint}, so it is not lost")
        if host not in found.silent:
            raise InvalidArgument(f"this cluster has no host {host}")
    for host in found.silent:
        if host not in lost:
            raise Conflict(f"host {host} does not answer and may hold most: start it, or name it with --lost as well")
    empty = [revival.request.shard for revival in revivals if revival.source is None]
    if empty and not allow_empty:
        raise Conflict(
            f"nothing is left of shards {_listed(empty)}: give a learner as a further --endpoint, a --backup, "
            "or --allow-empty"
        )


def _bar(found: Inventory, lost: list[HostId]) -> None:
    """Nobody bars a host that one of them can still reach."""
    for is_trial in (True, False):
        for host in found.hosts:
            with found.line_to(host) as line:
                line.ask(FenceRequest(1, tuple(lost), is_trial), RescueReply)


def _recover(
    before: Inventory, backup: Backup | None, lost: list[HostId], report: Report, *, allow_empty: bool
) -> None:
    # Only now can nothing more arrive from the lost hosts.
    found = take_inventory(Target(tuple(each.endpoint for each in before.processes.values()), before.timeout_seconds))
    for host in before.processes:
        if host not in found.processes:
            raise Unavailable(f"{before.name_of(host)} fell silent and may hold most: start it, then try again")
    revivals = _plan(found, backup)
    _check(found, revivals, lost, allow_empty=allow_empty)
    for revival in revivals:
        try:
            _revive(revival, found, backup)
        except ShardraftError as error:
            report.failed(f"shard {revival.request.shard}", {"shard": revival.request.shard}, error)
        else:
            report.done(_told(revival, found, backup, is_done=True))
    _say_left_alone(found, revivals, report)
    if report.exit_code:
        report.say("run the command again for the shards that failed")
        return
    if len(revivals) == len(found.shard_map.shards):
        _forget(found, lost)
    report.say("these shards have fewer replicas than before: start new hosts, under new ids, with --join")


def _revive(revival: Revival, found: Inventory, backup: Backup | None) -> None:
    request, source = revival.request, revival.source
    with found.line_to(revival.host) as line:
        if source is not None and source.host != revival.host:
            with progress(f"shard {request.shard}", None) as advance:
                for number, chunk in enumerate(_snapshot(source, found, backup)):
                    line.ask(StageRequest(1, request.shard, number, chunk.data), RescueReply)
                    request = attrs.evolve(request, staged_index=chunk.index, staged_term=chunk.term)
                    advance(len(chunk.data))
        line.ask(request, RescueReply)


def _snapshot(source: Holding, found: Inventory, backup: Backup | None) -> Iterator[RescueReply]:
    if source.host != NO_HOST:
        with found.line_to(source.host) as line:
            yield from line.fetch(source.shard, source.last_index)
        return
    assert backup is not None, "it is on no host"
    saved = next(each for each in backup.shards if each.state.shard == source.shard)
    for data in backup.chunks_of(saved):
        yield RescueReply(0, (), source.last_index, source.last_term, saved.chunks, data)


def _forget(found: Inventory, lost: list[HostId]) -> None:
    """Take hosts out of the map that have no part in any shard, so that nobody looks for them."""
    for host in found.hosts:
        for gone in lost:
            # A host that is still catching up refuses; shardraft member remove does it later.
            with suppress(ShardraftError), found.line_to(host) as line:
                line.ask(PlaceRequest(1, gone, ""), PlaceReply)


def _say_left_alone(found: Inventory, revivals: list[Revival], report: Report) -> None:
    revived = {revival.request.shard for revival in revivals}
    alone = [shard.shard for shard in found.shard_map.shards if shard.shard not in revived]
    if alone:
        report.say(f"left alone, since their majority can be reached: shards {_listed(alone)}")


def _told(revival: Revival, found: Inventory, backup: Backup | None, *, is_done: bool) -> Done:
    """What becomes of a shard, and what may be lost of it."""
    source, shard = revival.source, revival.request.shard
    if source is None:
        origin, loss = "nothing", "all its keys are lost"
    elif source.host == NO_HOST:
        assert backup is not None, "it is on no host"
        origin, loss = "the backup", f"writes after index {source.last_index:,} ({taken_at(backup)}) are lost"
    else:
        origin, loss = found.name_of(source.host), f"writes after index {source.last_index:,}, if any, are lost"
    unconfirmed = 0 if source is None else source.last_index - source.commit_index
    kept = f"; entries that are kept though not known to be committed: {unconfirmed:,}" if unconfirmed else ""
    place = "" if source is not None and source.host == revival.host else f", on host {revival.host}"
    return Done(
        f"shard {shard}: {'recovered' if is_done else 'would go on'} from {origin}{place}; {loss}{kept}",
        {
            "shard": shard,
            "recovered": is_done,
            "host": revival.host,
            "source": origin,
            "last_index": 0 if source is None else source.last_index,
            "unconfirmed_entries": unconfirmed,
            "lineage": revival.request.start if is_done else revival.request.lineage,
        },
    )
