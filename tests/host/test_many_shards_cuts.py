"""Cuts of as many shards as a cluster may have, each of which has shared a transaction with all others."""

from random import Random

import pytest

from shardraft.config import Limits
from shardraft.host.cuts.lowering import applied_cut, lower
from shardraft.host.disk.memory import even_share
from shardraft.kv import state_machine
from shardraft.kv.cuts import past
from shardraft.kv.cuts.cut import raise_needs
from shardraft.kv.cuts.past import PastMemory
from shardraft.kv.cuts.pins import Selection
from shardraft.kv.state_machine import MachineState, ShardStateMachine
from shardraft.kv.transactions.table import Hold
from shardraft.shards.keyspace import KeyRange
from tests.kv.replica import MemoryStore, batch_of, put

EVERYTHING = Selection(KeyRange(), KeyRange(), 0)


class Shards:
    """The replicas of one host. Each has the key that is its name."""

    def __init__(self, count):
        memory, self.transactions = PastMemory(), 0
        names = [number.to_bytes(2, "big") for number in range(count)]
        self.machines = []
        for shard, (name, end) in enumerate(zip(names, [*names[1:], b""], strict=True), 1):
            state = MachineState(shard, KeyRange(name, end), 1)
            self.machines.append(ShardStateMachine(state, MemoryStore(state), Limits(), past_memory=memory))
        self.transact(self.machines)

    def transact(self, machines, held=()):
        """Write a part in each of ``machines``, except that those in ``held`` only take their hold."""
        self.transactions += 1
        transaction = 1, self.transactions
        for machine in machines:
            machine.apply_noop(machine.last_applied + 1, 1, 0, 0)
        lock_point = tuple((machine.key_range.start, machine.last_applied) for machine in machines)
        for machine in machines:
            key, table = machine.key_range.start, machine.transactions
            if machine in held:
                table.holds[transaction] = Hold(transaction, {key: True}, machine.last_applied, 0)
            else:
                machine.apply_noop(machine.last_applied + 1, 1, 0, 0)
                machine.write_part(batch_of(put(key)), transaction, lock_point)

    def transfer_at_random(self, count):
        random = Random(1)
        for _ in range(count):
            self.transact(random.sample(self.machines, 2))

    def keep_budget(self):
        share = even_share([machine.past.size_bytes for machine in self.machines], Limits().past_bytes_max)
        assert share is None or all(machine.past.shrink(share) for machine in self.machines)

    def lower(self, machines):
        shards = [(machine, EVERYTHING) for machine in machines]
        return lower(applied_cut(shards), shards)


@pytest.mark.parametrize("count", [256, pytest.param(1024, marks=pytest.mark.slow)])
def test_the_default_budget_keeps_a_half_written_transaction(count):
    shards = Shards(count)
    shards.keep_budget()
    shards.transfer_at_random(count)
    written, held = shards.machines[:2]
    shards.transact([written, held], held=[held])
    shards.keep_budget()
    expected = {machine.key_range.start: machine.last_applied for machine in shards.machines}
    expected[written.key_range.start] -= 1
    report = shards.lower(shards.machines)
    assert (report.cut.indexes, report.needs) == (expected, {})


def test_a_report_has_the_older_needs_of_other_hosts_but_not_those_of_a_hidden_part():
    shards = Shards(3)
    first, second, elsewhere = shards.machines
    for _ in range(40):
        shards.transact([first, elsewhere])
    needed = elsewhere.last_applied - 1
    shards.transact(shards.machines, held=[second])
    for _ in range(40):
        shards.transact([first, elsewhere])
    assert shards.lower([first, second]).needs == {elsewhere.key_range.start: needed}


@pytest.mark.replaces_code
def test_the_parts_of_a_transaction_raise_the_needs_of_their_host_once(monkeypatch):
    shards, raised = Shards(16), []
    for module in past, state_machine:
        monkeypatch.setattr(module, "raise_needs", lambda *arguments: raised.append(raise_needs(*arguments)))
    shards.transact(shards.machines)
    assert len(raised) == 1
    expected = {machine.key_range.start: machine.last_applied - 1 for machine in shards.machines}
    assert all(machine.transactions.needs == machine.past.host_needs == expected for machine in shards.machines)
