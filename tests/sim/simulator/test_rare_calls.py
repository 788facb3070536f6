"""The checked workloads reach the code that moves, retries or drops calls in rare situations."""

import pytest

from shardraft.host.reads.queue import ReadQueue
from shardraft.host.serving import reply_pacing
from shardraft.host.serving.pending import PendingRequests
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from shardraft_router.core.calls import AtomicCall
from shardraft_router.core.earlier_writes import EarlierWrites
from shardraft_router.core.lanes import Lanes
from shardraft_router.core.locks.claims import Claim
from shardraft_router.core.machines.writer import LogWriter
from shardraft_router.core.reads import ReadLane
from shardraft_router.core.transactions.snapshot_fetch import SnapshotFetch
from shardraft_router.core.writes import WriteLane

pytestmark = [pytest.mark.heavy, pytest.mark.replaces_code]

SEEDS_MAX = 30
"""A test ends at the first seeds that suffice. Only a failure runs this many."""


@pytest.fixture
def missing():
    """The names of the expected situations that have not occurred yet."""
    return set()


@pytest.fixture
def expect(monkeypatch, missing):
    """Return a function that expects a call of ``owner.name`` whose arguments satisfy ``condition``."""

    def expect(situation, owner, name, condition=lambda *_: True):
        original = getattr(owner, name)

        def observed(*arguments):
            if situation in missing and condition(*arguments):
                missing.remove(situation)
            return original(*arguments)

        missing.add(situation)
        monkeypatch.setattr(owner, name, observed)

    return expect


def run_until_none_is_missing(missing, mode, seeds_max=SEEDS_MAX, **flags):
    for seed in range(seeds_max):
        simulate(SimulationOptions(seed=seed, seconds=4.0, learners=(), only_faults=(), modes=(mode,), **flags))
        if not missing:
            return
    pytest.fail(f"no seed reached: {sorted(missing)}")


def test_low_limits_refuse_requests_and_divide_reads(expect, missing):
    expect("request limit", PendingRequests, "admit", lambda pending, *_: pending.count >= pending.requests_max)
    expect("divided read", ReadLane, "_divide")
    expect("snapshot without values", SnapshotFetch, "_read_without_values")
    run_until_none_is_missing(missing, "low limits")


@pytest.mark.nightly
def test_an_overloaded_host_sheds_queued_reads(monkeypatch, missing):
    shed = ReadQueue._shed

    def observed(queue, now_us):
        before = queue._overload.shed_total
        shed(queue, now_us)
        if queue._overload.shed_total > before:
            missing.clear()

    missing.add("shed read")
    monkeypatch.setattr(ReadQueue, "_shed", observed)
    run_until_none_is_missing(missing, "overload", seeds_max=150)  # Only about one seed in twenty sheds a read.


@pytest.mark.nightly
def test_replies_are_shortened_and_sessions_end_under_queued_batches(expect, missing):
    expect("shortened reply", reply_pacing, "_first_values", lambda reply, rows: rows < len(reply.values))
    expect("ended session", WriteLane, "_session_expired", lambda _, batch, error: "the router ended" in str(error))
    run_until_none_is_missing(missing, "small windows")


def test_a_split_spreads_atomic_batches(expect, missing):
    def is_spread(lanes, batch):
        atomic = [call for call in batch.calls if isinstance(call, AtomicCall) and not call.cross_shard]
        return any(len(lanes._shards_of(call.keys)) > 1 for call in atomic)

    expect("not applied", Lanes, "_route_batch", lambda lanes, each: not each.maybe_applied and is_spread(lanes, each))
    expect("maybe applied", Lanes, "_route_batch", lambda lanes, each: each.maybe_applied and is_spread(lanes, each))
    run_until_none_is_missing(missing, "small windows", splits=True)


def test_releases_wait_for_unqueued_writes_and_waiters_stop(expect, missing):
    expect("slot wait", EarlierWrites, "_add_successors", lambda earlier: earlier._slot_deadlines_us)
    expect("failed compound write", EarlierWrites, "_add_successors", lambda earlier: earlier._has_failed_compound)
    expect("stopped waiter", Claim, "stop_waiting", lambda claim: not claim.is_ended and not claim.is_acquired)
    run_until_none_is_missing(missing, "small windows", locks=True, shards=1)


def test_machines_repair_and_store_requested_snapshots(expect, missing):
    for name in ("_repair", "_serve_snapshot_requests"):
        expect(name, LogWriter, name)
    run_until_none_is_missing(missing, "small windows", machines=True, shards=1)
