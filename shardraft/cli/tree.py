"""``shardraft tree``: draw the read tree, with the lag and age bound of each edge from parent to learner."""

from __future__ import annotations

import json
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import groupby
from typing import TYPE_CHECKING, Any, Final

import attrs
import click

from shardraft.admin.copies import copies_as_value, copies_in, copy_lines
from shardraft.admin.health.expectations import archive_problem
from shardraft.admin.learner_parts import (
    Part,
    describe_problems,
    joined_edges,
    learner_of,
    parts_as_value,
    parts_by_learner,
    parts_of,
)
from shardraft.admin.view import ClusterView, Edge
from shardraft.cli.common.colour import BAD, COMMAND, WARNING, coloured, print_coloured
from shardraft.cli.common.output import print_json
from shardraft.cli.common.parameters import json_flag
from shardraft.cli.common.target import target_of, target_options, with_router
from shardraft.cli.common.terminal import SafeConsole, table_lines
from shardraft.reporting import EXIT_UNAVAILABLE, named
from shardraft.types import HostId

if TYPE_CHECKING:
    from shardraft_router import Router

_STYLES: Final = {
    r"^host \d+": "bold",
    r"^[ │├└─]+(?= \d)": "dim",
    r"\blag 0\b": "green",
    r"\b(lag|age) \?|\b(copying|searching|attaching|not advertised)$|^no parent|\(not heard\)": WARNING,
    r"\b(diverged|stranded|unreachable|down)$|^unreachable|^missing": BAD,
    r"^departed|^warning": WARNING,
    **COMMAND,
}


def tree_as_value(view: ClusterView) -> list[dict[str, Any]]:
    """Return the edges of the read tree as JSON values. Each part has its own, with the id of its learner."""
    parts = parts_of(view)
    return [attrs.asdict(edge) | {"learner": learner_of(edge.child, parts)} for edge in view.edges]


def draw(view: ClusterView) -> list[str]:
    """Return the tree as text, with one line for each voter host and each edge.

    A learner with several parents appears below each of them, but its children appear only below the first.
    The parts of a learner share its lines.
    """
    parts = parts_of(view)
    divided = parts_by_learner(parts)
    below: dict[HostId | None, list[Edge]] = {}
    for edge in joined_edges(view, parts):
        below.setdefault(edge.parent, []).append(edge)
    rows: list[tuple[str, ...]] = []

    def descend(parent: HostId | None, indent: str) -> None:
        children = below.pop(parent, [])
        for edge in children:
            is_last = edge is children[-1]
            rows.append(
                (f"{indent}{'└─' if is_last else '├─'} {edge.child}", *_cells(edge, divided.get(edge.child, ())))
            )
            descend(edge.child, indent + ("   " if is_last else "│  "))

    for host in view.hosts:
        leads = [shard.shard for shard in view.shards if shard.leader == host.host]
        rows.append((f"host {host.host}" + (f" (leads {_ranges(leads)})" if leads else ""),))
        descend(host.host, "")
    while below:
        parent = next(iter(below))
        rows.append(("no parent" if parent is None else f"{parent} (not heard)",))
        descend(parent, "")
    edges = iter(table_lines([row for row in rows if len(row) > 1]))
    return [next(edges) if len(row) > 1 else row[0] for row in rows]  # A heading must not widen the first column.


def _cells(edge: Edge, parts: Sequence[Part]) -> tuple[str, ...]:
    lag = "?" if edge.lag_entries is None else f"{edge.lag_entries:,}"
    seconds = edge.age_seconds
    age = "?" if seconds is None else f"{seconds * 1000:.1f} ms" if seconds < 1 else f"{seconds:,.1f} s"
    state = "" if edge.state == "streaming" else edge.state
    if parts:
        state = ", ".join(filter(None, [f"{len(parts)} parts", describe_problems(parts) or state]))
    return edge.endpoint or "", f"shards {_ranges(edge.shards) or '?'}", f"lag {lag}", f"age {age}", state


def _ranges(numbers: Sequence[int]) -> str:
    """Format sorted numbers as ranges, such as "1-4,7"."""
    runs = [[number for _, number in run] for _, run in groupby(enumerate(numbers), lambda pair: pair[1] - pair[0])]
    return ",".join(str(run[0]) if len(run) == 1 else f"{run[0]}-{run[-1]}" for run in runs)


def _as_value(view: ClusterView) -> dict[str, Any]:
    return {
        "tree": tree_as_value(view),
        "copies": copies_as_value(view.processes),
        "parts": parts_as_value(view),
        "unreachable": view.unreachable_as_value(),
        "missing": view.missing_learners,
        "departed": view.departed_learners,
        "archive_problem": archive_problem(view) or None,
    }


def _as_text(view: ClusterView) -> str:
    lines = draw(view) + copy_lines(copies_in(view.processes))
    if view.processes and not view.edges and not view.missing_learners:
        lines.append("no learners; `shardraft learner --help` says how to start one")
    text = "\n".join([*lines, *_absences(view), *(f"unreachable {each}" for each in view.unreachable)])
    return text if sys.stdout.encoding.lower() == "utf-8" else text.translate(str.maketrans("└├│─", "`||-"))


def _absences(view: ClusterView) -> Iterator[str]:
    if view.processes and view.missing_learners:
        yield f"missing {named('learner', view.missing_learners)}: see `shardraft health`"
    if view.departed_learners:
        yield f"departed {named('learner', view.departed_learners)}"
    if problem := archive_problem(view):
        yield f"warning: {problem}"


async def _fetch_view(router: Router) -> ClusterView:
    return await router.admin.view(prove_ages=True)


@click.command("tree")
@click.option("--watch", "-w", is_flag=True, help="Refresh until Ctrl-C.")
@click.option(
    "--interval",
    type=click.FloatRange(0.05, 3600),
    default=1.0,
    metavar="SECONDS",
    help="The seconds between refreshes of --watch.",
)
@json_flag("Print JSON; with --watch, one line per refresh.")
@target_options
def tree_command(
    watch: bool, interval: float, as_json: bool, endpoints: tuple[str, ...], timeout_seconds: float
) -> int:
    """Draw the read tree: who feeds which shards to whom, and how far behind each learner is.

    \b
    shardraft tree
    shardraft tree --watch

    Lag is the number of committed entries that the learner has not applied. Age is an upper bound on how old its data
    is, in its most outdated shard. Each learner refreshes that bound for this command, so it is high only if the
    learner is behind or cut off from the leaders. The exit code is 3 if no process is reachable.

    The parts of a learner with --processes are drawn as one learner, with any part that is down. The JSON lists each
    part under its own id, as status and the metrics do.

    An undeclared learner that has left is shown as departed, until the processes that were above it restart.
    """
    target = target_of(endpoints, timeout_seconds)
    if watch:
        with _screen(as_json=as_json) as show:
            with_router(target, lambda router: _watch(router, interval, show), awaits="nothing")
        return 0
    view = with_router(target, _fetch_view, awaits="nothing")
    if as_json:
        print_json(_as_value(view))
    else:
        print_coloured(_as_text(view), _STYLES)
    return 0 if view.processes else EXIT_UNAVAILABLE


async def _watch(router: Router, interval: float, show: Callable[[ClusterView], None]) -> None:
    import trio

    async def keep_showing() -> None:
        while True:
            show(await _fetch_view(router))
            await trio.sleep(interval)

    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_showing)
            await anext(signals)
            nursery.cancel_scope.cancel()


@contextmanager
def _screen(*, as_json: bool) -> Iterator[Callable[[ClusterView], None]]:
    """Yield a function that displays each refresh: redrawn in place on a terminal, appended for JSON and pipes."""
    if as_json:
        yield lambda view: print(json.dumps(_as_value(view)), flush=True)
    elif not sys.stdout.isatty():
        yield lambda view: print(f"{time.strftime('%X')}\n{_as_text(view)}\n", flush=True)
    else:
        from rich.live import Live

        with Live(console=SafeConsole(), redirect_stderr=False, auto_refresh=False, redirect_stdout=False) as live:
            yield lambda view: live.update(coloured(f"{time.strftime('%X')}\n{_as_text(view)}", _STYLES), refresh=True)
