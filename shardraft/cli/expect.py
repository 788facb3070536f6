"""``shardraft expect``: declare the learners and the archive that should be running."""

from __future__ import annotations

import re
import sys
from typing import TYPE_CHECKING, Any, Final

import click

from shardraft.admin.health.expectations import archive_lag_seconds, archive_problem, declared_lag_seconds
from shardraft.admin.learner_parts import learner_of, parts_of
from shardraft.admin.view import ClusterView
from shardraft.cli.common.durations import duration
from shardraft.cli.common.output import json_of, print_done
from shardraft.cli.common.parameters import json_option
from shardraft.cli.common.target import target_of, target_options, with_router
from shardraft.errors import Conflict, Unavailable
from shardraft.reporting import duration_in_words, named

if TYPE_CHECKING:
    from shardraft_router import Router

_ARCHIVE: Final = "archive"
_WITHIN_SECONDS: Final = 300
_ADVISED_SECONDS_MIN: Final = 120


def _subject(text: str) -> int | str:
    if text == _ARCHIVE:
        return text
    if not re.fullmatch("[0-9]{1,10}", text) or not 0 < int(text) < 1 << 32:
        raise click.BadParameter(f"{text!r} is neither a learner's id nor the word archive")
    return int(text)


@click.command("expect")
@click.argument("subjects", type=_subject, nargs=-1, metavar="[ID|archive]...")
@click.option("--current", is_flag=True, help="Declare all learners that are in the read tree now.")
@click.option("--within", type=duration, metavar="TIME", help="The lag that the archive may have; at first 5m.")
@click.option("--undo", is_flag=True, help="Stop expecting these learners, or an archive.")
@json_option
@target_options
def expect_command(
    subjects: tuple[int | str, ...], current: bool, within: float | None, undo: bool, as_json: bool, **target: Any
) -> int:
    """Declare the learners and the archive that should be running, and print the whole list.

    \b
    shardraft expect
    shardraft expect 101 201
    shardraft expect archive --within 5m
    shardraft expect 201 --undo

    `shardraft health` is degraded while an expected learner is missing, or the archive is further behind than allowed.
    Leave autoscaled learners undeclared. With TLS, a change needs the role admin.

    The command needs no quorum, and a restore keeps the declarations. health --can-stop and /readyz ignore them. In a
    program, call Admin.expect_learners and Admin.expect_archive.

    A learner counts as present if it answers, or if a reachable process reports that it replicates from there, as from
    behind a firewall. While a host with voters is unreachable, a missing learner is only a warning. Of a learner with
    several processes, declare only its --id.

    An archive's lag is the age of the latest moment that it can restore. Allow from 2 minutes, because the archive of
    an idle cluster advances only once a minute, up to 366 days. If you run archive --once on a schedule, allow more
    than its interval. With several archivers, nothing is reported while any one of them is up to date. When you retire
    an archiver, run expect archive --undo, which also ends the warning about an undeclared one.
    """
    if within is not None and (undo or _ARCHIVE not in subjects):
        raise click.UsageError("--within needs the argument archive, and excludes --undo")
    if undo and not (subjects or current):
        raise click.UsageError("--undo needs a learner's id, or the word archive")

    async def declare(router: Router) -> ClusterView:
        learners = [each for each in subjects if isinstance(each, int)]
        if current:
            learners += _current_learners(await _fetch_view(router))
        if undo and learners and (unknown := set(learners).difference((await _fetch_view(router)).expected_learners)):
            print(f"warning: the list does not contain {named('learner', unknown)}", file=sys.stderr)
        if learners:
            await router.admin.expect_learners(learners, undo=undo)
        if _ARCHIVE in subjects:
            seconds = 0 if undo else within or declared_lag_seconds(await _fetch_view(router)) or _WITHIN_SECONDS
            await router.admin.expect_archive(seconds)
        return await _fetch_view(router)

    view = with_router(target_of(**target), declare, awaits="host")
    print_done(json_of(_as_value(view)) if as_json else _as_text(view))
    if within is not None and within < _ADVISED_SECONDS_MIN:
        print("warning: an idle cluster's archive advances only once a minute, so allow at least 2m", file=sys.stderr)
    return 0


async def _fetch_view(router: Router) -> ClusterView:
    view = await router.admin.view()
    if not view.processes or view.shard_map is None:
        raise Unavailable(f"no host or learner has sent the shard map ({'; '.join(map(str, view.unreachable))})")
    return view


def _current_learners(view: ClusterView) -> set[int]:
    if not view.present_learners:
        raise Conflict("no learner is in the read tree now: start the learners first, or give their ids")
    parts = parts_of(view)
    return {learner_of(host, parts) for host in view.present_learners}


def _as_value(view: ClusterView) -> dict[str, Any]:
    archive = {
        "within_seconds": declared_lag_seconds(view),
        "lag_seconds": archive_lag_seconds(view),
        "problem": archive_problem(view) or None,
    }
    return {"learners": view.expected_learners, "missing": view.missing_learners, "archive": archive}


def _as_text(view: ClusterView) -> str:
    missing, within, lag = set(view.missing_learners), declared_lag_seconds(view), archive_lag_seconds(view)
    lines = [f"learner {host}: {'missing' if host in missing else 'present'}" for host in view.expected_learners]
    if within:
        state = "lag unknown" if lag is None else f"{duration_in_words(round(1000 * lag))} behind"
        lines.append(f"archive within {duration_in_words(1000 * within)}: {archive_problem(view) or state}")
    return "\n".join(lines) or "no learner and no archive is expected"
