"""Reads at cuts in a simulated cluster, which a test advances page by page."""

from shardraft.config import HostConfig, Limits
from shardraft.host.transactions.messages import decode_items
from shardraft.kv.transactions.steps import Apply
from shardraft.requests import Consistency
from shardraft_router.core import RouterLimits
from shardraft_router.core.cuts.reads import CutRead
from shardraft_router.core.cuts.scans import CutCount, CutScan
from shardraft_router.core.scans.ordered_pages import ScanOptions
from tests.sim.reads.scripted_reads import KEYS, Script, put

SMALL_PAGES = RouterLimits(page_entries_max=3, whole_rows_max=2)
"""A scan with these limits returns its first rows long before it has read the last."""


class CutScript(Script):
    def __init__(self, router=SMALL_PAGES, limits=None, **options):
        super().__init__(router, config=HostConfig(limits=limits or Limits()), **options)
        self.withheld_shard = None
        self.cluster.world.step_filters.append(self._passes)

    def _passes(self, message, send):
        is_apply = any(isinstance(item, Apply) for item in decode_items(message.payload))
        return not (is_apply and message.shard == self.withheld_shard)

    def fill(self, count=30, value=b"old"):
        """Write keys that alternate between the shards, and return them in order."""
        keys = [self.key(1 + number % 3, f"{number:03}") for number in range(count)]
        self.plain(*[put(key, value) for key in keys])
        return keys

    def write_half(self, *operations):
        """Write a transaction everywhere except in shard 2, until ``withheld_shard`` is cleared."""
        self.withheld_shard = 2
        self.writer.core.write_atomic(operations, self.writer.clock.now_us() + 10**7)
        self.writer.pump()
        self.cluster.run(seconds=0.3)

    def flush(self):
        for process in self.cluster.world.processes.values():
            if process.host is not None:
                process.host.flusher.want()
        self.cluster.run(seconds=2)

    def revision(self, shard):
        return self.cluster.host(self.cluster.leader(shard)).voters[shard].machine.revision

    def pins(self):
        hosts = [process.host for process in self.cluster.world.processes.values() if process.host is not None]
        return [pin for host in hosts for each in host.replicas.values() for pin in each.machine.past.pins.values()]

    def open(self, policy=Consistency.LINEARIZABLE, keys=KEYS, *, limit=None, ordered=True, reverse=False, **more):
        options = ScanOptions(policy, limit, ordered, reverse, allows_one_voter=True)
        return CutScan(self.core, self.core.shard_map, keys, options, **more)

    def next_rows(self, cursor, seconds=20):
        while not cursor.finished:
            deadline_us = self.deadline_us(seconds)
            while (call := cursor.step(deadline_us)) is not None:
                self.reader.pump()
                self.cluster.wait(call)
            self.reader.pump()
            if rows := cursor.take_rows():
                return rows
        return []

    def rest(self, cursor, seconds=20):
        rows = []
        while more := self.next_rows(cursor, seconds):
            rows += more
        return rows

    def values(self, policy=Consistency.LINEARIZABLE, seconds=20, **options):
        return values_of(self.rest(self.open(policy, **options), seconds))

    def counted(self, policy=Consistency.LINEARIZABLE):
        cursor = CutCount(self.core, self.core.shard_map, KEYS, policy)
        self.rest(cursor)
        return cursor.total

    def get_keys(self, keys, policy=Consistency.LINEARIZABLE, *rounds):
        read = CutRead(self.core, keys, policy, self.deadline_us())
        self.drive(read.run(), rounds)
        self.took_one_round = read.is_finished
        return read.group.found()


def values_of(rows):
    return {row[0]: row[1] for row in rows}
