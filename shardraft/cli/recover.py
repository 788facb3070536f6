"""``shardraft recover``: force-recover shards that have permanently lost their majority, as a last resort."""

from __future__ import annotations

import re
from contextlib import ExitStack
from pathlib import Path

import attrs
import click

from shardraft.admin.contact import contact_of
from shardraft.admin.procedure import Progress, listed
from shardraft.admin.recover import RecoveryPlan, ShardRecovery
from shardraft.cli.backup import CopyProgress, checked_backup, taken_at
from shardraft.cli.common.operating import Done, Report
from shardraft.cli.common.parameters import json_option
from shardraft.cli.common.paths import UserPath
from shardraft.cli.common.target import administrative_router, target_of, target_options
from shardraft.errors import ShardraftError
from shardraft.storage.backup_file import Backup
from shardraft.types import NO_HOST, HostId, ShardId


def lost_hosts(text: str) -> tuple[HostId | str, ...]:
    """Parse the value of ``--lost``: host ids, failure domains or machines, separated by commas."""
    if not re.fullmatch(r"[-+,\s\d]*", text):
        return (text,)  # Only the cluster knows whether a comma is part of a domain's name.
    parts = [part.strip() for part in text.split(",")]
    if not all(part.isdecimal() and 0 < int(part) < 2**32 for part in parts):
        raise click.BadParameter(f"{text} is not a list of host ids, such as 2,3")
    return tuple(map(int, parts))


@click.command("recover")
@click.option(
    "--lost",
    type=lost_hosts,
    multiple=True,
    metavar="ID|DOMAIN|MACHINE[,...]",
    help="The hosts, failure domains or machines (an address, or machine:ID) that are permanently lost. Without this "
    "option, only the plan is printed.",
)
@click.option(
    "--backup",
    "path",
    type=UserPath(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="A backup of this cluster, used for shards where it is newer than every surviving replica.",
)
@click.option("--allow-empty", is_flag=True, help="Let a shard with no data left restart empty.")
@click.option(
    "--repair", is_flag=True, help="Add shards that an earlier recovery left out of the map; needs no --lost."
)
@json_option
@target_options
def recover_command(
    lost: tuple[tuple[HostId | str, ...], ...],
    path: Path | None,
    allow_empty: bool,
    repair: bool,
    as_json: bool,
    endpoints: tuple[str, ...],
    timeout_seconds: float,
) -> int:
    """Force-recover the shards that permanently lost their quorum. Acknowledged writes may be lost.

    \b
    shardraft recover              show the plan and what may be lost
    shardraft recover --lost 2,3   carry it out

    All surviving hosts must be running. Each shard without a quorum continues from its newest replica, which may be a
    learner's. Other shards are left alone. The lost hosts are fenced and can never rejoin, so if one can still be
    started, start it instead: that loses nothing. After an interruption, run the command again.

    A cross-shard transaction may be lost in a recovered shard and remain applied in the others.

    The command refuses if a host neither answers nor is named in --lost, or if a survivor is still connected to a host
    that you have named.

    A host that you have named in --lost needs a new id. One host of --processes cannot get a new id alone, so give its
    whole machine a new --id.
    """
    target, report = target_of(endpoints, timeout_seconds), Report(as_json=as_json)
    named = [host for hosts in lost for host in hosts]
    backup = None if path is None else checked_backup(path)
    try:
        with administrative_router(target) as router, ExitStack() as bar:
            show = _Printer(report, backup, bar, CopyProgress(bar)).show
            plan = router.admin.recover(named, backup=backup, allow_empty=allow_empty, repair=repair, on_progress=show)
            is_proposal = not named and plan.shards and plan.unreachable_hosts
            running = contact_of(router.admin.view()).running if is_proposal else frozenset()
    except ShardraftError:
        if not report.exit_code:  # Errors of single shards have been printed already.
            raise
        report.print_progress("run the command again for the shards that failed")
        return report.end()
    for step in () if named else plan.shards:
        report.done(_describe(step, backup))
    for shard in plan.unmapped_shards:
        report.done(_describe_unmapped(shard, is_done=bool(named) or repair))
    if plan.shards and plan.healthy_shards:
        report.print_progress(f"left alone, since they have a quorum: shards {listed(plan.healthy_shards, ',')}")
    report.print_progress(_next_step(plan, running, is_done=bool(named) or repair))
    return report.end()


@attrs.define(slots=True)
class _Printer:
    """Prints progress events, with a progress bar during each snapshot transfer."""

    report: Report
    backup: Backup | None
    bar: ExitStack
    copy: CopyProgress

    def show(self, event: Progress) -> None:
        if event.size_bytes:
            self.copy.show(event)
            return
        # End the progress bar before printing, because rich redirects standard output to the terminal while a bar is
        # shown.
        self.bar.close()
        step = event.result
        if not isinstance(step, ShardRecovery):
            self.report.print_progress(event.message)
        elif step.error is not None:
            self.report.failed(f"shard {step.shard}", {"shard": step.shard}, step.error)
        else:
            self.report.done(_describe(step, self.backup))


def _next_step(plan: RecoveryPlan, running: frozenset[HostId], *, is_done: bool) -> str:
    """Return the advice that ends the output. ``running`` has the hosts that only this client cannot reach."""
    unreachable = listed(plan.unreachable_hosts, ",")
    if plan.unmapped_shards and not plan.shards:
        return "the shard map is complete again" if is_done else "nothing was changed; to repair the map, add: --repair"
    if not plan.shards:
        advice = "; to replace a dead host, see shardraft member" if unreachable else ""
        return f"every shard has a quorum, so there is nothing to recover{advice}"
    if plan.shards[0].is_done:
        return "the recovered shards have fewer replicas than before: start new hosts with new ids and --join"
    if running:
        return (
            "nothing was changed; do not carry out this plan: the cluster is still in contact with hosts "
            f"{listed(sorted(running), ',')}, which cannot be judged from here; run shardraft health on a host"
        )
    if unreachable:
        return f"nothing was changed; if the unreachable hosts are permanently lost, add: --lost {unreachable}"
    return "nothing was changed; every host is reachable: stop those with damaged replicas and name them with --lost"


def _describe_unmapped(shard: ShardId, *, is_done: bool) -> Done:
    verb = "added" if is_done else "would be added"
    return Done(f"shard {shard}: {verb} to the shard map again", {"shard": shard, "added_to_map": is_done})


def _describe(step: ShardRecovery, backup: Backup | None) -> Done:
    source = step.source
    if source is None:
        loss = "all its keys are lost"
    elif source.host == NO_HOST and backup is not None:
        loss = f"writes after index {source.last_index:,} ({taken_at(backup)}) are lost"
    else:
        loss = f"writes after index {source.last_index:,}, if any, are lost"
    unconfirmed = 0 if source is None else source.last_index - source.commit_index
    kept = f"; entries that are kept though not known to be committed: {unconfirmed:,}" if unconfirmed else ""
    target = "" if source is not None and source.host == step.host else f", on host {step.host}"
    ancestor = f" (shard {step.request.staged_shard} before its split)" if step.request.staged_shard else ""
    verb = "recovered" if step.is_done else "would be recovered"
    return Done(
        f"shard {step.shard}: {verb} from {step.source_name}{ancestor}{target}; {loss}{kept}",
        {
            "shard": step.shard,
            "recovered": step.is_done,
            "host": step.host,
            "source": step.source_name,
            "last_index": 0 if source is None else source.last_index,
            "unconfirmed_entries": unconfirmed,
            "source_caught_up": None if source is None else source.has_caught_up,
            "lineage": step.request.start if step.is_done else step.request.lineage,
        },
    )
