"""The statistics of a simulation: the faults that it injected, and the checks that it made."""

from __future__ import annotations

from typing import Final

import attrs

# Effects that a fault may have, depending on its timing. Reports count them among the faults.
TORN: Final = "torn batch"
STOPPED: Final = "stop at a damaged record"
FULL: Final = "stop at a full disk"
REFUSED: Final = "refusal of a disk"
SENT_BY_FOLLOWER: Final = "copy sent by a follower"


@attrs.frozen(slots=True, kw_only=True)
class Report:
    """The result of a simulation that violated no guarantee."""

    seed: int
    hosts: int
    shards: int
    learners: int
    seconds: float
    trace_hash: str
    """Identifies the exact run: equal hashes mean the same events in the same order."""
    events: int
    faults: int
    faults_by_kind: dict[str, int]
    """How often each kind of fault took effect, and how often each of ``World.effect_counts`` occurred."""
    frames_sent: int
    frames_lost: int
    frames_doubled: int
    frames_late: int
    acknowledged: int
    refused: int
    unknown: int
    reads: int
    stale_reads: int
    duplicates: int
    copies: int
    """The number of snapshots installed."""
    recovery_ms: int
    """The time from healing until every shard had a leader and accepted a write, and all replicas had caught up."""
    slow_recoveries: list[str]
    """What recovered only after the simulator's bound, such as "replicas" or "watchers"."""
    checked: dict[str, int]
    """The number of times that each check was made, by name."""

    def lines(self) -> list[str]:
        """Format the report as readable lines."""
        learners = f", {self.learners} learners" if self.learners else ""
        kinds = ", ".join(f"{name} {count}" for name, count in self.faults_by_kind.items())
        frames = f"{self.frames_lost} lost, {self.frames_doubled} doubled, {self.frames_late} late"
        checked = ", ".join(f"{name} {count}" for name, count in self.checked.items())
        slow = f"; slower than expected: {', '.join(self.slow_recoveries)}" if self.slow_recoveries else ""
        return [
            f"seed {self.seed}: {self.hosts} hosts, {self.shards} shards{learners}, {self.seconds:g} simulated seconds",
            f"{self.events} events, {self.faults} faults, {self.copies} copies installed",
            f"faults by kind: {kinds or 'none'}",
            f"frames: {self.frames_sent} sent, {frames}",
            f"writes: {self.acknowledged} acknowledged, {self.refused} refused, {self.unknown} of unknown outcome",
            f"retried operations answered without applying them twice: {self.duplicates}",
            f"reads: {self.reads} linearizable, {self.stale_reads} stale",
            f"recovered {self.recovery_ms} ms after healing{slow}",
            f"checked: {checked}",
            f"trace hash {self.trace_hash}",
        ]
