"""``shardraft tree``: who feeds whom, with the lag and the proved age on each edge."""

from __future__ import annotations

import json
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import groupby
from typing import TYPE_CHECKING, Any

import attrs
import click

from shardraft.admin.view import view_of
from shardraft.cli.common import print_json, target_of, target_options, with_router
from shardraft.reporting import EXIT_UNAVAILABLE, line_of
from shardraft.requests import ShardStatus, StatusReply
from shardraft.types import NO_HOST, HostId, Index, ShardId

if TYPE_CHECKING:
    from shardraft_router import HostUnreachable, Router


@attrs.frozen(slots=True)
class Edge:
    """The ``shards`` that ``child`` has from ``parent``; None stands for what is not there, or not known.

    ``lag_entries``: committed at the leaders, and not applied at the child. ``age_seconds``: that of its oldest shard.
    """

    parent: HostId | None
    child: HostId
    endpoint: str | None
    tier: int
    shards: tuple[ShardId, ...]
    state: str
    lag_entries: int | None
    age_seconds: float | None


def edges_of(replies: Sequence[StatusReply]) -> list[Edge]:
    """The tree as the learners see it; of one that did not answer, what its parent says."""
    commits = {shard.shard: shard.commit_index for shard in view_of(replies).shards if shard.leader != NO_HOST}
    endpoints = {child.host: child.endpoint or None for reply in replies for child in reply.children}
    answered = {reply.host for reply in replies}
    edges = []
    for reply in replies:
        for child in reply.children:
            if child.host not in answered:
                endpoint = endpoints[child.host]
                state = "unreachable" if endpoint else "not advertised"
                edges.append(Edge(reply.host, child.host, endpoint, child.tier, (), state, child.lag_entries, None))
        if reply.tier:
            fed: dict[HostId, list[ShardStatus]] = {} if reply.shards else {reply.parent: []}
            for shard in reply.shards:
                # An older program has one parent for all its shards, and says nothing of each.
                fed.setdefault(shard.parent if shard.following else reply.parent, []).append(shard)
            edges += [_edge(parent, reply, endpoints.get(reply.host), fed[parent], commits) for parent in fed]
    return sorted(edges, key=lambda edge: (edge.tier, edge.child, edge.shards))


def _edge(
    parent: HostId, child: StatusReply, endpoint: str | None, shards: list[ShardStatus], commits: dict[ShardId, Index]
) -> Edge:
    lags = [max(0, commits[shard.shard] - shard.applied_index) for shard in shards if shard.shard in commits]
    ages_us = [shard.age_us for shard in shards if shard.age_us is not None]
    states = {shard.following for shard in shards}
    if not parent or not shards or "unknown" in states:
        states.add("searching")
    return Edge(
        parent or None,
        child.host,
        endpoint,
        child.tier,
        tuple(shard.shard for shard in shards),
        next((state for state in ("diverged", "copying", "searching", "attaching") if state in states), "streaming"),
        sum(lags) if shards and len(lags) == len(shards) else None,
        max(ages_us) / 1e6 if shards and len(ages_us) == len(shards) else None,
    )


def tree_as_value(replies: Sequence[StatusReply]) -> list[dict[str, Any]]:
    """The edges as JSON."""
    return [attrs.asdict(edge) for edge in edges_of(replies)]


def draw(replies: Sequence[StatusReply]) -> list[str]:
    """A line for each voter host and each edge. A learner stands below each parent, its children below the first."""
    view, edges = view_of(replies), edges_of(replies)
    below: dict[HostId | None, list[Edge]] = {}
    for edge in edges:
        below.setdefault(edge.parent, []).append(edge)
    rows: list[tuple[str, ...]] = []

    def descend(parent: HostId | None, indent: str) -> None:
        children = below.pop(parent, [])
        for edge in children:
            is_last = edge is children[-1]
            rows.append((f"{indent}{'└─' if is_last else '├─'} {edge.child}", *_cells(edge)))
            descend(edge.child, indent + ("   " if is_last else "│  "))

    for host in view.hosts:
        leads = [shard.shard for shard in view.shards if shard.leader == host.host]
        rows.append((f"host {host.host}" + (f" (leads {_ranges(leads)})" if leads else ""),))
        descend(host.host, "")
    while below:
        parent = next(iter(below))
        rows.append(("no parent" if parent is None else f"{parent} (not heard)",))
        descend(parent, "")
    widths = [max(map(len, column)) for column in zip(*[row for row in rows if len(row) > 1], strict=True)]
    return ["  ".join(map(str.ljust, row, widths or [0])).rstrip() for row in rows]


def _cells(edge: Edge) -> tuple[str, ...]:
    lag = "?" if edge.lag_entries is None else f"{edge.lag_entries:,}"
    seconds = edge.age_seconds
    age = "?" if seconds is None else f"{seconds * 1000:.1f} ms" if seconds < 1 else f"{seconds:,.1f} s"
    state = "" if edge.state == "streaming" else edge.state
    return edge.endpoint or "", f"shards {_ranges(edge.shards) or '?'}", f"lag {lag}", f"age {age}", state


def _ranges(numbers: Sequence[int]) -> str:
    """As 1-4,7."""
    runs = [[number for _, number in run] for _, run in groupby(enumerate(numbers), lambda pair: pair[1] - pair[0])]
    return ",".join(str(run[0]) if len(run) == 1 else f"{run[0]}-{run[-1]}" for run in runs)


@attrs.frozen(slots=True)
class _Look:
    """One answer of everybody."""

    replies: list[StatusReply]
    silent: list[HostUnreachable]

    def as_value(self) -> dict[str, Any]:
        silent = [{"endpoint": each.endpoint, "reason": line_of(each.error)} for each in self.silent]
        return {"tree": tree_as_value(self.replies), "unreachable": silent}

    def as_text(self) -> str:
        lines = draw(self.replies)
        if self.replies and not edges_of(self.replies):
            lines.append("no learners; `shardraft learner --help` says how to start one")
        for each in self.silent:
            lines.append(f"unreachable {each.endpoint}: {line_of(each.error).removeprefix(f'{each.endpoint}: ')}")
        text = "\n".join(lines)
        return text if sys.stdout.encoding.lower() == "utf-8" else text.translate(str.maketrans("└├│─", "`||-"))


async def _look(router: Router) -> _Look:
    answers = await router.status(prove_ages=True)
    replies = {answer.host: answer for answer in answers if isinstance(answer, StatusReply)}
    return _Look(list(replies.values()), [answer for answer in answers if not isinstance(answer, StatusReply)])


@click.command("tree")
@click.option("--watch", "-w", is_flag=True, help="Draw it again and again, until Ctrl-C.")
@click.option(
    "--interval", type=click.FloatRange(0.05, 3600), default=1.0, metavar="SECONDS", help="How often --watch looks."
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON; with --watch, one line for each look.")
@target_options
def tree_command(
    watch: bool, interval: float, as_json: bool, endpoints: tuple[str, ...], timeout_seconds: float
) -> int:
    """Draw the read tree: who feeds which shards to whom, and how far behind each learner is.

    \b
    shardraft tree
    shardraft tree --watch

    Lag counts the entries that are committed and not yet applied there. Age is how old the learner's state is at
    most: each is asked to prove it anew, so it grows only where a learner is behind or cut off from the leaders.
    The exit code is 3 when nobody can be reached.
    """
    target = target_of(endpoints, timeout_seconds)
    if watch:
        with _screen(as_json=as_json) as show:
            with_router(target, lambda router: _watch(router, interval, show))
        return 0
    look = with_router(target, _look)
    if as_json:
        print_json(look.as_value())
    else:
        print(look.as_text())
    return 0 if look.replies else EXIT_UNAVAILABLE


async def _watch(router: Router, interval: float, show: Callable[[_Look], None]) -> None:
    import trio

    async def keep_showing() -> None:
        while True:
            show(await _look(router))
            await trio.sleep(interval)

    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_showing)
            await anext(signals)
            nursery.cancel_scope.cancel()


@contextmanager
def _screen(*, as_json: bool) -> Iterator[Callable[[_Look], None]]:
    """How looks are shown: in place on a terminal, else one after the other."""
    if as_json:
        yield lambda look: print(json.dumps(look.as_value()), flush=True)
    elif not sys.stdout.isatty():
        yield lambda look: print(f"{time.strftime('%X')}\n{look.as_text()}\n", flush=True)
    else:
        from rich.live import Live
        from rich.text import Text

        with Live(auto_refresh=False, redirect_stdout=False) as live:
            yield lambda look: live.update(Text(f"{time.strftime('%X')}\n{look.as_text()}"), refresh=True)
