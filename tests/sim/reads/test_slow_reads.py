"""All guarantees hold while time slices end at different points on each replica."""

import pytest

from shardraft.config import HostConfig, Limits
from shardraft.errors import Overloaded
from shardraft.host import expiry
from shardraft.host.serving.cold_writes import ColdWrites
from shardraft.host.transactions import leader
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from shardraft.sim.store import SimStore

FREQUENT_FLUSHES = HostConfig(limits=Limits(flush_age_ms_max=50))
WORKLOADS = [
    {"locks": True},
    {"transactions": True, "splits": True},
    {"readers": 2, "watchers": 2, "local_replicas": True},
    {"machines": True},
    {"contention": True},
]


@pytest.mark.heavy
@pytest.mark.parametrize("workload", WORKLOADS, ids="-".join)
def test_invariants_hold_with_slow_reads(workload):
    options = SimulationOptions(seed=1, seconds=6.0, kinds=("slow reads",), config=FREQUENT_FLUSHES, **workload)
    assert simulate(options).faults_by_kind["slow reads"] > 0


@pytest.mark.heavy
@pytest.mark.replaces_code
@pytest.mark.parametrize("splits", [False, True])
def test_invariants_hold_while_all_writes_wait_for_the_disk(monkeypatch, splits):
    waited = []
    monkeypatch.setattr(SimStore, "is_cached", lambda _, shard, keys: waited.append(keys) and False)
    kinds = ("slow reads", "crash leader")
    workload = {"transactions": True, "splits": splits, "locks": splits}
    simulate(SimulationOptions(seed=1, seconds=6.0, kinds=kinds, config=FREQUENT_FLUSHES, **workload))
    assert len(waited) > 10


@pytest.mark.heavy
@pytest.mark.replaces_code
def test_invariants_hold_while_the_newest_write_stops_waiting_as_if_its_deadline_were_near(monkeypatch):
    hurried, take_warm = [], ColdWrites.take_warm

    def hurry(self, now_us):
        *_, write = self.waiting.values()
        if write.attempts and not write.is_warm:
            write.append_us = now_us
            hurried.append(write)
        return take_warm(self, now_us)

    monkeypatch.setattr(SimStore, "is_cached", lambda *_: False)
    monkeypatch.setattr(ColdWrites, "take_warm", hurry)
    kinds, workload = ("slow reads", "crash leader"), {"transactions": True, "locks": True}
    simulate(SimulationOptions(seed=1, seconds=6.0, kinds=kinds, config=FREQUENT_FLUSHES, **workload))
    assert len(hurried) > 10


@pytest.mark.heavy
@pytest.mark.replaces_code
@pytest.mark.parametrize("splits", [False, True])
def test_invariants_hold_while_failed_renewals_keep_their_cutoffs_and_other_keys_expire(monkeypatch, splits):
    listed, refused, encode, take_warm = [], [], expiry.encode_key_expiry, ColdWrites.take_warm

    def refuse_some(self, now_us):
        warm = take_warm(self, now_us)
        for pending in warm:
            if pending.serial % 3 == 0 and any(each.pending is pending for each in self.cutoffs._own):
                self.cutoffs._requests.fail(pending, Overloaded("the log is full", shard=pending.request.shard))
                refused.append(pending)
        return [pending for pending in warm if not pending.answered]

    def record_listed(rows_max, bytes_max, cutoff_ms, rows=()):
        listed.extend(rows)
        return encode(rows_max, bytes_max, cutoff_ms, rows)

    monkeypatch.setattr(SimStore, "is_cached", lambda *_: False)
    monkeypatch.setattr(ColdWrites, "take_warm", refuse_some)
    monkeypatch.setattr(expiry, "encode_key_expiry", record_listed)
    kinds, workload = ("slow reads", "crash leader"), {"transactions": True, "locks": True, "splits": splits}
    simulate(SimulationOptions(seed=1, seconds=6.0, kinds=kinds, config=FREQUENT_FLUSHES, **workload))
    assert len(refused) > 10
    assert listed


@pytest.mark.heavy
@pytest.mark.replaces_code
@pytest.mark.parametrize("splits", [False, True])
def test_invariants_hold_while_every_other_transaction_is_checked_late(monkeypatch, splits):
    asked = []
    monkeypatch.setattr(leader, "needs_late_checks", lambda batch, *_: asked.append(batch) or len(asked) % 2 == 0)
    kinds = ("slow reads", "crash leader")
    workload = {"transactions": True, "splits": splits}
    simulate(SimulationOptions(seed=1, seconds=6.0, kinds=kinds, config=FREQUENT_FLUSHES, **workload))
    assert len(asked) > 10
