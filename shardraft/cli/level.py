"""``shardraft level``: show the feature level, hold it while a cluster is upgraded, and let it rise again."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from shardraft.admin.view import level_in_words
from shardraft.cli.common.operating import Done, Report, operate
from shardraft.cli.common.outages import why_unavailable
from shardraft.cli.common.parameters import json_option
from shardraft.cli.common.target import target_of, target_options, with_router
from shardraft.errors import Unavailable
from shardraft.reporting import line_of
from shardraft.types import LEVEL_NOT_HELD

if TYPE_CHECKING:
    from shardraft_router import Router


@click.command("level")
@click.option(
    "--hold",
    type=click.IntRange(0, LEVEL_NOT_HELD - 1),
    metavar="N",
    help="Keep the feature level at or below this number.",
)
@click.option("--release", is_flag=True, help="Let the feature level rise as soon as all hosts support it.")
@json_option
@target_options
def level_command(
    hold: int | None, release: bool, as_json: bool, endpoints: tuple[str, ...], timeout_seconds: float
) -> int:
    """Show the feature level, hold it during a rolling upgrade, or release it.

    \b
    shardraft level
    shardraft level --hold 7
    shardraft level --release

    The feature level rises once all voter hosts run a new version. That enables the new features, and hosts can no
    longer be downgraded. A hold postpones this, so that you can still roll back. It persists across restarts. A level
    that has risen cannot be lowered.

    A new cluster starts at the highest feature level that all its founders support, or at the lowest
    --hold-feature-level among them.

    For a cluster below level 7, see docs/reference/older-versions.md.
    """
    if hold is not None and release:
        raise click.UsageError("give either --hold N or --release")
    report = Report(as_json=as_json)

    async def show(router: Router) -> int:
        view = await router.admin.view(learners=False)
        if not view.hosts:
            raise Unavailable(why_unavailable(view) or "no voter host can be reached")
        lowest = min(reply.level.hold for reply in view.hosts)
        held = None if lowest == LEVEL_NOT_HELD else lowest
        what = "not held" if held is None else f"held at {held}"
        report.done(Done(f"{what}; {level_in_words(view.level)}", {"hold": held, "in_use": view.level.in_use}))
        return report.end()

    async def change(router: Router) -> int:
        for each in await router.admin.hold_level(hold):
            report.print_progress(f"could not update {each.endpoint} ({line_of(each.error)}): repeat the command later")
        level = (await router.admin.view(learners=False)).level
        what = "released" if hold is None else f"held at {hold}"
        report.done(Done(f"{what}; {level_in_words(level)}", {"hold": hold, "in_use": level.in_use}))
        return report.end()

    if hold is None and not release:
        return with_router(target_of(endpoints, timeout_seconds), show, awaits="nothing")
    return operate(target_of(endpoints, timeout_seconds), change)
