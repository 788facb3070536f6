"""``shardraft shards``: the placement, size and load of each shard."""

from __future__ import annotations

import base64
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

import attrs
import click

from shardraft.admin.procedure import listed
from shardraft.cli.common.output import print_json
from shardraft.cli.common.parameters import json_option
from shardraft.cli.common.target import target_of, target_options, with_router
from shardraft.placement.maps import map_of
from shardraft.placement.state import ClusterState, ShardState, state_of
from shardraft.reporting import shown, size_in_words
from shardraft.requests.placement import HostReport
from shardraft.shards.shard_map import Partitioning, Shard, ShardMap
from shardraft.types import HostId, ShardId

if TYPE_CHECKING:
    from shardraft_router import Router

_SAMPLE_SECONDS: Final = 0.5


@attrs.frozen(slots=True)
class Load:
    """The writes per second of each shard, and the reads per second of each replica that reports them."""

    writes: dict[ShardId, int]
    reads: dict[tuple[HostId, ShardId], float]

    def reads_of(self, replicas: Sequence[tuple[HostId, ShardId]]) -> int | None:
        """Return the total rate of ``replicas``, or None if the rate of any is unknown."""
        is_known = all(replica in self.reads for replica in replicas)
        return round(sum(self.reads[replica] for replica in replicas)) if is_known else None


@click.command("shards")
@json_option
@target_options
def shards_command(as_json: bool, endpoints: tuple[str, ...], timeout_seconds: float) -> None:
    """Show each shard: its leader and voters, its size and load, and where it is moving.

    Sizes are estimates, of one replica. A shard's keys begin at the slot or key under "from", and end where those of
    the next row begin.

    Load is measured for half a second. Reads are the keys and the pages of scans that clients request from the
    reachable voters; learners are not included.
    """

    async def fetch(router: Router) -> list[dict[str, Any]]:
        state, load = await measure_load(router)
        # Fetch the map last, so that it includes every shard in ``state``.
        shard_map = map_of(await router.admin.survey())
        starts = {shard.shard: _start_value(shard_map, shard) for shard in shard_map.shards}
        by_id = {each.shard: _shard_value(state, each, load) for each in state.shards}
        return [by_id[shard] | start for shard, start in starts.items() if shard in by_id]

    values = with_router(target_of(endpoints, timeout_seconds), fetch, awaits="host")
    if as_json:
        print_json({"shards": sorted(values, key=lambda each: each["shard"])})
        return
    conditions = ("staging", "leaving", "stopped", "silent")
    rows = [
        [
            each["shard"],
            each["leader"] or "none",
            listed(each["voters"]),
            format_size(each["size_bytes"]),
            f"{each['writes_per_second']:,}",
            format_rate(each["reads_per_second"]),
            ", ".join(f"{listed(each[name])} {name}" for name in conditions if each[name]) or "ok",
            f"slot {each['first_slot']}" if "first_slot" in each else each["start"] or "(lowest key)",
        ]
        for each in values
    ]
    print_rows(("shard", "leader", "voters", "size", "writes/s", "reads/s", "replicas", "from"), rows)


async def measure_load(router: Router) -> tuple[ClusterState, Load]:
    """Return the cluster's state and its load, measured over ``_SAMPLE_SECONDS``."""
    import trio

    await router.admin.addresses()  # Connect first, so that connecting is not part of the measured time.
    began = time.monotonic()
    earlier = await router.admin.survey()
    await trio.sleep(_SAMPLE_SECONDS)
    seconds = time.monotonic() - began
    later = await router.admin.survey()
    return state_of(_with_own_addresses(later)), load_between(earlier, later, seconds)


def load_between(earlier: Sequence[HostReport], later: Sequence[HostReport], seconds: float) -> Load:
    revisions = {shard.shard: shard.revision for shard in state_of(earlier).shards if shard.leader}
    writes = {
        shard.shard: max(0, round((shard.revision - revisions.get(shard.shard, shard.revision)) / seconds))
        for shard in state_of(later).shards
    }
    counts = {(report.host, each.shard): each.reads for report in earlier for each in report.replicas}
    reads: dict[tuple[HostId, ShardId], float] = {}
    for report in later:
        for each in report.replicas:
            before = counts.get((report.host, each.shard))
            if before is not None and each.reads >= before:
                reads[report.host, each.shard] = (each.reads - before) / seconds
    return Load(writes, reads)


def _with_own_addresses(reports: Sequence[HostReport]) -> list[HostReport]:
    """Return ``reports`` with each reporting host at the address in its own map.

    Otherwise the first map decides, and one host with a wrong --peer list makes the others appear where they are not.
    """
    own = {each.host: each for report in reports for each in report.shard_map.hosts if each.host == report.host}
    corrected = []
    for report in reports:
        hosts = tuple(own.get(each.host, each) for each in report.shard_map.hosts)
        corrected.append(attrs.evolve(report, shard_map=attrs.evolve(report.shard_map, hosts=hosts)))
    return corrected


def _shard_value(state: ClusterState, shard: ShardState, load: Load) -> dict[str, Any]:
    reachable = [(host, shard.shard) for host in shard.voters if state.hosts[host].answers]
    return {
        "shard": shard.shard,
        "leader": shard.leader or None,
        "voters": list(shard.voters),
        "staging": list(shard.staging),
        "leaving": list(shard.leaving),
        "stopped": list(shard.stopped),
        "silent": [host for host in sorted(shard.hosts) if not state.hosts[host].answers],
        "size_bytes": shard.size_bytes,
        "writes_per_second": load.writes[shard.shard],
        "reads_per_second": load.reads_of(reachable) if reachable else None,
    }


def _start_value(shard_map: ShardMap, shard: Shard) -> dict[str, Any]:
    start = shard.key_range.start
    if shard_map.partitioning is Partitioning.HASH:
        return {"first_slot": int.from_bytes(start, "big")}
    return {"start": shown(start), "start_base64": base64.b64encode(start).decode()}


def print_rows(columns: Sequence[str], rows: Sequence[Sequence[object]]) -> None:

    from shardraft.cli.common.terminal import SafeConsole, print_table

    print_table(SafeConsole(markup=False, emoji=False), columns, [list(map(str, row)) for row in rows])


def format_size(size_bytes: int | None) -> str:
    return "?" if size_bytes is None else size_in_words(size_bytes)


def format_rate(per_second: int | None) -> str:
    return "?" if per_second is None else f"{per_second:,}"
