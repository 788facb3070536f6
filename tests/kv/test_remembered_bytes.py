"""The stored size of session results is tracked accurately, and limited."""

from __future__ import annotations

from random import Random

import attrs
import pytest

from shardraft.config import Limits
from shardraft.errors import Overloaded
from shardraft.wire.stored import encode_machine_state
from tests.kv.replica import OTHER_SESSION, SESSION, Replica, batch_of, put

IDLE_MS = 60_001
LIMITS = Limits(session_results_bytes_max=1000, session_idle_ms_min=IDLE_MS, session_window_max=64)


def stored_bytes(replica: Replica) -> int:
    """Return the bytes that the sessions add to the encoded state, give or take some padding."""
    state = replica.machine.state()
    return len(encode_machine_state(state)) - len(encode_machine_state(attrs.evolve(state, sessions=())))


def fill(replica: Replica) -> None:
    """Write batches in one session until its results reach ``session_results_bytes_max``."""
    sequence = 0
    while replica.machine._sessions.size_bytes < LIMITS.session_results_bytes_max:
        replica.write(*[put(b"%d" % number) for number in range(50)], sequence=sequence)
        sequence += 1


@pytest.mark.parametrize("seed", range(5))
def test_results_bytes_matches_the_encoded_size_of_the_sessions(seed: int) -> None:
    random = Random(seed)
    replica = Replica(attrs.evolve(LIMITS, sessions_max=4))
    sequences = dict.fromkeys((b"%016d" % number for number in range(6)), 0)
    for _ in range(300):
        replica.time_us += random.choice((0, 30_000_000))
        session = random.choice(list(sequences))
        sequence = sequences[session] = sequences[session] + random.choice((0, 1, 1, 3))
        operations = [put(b"k%d" % random.randrange(9), if_absent=random.random() < 0.3) for _ in range(3)]
        answered_below = random.randint(max(0, sequence - 9), sequence)
        replica.apply(batch_of(*operations, sequence=sequence, session=session, answered_below=answered_below))
        if random.random() < 0.05:
            replica.expire(replica.time_us - 200_000_000)
        assert abs(stored_bytes(replica) - replica.machine._sessions.size_bytes) < 48
    replica.machine.restore(replica.machine.state())
    assert abs(stored_bytes(replica) - replica.machine._sessions.size_bytes) < 48


def test_at_the_results_limit_new_sessions_are_refused_and_existing_ones_are_served() -> None:
    replica = Replica(LIMITS)
    fill(replica)
    with pytest.raises(Overloaded, match="limit for session results"):
        replica.machine.check(batch_of(put(b"k"), session=OTHER_SESSION))
    replica.machine.check(batch_of(put(b"k"), session=SESSION, sequence=60, answered_below=60))
    replica.write(put(b"k"), sequence=60, answered_below=60)
    replica.machine.check(batch_of(put(b"k"), session=OTHER_SESSION))


def test_idle_sessions_expire_early_when_results_are_large() -> None:
    replica = Replica(LIMITS)
    replica.write(put(b"k"))
    later_us = replica.time_us + IDLE_MS * 1000 + 1
    assert replica.machine.expirable_before(later_us) is None
    fill(replica)
    before_us = replica.machine.expirable_before(later_us)
    assert before_us is not None
    assert replica.expire(before_us) == 1
    assert replica.machine._sessions.size_bytes == 0
