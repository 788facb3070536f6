"""Declares the learners and the archive that should be running (docs/operate/monitoring.md)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from shardraft.admin.operations import host_reports, push_marks
from shardraft.admin.procedure import Procedure, new_deadline
from shardraft.errors import InvalidArgument
from shardraft.placement.maps import map_of
from shardraft.reporting import named
from shardraft.shards.marks import MARKS_MAX, MarkKind
from shardraft.types import NO_HOST, HostId

EXPECTED_LEARNERS_MAX: Final = MARKS_MAX // 2
"""The most ids that can ever be declared. An undone mark stays in the map, and too many marks would evict a drain."""
ARCHIVE_LAG_SECONDS_MAX: Final = 366 * 86_400


def expect_learners(learners: Sequence[HostId], *, undo: bool = False) -> Procedure[None]:
    return _set_expectations(MarkKind.EXPECTED_LEARNER, sorted(set(learners)), int(not undo))


def expect_archive(within_seconds: int) -> Procedure[None]:
    """Declare the lag that the archive may have. 0 declares that no archive is expected."""
    return _set_expectations(MarkKind.EXPECTED_ARCHIVE, [NO_HOST], within_seconds)


def _set_expectations(kind: MarkKind, hosts: list[HostId], value: int) -> Procedure[None]:
    deadline_us = yield from new_deadline()
    replies = yield from host_reports()
    shard_map = map_of(replies)
    declared = {mark.host for mark in shard_map.marks if mark.kind is kind}
    if kind is MarkKind.EXPECTED_LEARNER and not value:
        hosts = [host for host in hosts if host in declared]
    elif voters := {each.host for each in shard_map.hosts}.intersection(hosts):
        raise InvalidArgument(f"only learners can be declared, not voter {named('host', voters)} (see shardraft tree)")
    elif len(declared.union(hosts)) > EXPECTED_LEARNERS_MAX:
        raise InvalidArgument(
            f"at most {EXPECTED_LEARNERS_MAX:,} learner ids can be declared, including those that were undone: "
            "reuse an earlier id, and leave autoscaled learners undeclared"
        )
    reachable = {reply.host for reply in replies}
    yield from push_marks(replies, [(kind, host, value) for host in hosts], reachable, deadline_us)
