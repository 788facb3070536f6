"""``ADD`` in the state machine. Its values and TTL rules are tested in ``tests/router/test_core_counters``."""

import pytest

from shardraft.errors import InvalidArgument
from shardraft.kv.commands import ADD, TTL_MS_MAX, Outcome
from shardraft.kv.counters import ADD_VALUE, decode_total
from shardraft.wire.stored import decode_machine_state, encode_machine_state
from tests.kv.replica import Op, Replica, batch_of, outcomes_of, put


def add(key, amount, ttl_ms=0):
    return Op(ADD, key, ADD_VALUE.pack(ttl_ms, amount))


def test_a_regrouped_retry_after_a_restart_returns_the_first_totals():
    replica = Replica()
    operations = [add(b"n", -5), put(b"n", if_absent=True), add(b"n", 7), add(b"n", 1)]
    replica.write(*operations[:3])
    replica.flush()
    replica.store.state = decode_machine_state(encode_machine_state(replica.store.state))
    replica.crash()
    result = replica.write(*operations, positions=range(4))
    assert outcomes_of(result) == [Outcome.ADDED, Outcome.CONFLICT, Outcome.ADDED, Outcome.ADDED]
    assert list(map(decode_total, result.found_revisions)) == [-5, 1, 2, 3]
    assert replica.machine.get(b"n").value == b"3"


@pytest.mark.parametrize(
    "batch",
    [
        batch_of(Op(ADD, b"n")),
        batch_of(Op(ADD, b"n", bytes(17))),
        batch_of(add(b"n", 1, TTL_MS_MAX + 1)),
        batch_of(add(b"n", 1), atomic=True),
    ],
)
def test_an_invalid_add_never_reaches_the_log(batch):
    with pytest.raises(InvalidArgument):
        Replica().machine.check(batch)
