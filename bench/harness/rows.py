"""The data types of a run: rows to measure, blocks of rows, and their results."""

from __future__ import annotations

from enum import StrEnum
from typing import Any

import attrs


class Kind(StrEnum):
    """The type of a row's workload. The values appear in row keys and in JSON."""

    PUTS = "puts"
    BATCHES = "batches"
    ATOMIC_BATCHES = "atomic-batches"
    GETS = "gets"
    STALE_GETS = "stale-gets"
    GET_MANY = "get-many"
    SCAN = "scan"
    YCSB = "ycsb"
    WORKERS = "workers"
    CONTENDERS = "contenders"
    FAILOVER = "failover"
    IDLE = "idle"
    MEMORY = "memory"


CONTENDING_ROUTERS = 10
CONTENTION_MIXES = {
    "put": "puts",
    "get": "linearizable gets",
    "counter": "one shared counter",
    "lock": "one lock, acquired and released",
    "transfer": "transfers between two accounts",
    "cross-shard": "transfers between two accounts in different shards",
    "bank": "transfers among 1,000 accounts",
    "hot-bank": "transfers among 3 accounts",
    "large-put": "puts of 100 kB",
    "large-get": "linearizable gets of 100 kB",
    "list": "a list of {records:,} keys with their values",
    "first-keys": "the first {batch} of {records:,} keys",
    "page": "a page of {batch} of {records:,} keys",
}

YCSB_MIXES = {
    "A": "50 % reads, 50 % updates",
    "B": "95 % reads, 5 % updates",
    "C": "reads only",
    "D": "95 % reads of the latest, 5 % inserts",
    "E": "95 % scans of 1 to 100 entries, 5 % inserts",
    "F": "50 % reads, 50 % read-modify-writes",
}


@attrs.frozen(slots=True, kw_only=True)
class Cluster:
    """The cluster configuration for a block. ``shards`` and ``sync_delay_ms`` apply only to shardraft."""

    members: int = 3
    shards: int = 8
    readers: int = 0
    sync_delay_ms: float = 0.0


@attrs.frozen(slots=True, kw_only=True)
class Row:
    """One workload to measure."""

    key: str
    """The row's name, which is the same for every system that runs this workload."""
    kind: Kind
    routers: int = CONTENDING_ROUTERS
    in_flight: int = 1
    batch: int = 1
    """The number of keys per call."""
    seconds: float = 0.0
    """The duration of the timed part."""
    warm_up_seconds: float = 0.0
    """The duration of the untimed load before the timed part. For an idle row, the time allowed to become idle."""
    records: int = 0
    """The number of keys to write beforehand."""
    mix: str = ""
    times: int = 0
    """The number of failovers."""

    @property
    def unit(self) -> str:
        """The unit of ``Measurement.operations`` for this row."""
        if self.kind in (Kind.BATCHES, Kind.ATOMIC_BATCHES, Kind.PUTS, Kind.FAILOVER):
            return "puts"
        if self.kind is Kind.SCAN:
            return "entries"
        if self.kind is Kind.GET_MANY:
            return "keys"
        return "gets" if self.kind in (Kind.GETS, Kind.STALE_GETS) else "operations"

    @property
    def workload(self) -> str:
        """A description of the workload. ``System.subject`` describes the cluster."""
        many = f"{self.in_flight} in flight"
        work = CONTENTION_MIXES.get(self.mix, "").format(records=self.records, batch=self.batch)
        return {
            Kind.PUTS: f"puts, {many}",
            Kind.BATCHES: f"puts in batches of {self.batch:,}, {many}",
            Kind.ATOMIC_BATCHES: f"puts in all-or-nothing batches of {self.batch:,}, {many}",
            Kind.GETS: f"gets, {many}",
            Kind.STALE_GETS: f"stale gets, {many}",
            Kind.GET_MANY: f"get_many of {self.batch:,}, {many}",
            Kind.SCAN: f"scan of all {self.records:,} entries",
            Kind.YCSB: f"YCSB {self.mix} ({YCSB_MIXES.get(self.mix, '')}; zipfian), {many}",
            Kind.FAILOVER: f"kill -9 of the leader under 100 puts/s, {self.times} times",
            Kind.WORKERS: f"{work}, {self.in_flight} blocking process{'es' if self.in_flight > 1 else ''}",
            Kind.CONTENDERS: f"{work}, {self.in_flight:,} tasks on {self.routers:,} routers",
            Kind.IDLE: "idle",
            Kind.MEMORY: f"memory after {self.records:,} keys",
        }[self.kind] + (f", for {self.seconds:.0f} s" if self.key.endswith("-steady") else "")

    @classmethod
    def from_json(cls, fields: dict[str, Any]) -> Row:
        return cls(**{**fields, "kind": Kind(fields["kind"])})


@attrs.frozen(slots=True, kw_only=True)
class Block:
    """Rows that one system runs in sequence on a newly started cluster."""

    number: int
    system: str
    cluster: Cluster
    rows: tuple[Row, ...]
    seconds_max: float

    def to_json(self) -> dict[str, Any]:
        return attrs.asdict(self)

    @classmethod
    def from_json(cls, fields: dict[str, Any]) -> Block:
        rows = tuple(Row.from_json(row) for row in fields["rows"])
        return cls(**{**fields, "cluster": Cluster(**fields["cluster"]), "rows": rows})


@attrs.frozen(slots=True, kw_only=True)
class Measurement:
    """The totals of one row in one round, from which rates are computed."""

    operations: int = 0
    """The amount of work done, in ``Row.unit``."""
    calls: int = 0
    """The number of timed calls, each of which is a sample in ``histogram``."""
    seconds: float = 0.0
    histogram: str = ""
    """An encoded HdrHistogram of latencies in microseconds; empty if none were measured."""
    cpu_seconds: float = 0.0
    """The total CPU time of the server processes."""
    client_cpu_seconds: float = 0.0
    disk_bytes: int = 0
    """The total bytes that the server processes wrote to disk."""
    rss_bytes: int = 0
    """The peak of the servers' combined resident memory."""
    rss_bytes_largest: int = 0
    """The peak resident memory of the largest server process."""
    others_share: float = 0.0
    """The fraction of the machine's CPU that processes outside the benchmark used."""
    written: int = 0
    read_back: int = 0
    wrong: int = 0
    samples: tuple[float, ...] = ()
    """Individual values, such as the gap of each failover in seconds."""


@attrs.frozen(slots=True, kw_only=True)
class Outcome:
    """The result of one row in one block: either a measurement or a failure message."""

    key: str
    system: str
    workload: str
    unit: str
    version: str
    promise: str
    measurement: Measurement | None = None
    failure: str = ""

    def __attrs_post_init__(self) -> None:
        assert (self.measurement is None) == bool(self.failure), "a row has a number or a reason why not"
        if self.measurement is not None:
            assert self.workload, "a number has its workload"
            assert self.version, "a number has its version"
            assert self.promise, "a number has its promise on disk"

    def to_json(self) -> dict[str, Any]:
        return attrs.asdict(self)

    @classmethod
    def from_json(cls, fields: dict[str, Any]) -> Outcome:
        measured = fields["measurement"]
        if measured is not None:
            measured = Measurement(**{**measured, "samples": tuple(measured["samples"])})
        return cls(**{**fields, "measurement": measured})
