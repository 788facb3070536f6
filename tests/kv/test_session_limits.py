"""What a state machine does with an entry depends on the replicated limits, and not on its host's settings."""

import attrs
import pytest

from shardraft.config import Limits
from shardraft.kv.commands import BatchResult, Refusal
from shardraft.kv.session_limits import SessionLimits, decode_session_limits, encode_session_limits
from shardraft.kv.splits import DIVIDE, SplitStep
from shardraft.kv.transactions.steps import Begin, Commit, End, Status
from shardraft.shards.splits import Split, encode_splits
from shardraft.types import INTEGER_MAX
from tests.host import transacting
from tests.kv.replica import OTHER_SESSION, Replica, batch_of, put
from tests.kv.test_transaction_steps import new_machine, run

IDLE_MS = 100_000
LIMITS = SessionLimits(2, IDLE_MS, 4)


def set_limits(machine, limits=LIMITS):
    machine.apply_session_limits(machine.last_applied + 1, 1, machine.time_us, 0, limits)


def apply(machine, batch, time_us=0):
    return machine.apply_batch(machine.last_applied + 1, 1, time_us, 0, batch)


@pytest.mark.replaces_code
def test_no_setting_changes_an_outcome():
    lowest = object.__new__(Limits)  # The constructor would reject these values.
    for field in attrs.fields(Limits):
        object.__setattr__(lowest, field.name, 1)
    machines = [Replica(lowest).machine, Replica(Limits()).machine]
    for machine in machines:
        set_limits(machine)
        two = (put(b"first"), put(b"second"))
        assert isinstance(apply(machine, batch_of(*two, sequence=3)), BatchResult)
        assert apply(machine, batch_of(*two, sequence=4)) is Refusal.WINDOW_FULL
        assert isinstance(apply(machine, batch_of(*two, session=OTHER_SESSION)), BatchResult)
        third = batch_of(*two, session=b"3" * 16)
        assert apply(machine, third, 1000 * IDLE_MS) is Refusal.SESSIONS_FULL
        assert isinstance(apply(machine, third, 1000 * IDLE_MS + 1), BatchResult)
    assert machines[0].state() == machines[1].state()


def test_lower_limits_drop_no_session_and_no_result():
    machine = Replica().machine
    set_limits(machine)
    first = apply(machine, batch_of(put(b"key"), sequence=3))
    apply(machine, batch_of(put(b"key"), session=OTHER_SESSION))
    sessions = machine.state().sessions
    set_limits(machine, SessionLimits(1, IDLE_MS, 1))
    assert machine.state().sessions == sessions
    assert apply(machine, batch_of(put(b"key"), sequence=3, answered_below=3)) == first


def test_a_transaction_is_not_applied_again_if_the_window_narrows_before_its_end():
    machine, batch = new_machine(), attrs.evolve(transacting.batch_of(3, [transacting.put(b"a")]), answered_below=0)
    set_limits(machine)
    number = 2 << 8
    assert run(machine, Begin(batch, (1,)), Commit(number, batch)) == [Status.OK, Status.APPLIED]
    set_limits(machine, attrs.evolve(LIMITS, session_window_max=1))
    run(machine, End(number, BatchResult(1, b"\1")))
    set_limits(machine)
    assert run(machine, Begin(batch, (1,))) == [Status.DUPLICATE]


def test_both_halves_of_a_split_have_the_limits():
    machine = Replica().machine
    set_limits(machine)
    child = machine.divide(2, 1, 0, 0, SplitStep(DIVIDE, encode_splits((Split(2, machine.shard, 8, b"m"),))))
    assert child.session_limits == machine.state().session_limits == LIMITS


def test_the_limits_count_as_flushed_only_once_an_image_with_them_is_durable():
    replica = Replica()
    replica.begin_flush()
    set_limits(replica.machine)
    replica.end_flush()
    replica.begin_flush()
    assert not replica.machine.has_flushed_session_limits
    replica.end_flush()
    set_limits(replica.machine)
    assert replica.machine.has_flushed_session_limits


def test_a_refused_write_changes_the_rolling_hash_only_with_replicated_limits():
    def hash_after(sessions_max, limits):
        machine = Replica(Limits(sessions_max=sessions_max)).machine
        if limits:
            set_limits(machine, limits)
        apply(machine, batch_of(put(b"key")))
        apply(machine, batch_of(put(b"key"), session=OTHER_SESSION))
        machine.apply_noop(machine.last_applied + 1, 1, 0, 0)
        return machine.applied_hash

    assert hash_after(2, LIMITS) != hash_after(2, attrs.evolve(LIMITS, sessions_max=1))
    assert hash_after(2, None) == hash_after(1, None), "version 0.11.0 must compute the same hash"


def test_a_huge_setting_can_be_encoded():
    encoded = encode_session_limits(attrs.evolve(LIMITS, sessions_max=10**30))
    assert decode_session_limits(encoded).sessions_max == INTEGER_MAX
