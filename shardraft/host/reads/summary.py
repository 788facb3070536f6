"""The summary from which a router learns whether a read may be torn (docs/protocol/reads.md, "Whole reads")."""

from __future__ import annotations

from shardraft.kv.state_machine import ShardStateMachine
from shardraft.requests.data import ShardSummary
from shardraft.types import Revision


def summary_of(machine: ShardStateMachine, first: Revision, newest: Revision, may_lack_keys: bool) -> ShardSummary:
    """Return the summary of rows that were read from the revision ``first`` on, of which none is above ``newest``."""
    if may_lack_keys:
        newest = max(newest, machine.deleted_revision)
    return first, min(machine.atomic_revision, newest), min(machine.part_revision, newest)
