"""The full and the quick plan: which system runs which rows, and in which order.

The systems are interleaved: each runs the same block of rows, and the second round reverses their order. A drift in the
machine's speed therefore affects all systems equally. Each block gets a new cluster.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import attrs

from bench.harness.launching import find_program
from bench.harness.ports import System
from bench.harness.published import table_of
from bench.harness.rows import YCSB_MIXES, Block, Cluster, Kind, Row

BLOCK_SECONDS_EXTRA = 90.0
ROW_SECONDS_EXTRA = 20.0
PUTTERS = ("shardraft", "etcd", "redis", "nats", "pysyncobj", "pysyncobj-at-once", "shardraft-asyncio")
READERS = ("shardraft", "etcd", "redis", "nats", "shardraft-asyncio")


@attrs.frozen(slots=True, kw_only=True)
class Scale:
    """The parameters in which the quick run differs from the full run."""

    seconds: float
    warm_up_seconds: float
    rounds: int
    putters: tuple[str, ...] = PUTTERS
    readers: tuple[str, ...] = READERS
    in_flight: tuple[int, ...] = (1, 16, 64, 256)
    read_in_flight: tuple[int, ...] = (64, 256)
    batches: tuple[int, ...] = (100, 1_000)
    records: int = 100_000
    mixes: tuple[str, ...] = tuple(YCSB_MIXES)
    mixers: tuple[str, ...] = ("shardraft", "etcd", "redis")
    shards: tuple[int, ...] = (1, 8, 64)
    voters: tuple[int, ...] = (1, 3, 5)
    voters_systems: tuple[str, ...] = ("shardraft", "etcd")
    steady_seconds: float = 60.0
    failovers: int = 10
    idle_seconds: float = 10.0
    idle_settle_seconds: float = 8.0
    idlers: tuple[str, ...] = ("shardraft", "etcd", "redis", "nats", "pysyncobj")
    memory_systems: tuple[str, ...] = ("shardraft", "etcd", "redis", "nats", "pysyncobj-at-once")
    minutes_max: float = 55.0


FULL = Scale(seconds=5.0, warm_up_seconds=1.0, rounds=2)
QUICK = Scale(
    seconds=1.2,
    warm_up_seconds=0.4,
    rounds=1,
    putters=("shardraft", "etcd", "pysyncobj-at-once"),
    readers=("shardraft", "etcd", "redis"),
    in_flight=(1, 64, 256),
    batches=(100,),
    records=20_000,
    mixes=("A",),
    mixers=("shardraft", "etcd"),
    shards=(1, 64),
    voters=(5,),
    voters_systems=("shardraft",),
    steady_seconds=6.0,
    failovers=1,
    idle_seconds=3.0,
    idle_settle_seconds=4.0,
    idlers=("shardraft", "etcd"),
    memory_systems=("shardraft", "etcd"),
    minutes_max=8.0,
)
MEMORY_RECORDS = 100_000
WORKERS = 32
LISTED_KEYS = 20_000
CONTENTION_SECONDS_MAX = 2.0
IDLE_SHARDS = 1_000
SYNC_DELAY_MS = 5.0


def make_plan(scale: Scale, systems: dict[str, System], *, kinds: Iterable[str] = ()) -> list[Block]:
    """Return all blocks in order, omitting rows that a system does not support and blocks without rows.

    ``kinds`` selects rows by key prefix; if it is empty, all rows are selected. The kinds ``asynchronous``,
    ``blocking`` and ``contention`` select the rows of those published tables.
    """
    parts = (_puts, _reads, _mixes, _workers, _contenders, _variations, _failover_idle_memory)
    layouts = [layout for part in parts for layout in part(scale)]
    blocks: list[Block] = []
    for name, cluster, rows in layouts:
        system = systems.get(name)
        if system is None:
            continue
        offered = tuple(row for row in rows if _is_offered(row, system) and _is_wanted(row, tuple(kinds)))
        if offered:
            seconds = BLOCK_SECONDS_EXTRA + sum(_seconds(row) for row in offered)
            blocks.append(
                Block(number=len(blocks) + 1, system=name, cluster=cluster, rows=offered, seconds_max=seconds)
            )
    return blocks


LayoutOptions = tuple[str, Cluster, list[Row]]


def _is_offered(row: Row, system: System) -> bool:
    return row.kind in system.offers and (system.is_ordered or row.mix != "E")


def _is_wanted(row: Row, kinds: Sequence[str]) -> bool:
    if table_of(row.key) in kinds:
        return True
    return not kinds or any(row.key.startswith(kind) for kind in kinds)


def _seconds(row: Row) -> float:
    return row.warm_up_seconds + row.seconds + ROW_SECONDS_EXTRA * max(1, row.times) + row.records / 1_000


def _interleave(scale: Scale, names: Sequence[str]) -> list[str]:
    """Repeat ``names`` once per round, reversing the order in every second round."""
    return [name for turn in range(scale.rounds) for name in (names if turn % 2 == 0 else names[::-1])]


def _put_row(scale: Scale, in_flight: int, suffix: str = "") -> Row:
    return _timed(scale, Row(key=f"puts-{in_flight}{suffix}", kind=Kind.PUTS, in_flight=in_flight))


def _batch_row(scale: Scale, batch: int, suffix: str = "", kind: Kind = Kind.BATCHES) -> Row:
    in_flight = 16 if batch <= 100 else 4
    return _timed(scale, Row(key=f"{kind}-{batch}{suffix}", kind=kind, batch=batch, in_flight=in_flight))


def _timed(scale: Scale, row: Row) -> Row:
    return attrs.evolve(row, seconds=scale.seconds, warm_up_seconds=scale.warm_up_seconds)


def _puts(scale: Scale) -> list[LayoutOptions]:
    rows = [_put_row(scale, in_flight) for in_flight in scale.in_flight]
    rows += [_batch_row(scale, batch) for batch in scale.batches]
    rows.append(_batch_row(scale, 100, kind=Kind.ATOMIC_BATCHES))
    slow_rows = [_put_row(scale, in_flight, "-slow-sync") for in_flight in scale.in_flight]
    slow_rows += [_batch_row(scale, size, "-slow-sync") for size in scale.batches]
    layouts: list[LayoutOptions] = []
    for name in _interleave(scale, scale.putters):
        layouts.append((name, Cluster(), rows))
        if name == "shardraft" and find_program("cc"):  # The slow disk is a program that must be compiled.
            layouts.append((name, Cluster(sync_delay_ms=SYNC_DELAY_MS), slow_rows))
    return layouts


def _reads(scale: Scale) -> list[LayoutOptions]:
    rows = [
        Row(key=f"{kind}-{in_flight}", kind=kind, in_flight=in_flight)
        for kind in (Kind.GETS, Kind.STALE_GETS)
        for in_flight in scale.read_in_flight
    ]
    rows.append(Row(key="get-many-100", kind=Kind.GET_MANY, in_flight=16, batch=100))
    rows.append(Row(key="scan", kind=Kind.SCAN))
    rows = [_timed(scale, attrs.evolve(row, records=scale.records)) for row in rows]
    return [(name, Cluster(readers=1), rows) for name in _interleave(scale, scale.readers)]


def _mixes(scale: Scale) -> list[LayoutOptions]:
    rows = [
        _timed(scale, Row(key=f"ycsb-{mix}", kind=Kind.YCSB, mix=mix, in_flight=64, records=scale.records // 5))
        for mix in scale.mixes
    ]
    return [(name, Cluster(), rows) for name in _interleave(scale, scale.mixers)]


def _workers(scale: Scale) -> list[LayoutOptions]:
    one = Row(key="", kind=Kind.WORKERS, seconds=min(scale.seconds, CONTENTION_SECONDS_MAX), warm_up_seconds=0.3)
    mixes = ("put", "get", "counter", "lock", "bank", "hot-bank")
    rows = [attrs.evolve(one, key=f"workers-{mix}", mix=mix, in_flight=WORKERS) for mix in mixes]
    rows.append(attrs.evolve(one, key="workers-free-lock", mix="lock"))
    rows += [attrs.evolve(one, key=f"workers-{mix}-alone", mix=mix) for mix in ("put", "get", "bank")]
    rows += [attrs.evolve(one, key=f"workers-{mix}", mix=mix, in_flight=4) for mix in ("large-put", "large-get")]
    # Lists come last, so that they read a store that has been written to, not one that was just loaded.
    rows.append(attrs.evolve(one, key="workers-list-3", mix="list", records=3))
    rows.append(attrs.evolve(one, key="workers-first-keys", mix="first-keys", records=LISTED_KEYS, batch=10))
    rows.append(attrs.evolve(one, key="workers-page", mix="page", records=LISTED_KEYS, batch=100))
    return [(name, Cluster(), rows) for name in _interleave(scale, ("shardraft", "etcd"))]


def _contenders(scale: Scale) -> list[LayoutOptions]:
    seconds = min(scale.seconds, CONTENTION_SECONDS_MAX)
    one = Row(key="", kind=Kind.CONTENDERS, seconds=seconds)
    # All routers share one event loop, which 1,000 of them would nearly saturate even while idle.
    rows = [
        attrs.evolve(one, key=f"contenders-{mix}-{name}", mix=mix, in_flight=tasks, routers=routers)
        for mix in ("lock", "counter", "transfer", "cross-shard")
        for name, tasks, routers in (("10", 10, 10), ("1000", 1_000, 10), ("200-routers", 200, 200))
    ]
    return [("shardraft", Cluster(), rows)] * scale.rounds


def _variations(scale: Scale) -> list[LayoutOptions]:
    layouts: list[LayoutOptions] = []
    for shards in _interleave(scale, [str(count) for count in scale.shards]):
        row = _put_row(scale, 256, f"-shards-{shards}")
        layouts.append(("shardraft", Cluster(shards=int(shards)), [row]))
    for voters in scale.voters:
        row = _put_row(scale, 256, f"-voters-{voters}")
        layouts += [(name, Cluster(members=voters), [row]) for name in scale.voters_systems]
    steady = attrs.evolve(_put_row(scale, 256, "-steady"), seconds=scale.steady_seconds)
    return [*layouts, ("shardraft", Cluster(), [steady])]


def _failover_idle_memory(scale: Scale) -> list[LayoutOptions]:
    failover = Row(key="failover", kind=Kind.FAILOVER, times=scale.failovers)
    layouts: list[LayoutOptions] = [(name, Cluster(shards=1), [failover]) for name in ("shardraft", "etcd")]
    idle = Row(key="idle", kind=Kind.IDLE, seconds=scale.idle_seconds, warm_up_seconds=scale.idle_settle_seconds)
    layouts += [(name, Cluster(), [idle]) for name in scale.idlers]
    many = attrs.evolve(idle, key=f"idle-shards-{IDLE_SHARDS}")
    layouts.append(("shardraft", Cluster(shards=IDLE_SHARDS), [many]))
    memory = Row(key="memory", kind=Kind.MEMORY, records=MEMORY_RECORDS)
    return [*layouts, *((name, Cluster(), [memory]) for name in scale.memory_systems)]
