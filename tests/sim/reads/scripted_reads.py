"""Whole reads in a simulated cluster, with writes at chosen points of each round."""

from itertools import count

from shardraft.kv.commands import ANY_REVISION, CHECK_RANGE, DELETE, KEEP, PUT, PUT_EXPIRING, with_ttl
from shardraft.kv.ranges import RangeQuery, encode_query
from shardraft.requests import Consistency, OrderedScanReply
from shardraft.requests.write_sets import decode_part_changes
from shardraft.shards.keyspace import KeyRange, prefix_range
from shardraft.sim.network import LinkQuality
from shardraft_router.core import RouterLimits
from shardraft_router.core.scans.ordered_pages import ScanOptions
from shardraft_router.core.whole.reads import WholeRead
from shardraft_router.core.whole.scans import FollowedScan, WholeCount, WholeScan
from tests.sim.cluster import Cluster

KEYS = prefix_range(b"k/")
DELAY_US = 700_000
"""Long enough for some writes, and too short for the router to suspect the host."""


def put(key, value, ttl_ms=None):
    if ttl_ms is None:
        return PUT, key, value, ANY_REVISION
    return PUT_EXPIRING, key, with_ttl(ttl_ms, value), ANY_REVISION


def delete(key):
    return DELETE, key, b"", ANY_REVISION


def keep(key, ttl_ms=0):
    return KEEP, key, with_ttl(ttl_ms) if ttl_ms else b"", ANY_REVISION


class Script:
    """Three shards with different leaders, a writer, and a reader whose requests to one leader can be late."""

    def __init__(self, limits=None, **options):
        self.cluster = Cluster(shards=3, **options)
        self.cluster.settle()
        self.cluster.write(b"warm", b"")
        assert len({self.cluster.leader(shard) for shard in (1, 2, 3)}) == 3
        self.writer = self.cluster.client()
        self.reader = self.cluster.world.add_client(limits or RouterLimits(), lambda call: None)
        self.core = self.reader.core
        self._wait(self.reader, self.core.await_map(self.deadline_us()))
        keys = [self.key(shard) for shard in (1, 2, 3)]
        self._wait(self.reader, self.core.read_many(keys, Consistency.LINEARIZABLE, self.deadline_us()))

    def key(self, shard, name="", slot_min=0, slot_end=1 << 16):
        """Return a key of ``shard`` that sorts by ``name``."""
        for number in count():
            key = f"k/{name}-{number}".encode()
            owner, routing = self.cluster.world.shard_map.locate(key)
            if owner.shard == shard and slot_min <= int.from_bytes(routing[:2], "big") < slot_end:
                return key
        raise AssertionError

    def deadline_us(self, seconds=20):
        return self.reader.clock.now_us() + seconds * 10**6

    def _wait(self, client, call):
        client.pump()
        self.cluster.wait(call)
        assert call.error is None
        return call

    # Writes.

    def write(self, *operations, checks=()):
        """Write atomically, and return the revisions."""
        call = self.writer.core.write_atomic(operations, self.writer.clock.now_us() + 10**7, checks)
        return self._wait(self.writer, call).revisions

    def plain(self, *operations):
        for operation in operations:
            call = self._wait(self.writer, self.writer.core.write(*operation, self.writer.clock.now_us() + 10**7))
        return call.revision

    def add(self, key, ttl_ms=0):
        self._wait(self.writer, self.writer.core.additions.add(key, 1, ttl_ms, self.writer.clock.now_us() + 10**7))

    def range_check(self, shard, keys, expected):
        owned = self.cluster.world.shard_map.shard_by_id(shard).key_range
        span = KeyRange(owned.start.ljust(2, b"\0") + keys.start, owned.end)
        return CHECK_RANGE, span.start, encode_query(RangeQuery(span, keys)), expected

    # Reads. Each item of ``rounds`` is a late shard and what happens before it answers, or None.

    def drive(self, calls, rounds):
        """Wait for ``calls``, and return the changes in all replies."""
        special, rounds, received = self.cluster.world.network.special, list(rounds), []
        for call in calls:
            late, meanwhile = (rounds.pop(0) if rounds else None) or (None, None)
            link = self.reader.node, late and self.cluster.leader(late)
            if late:
                special[link] = LinkQuality(delay_us=DELAY_US)
            self.reader.pump()
            if late:
                del special[link]
                self.cluster.run(seconds=0.02)
                meanwhile()
                assert not call.done, "the writes took longer than the delay"
            self.cluster.wait(call)
            received += [each.reply for each in getattr(call, "replies", ())]
        assert not rounds, "the read had fewer rounds than the script"
        parts = [part for reply in received if isinstance(reply, OrderedScanReply) for part in reply.parts]
        self.changes = [each for part in parts if part.changes for each in decode_part_changes(part.changes).changes]

    def get_many(self, keys, *rounds, seconds=20):
        read = WholeRead(self.core, keys, self.deadline_us(seconds))
        self.rounds = read.rounds
        self.drive(read.run(), rounds)
        self.revisions = read.group.revisions()
        return read.group.found()

    def read_all(self, cursor, rounds):
        rows = []

        def calls():
            while not cursor.finished:
                while (call := cursor.step(self.deadline_us())) is not None:
                    yield call
                rows.extend(cursor.take_rows())

        self.rounds = cursor.rounds
        self.drive(calls(), rounds)
        return rows

    def scan(self, *rounds, keys=KEYS, page_bytes=0, consistency=Consistency.LINEARIZABLE, **options):
        options = ScanOptions(consistency, **options)
        return self.read_all(WholeScan(self.core, self.core.shard_map, keys, options, page_bytes), rounds)

    def count(self, *rounds):
        cursor = WholeCount(self.core, self.core.shard_map, KEYS)
        self.read_all(cursor, rounds)
        return cursor.total

    def followed_scan(self, keys=KEYS):
        return FollowedScan(self.core, self.core.shard_map, keys, ScanOptions(Consistency.LINEARIZABLE, ordered=False))
