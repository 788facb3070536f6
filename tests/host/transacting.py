"""An in-memory cluster with helpers for transactions across shards."""

from __future__ import annotations

from itertools import combinations, count

from shardraft.host.messages import TransactionMessage
from shardraft.host.transactions.messages import decode_items
from shardraft.kv.commands import ANY_REVISION, KEEP, PUT, Batch
from shardraft.requests import Consistency, ReadRequest
from tests.host.cluster import Cluster, write_request


def put(key, value=b"new", condition=ANY_REVISION):
    return PUT, key, value, condition


def check(key, condition=ANY_REVISION):
    return KEEP, key, b"", condition


def batch_of(sequence, operations, *, cross_shard=True, groups=()):
    kinds, keys, values, conditions = zip(*operations, strict=True)
    return Batch(
        b"s" * 16, sequence, 0, True, cross_shard, 1, bytes(kinds), keys, values, conditions, (), groups, cross_shard
    )


class TransactingCluster(Cluster):
    """Three shards with leaders on different hosts. ``a``, ``b`` and ``c`` are keys of shards 1, 2 and 3.

    Each request returns a function that gives its reply, or None while it waits.
    """

    def __init__(self, hosts=3, **options):
        super().__init__(hosts, 3, **options)
        for pair in combinations(self.processes, 2):
            self.connect(*pair)
        self.run(2)
        self.ids = count(1)
        self.a, self.b, self.c = (self.key(shard, b"key") for shard in (1, 2, 3))

    def key(self, shard, name):
        return self.shard_map.shard_by_id(shard).key_range.start.ljust(2, b"\0") + name

    def machine(self, shard):
        return self.leader_of(shard).host.voters[shard].machine

    def value(self, key):
        stored = self.machine(self.shard_map.shard_of(key).shard).get(key)
        return stored and stored.value

    def submit(self, request, at=None, *, settle=True):
        process = at or self.leader_of(request.shard)
        self.send_request(process, request)
        if settle:
            self.run(0)
        return lambda: self.reply_to(process, request.request_id)

    def send(self, batch, shard=None, **options):
        shard = shard or self.shard_map.shard_of(min(batch.keys)).shard
        return self.submit(write_request(next(self.ids), shard, batch), **options)

    def transact(self, *operations, **options):
        return self.send(batch_of(next(self.ids), operations), **options)

    def write(self, *operations, groups=(), **options):
        return self.send(batch_of(next(self.ids), operations, cross_shard=False, groups=groups), **options)

    def read(self, *keys, consistency=Consistency.LINEARIZABLE, **options):
        shard = self.shard_map.shard_of(min(keys)).shard
        return self.submit(ReadRequest(next(self.ids), shard, 1, 5_000, consistency, keys), **options)

    def snapshot(self, *keys, **options):
        return self.read(*keys, consistency=Consistency.SNAPSHOT, **options)

    def lose(self, *kinds, to=None):
        """Drop all later messages with an item of one of ``kinds``, or only those to shard ``to`` if it is given.

        A call without ``kinds`` ends the losses.
        """

        def loses(source, target, message):
            if not isinstance(message, TransactionMessage) or to not in (None, message.shard):
                return False
            return any(isinstance(item, kinds) for item in decode_items(message.payload))

        self.loses = loses

    def finish(self):
        """Heal the network, and check that nothing stays open and that the replicas agree."""
        self.lose()
        self.run(3)
        for process in self.processes.values():
            assert not process.host.pending.count
            for shard, replica in process.host.replicas.items():
                assert not replica.machine.transactions.is_active
                assert not replica.machine.transactions.records
                assert replica.machine.state() == self.machine(shard).state()
