"""Programs that read and watch a changing world, and give all that they see to the oracle."""

from collections import Counter

from tests.models.cuts import oracle
from tests.models.cuts.oracle import Fault
from tests.models.cuts.pages import PAGE_CHANGES_MAX
from tests.models.cuts.reads import POLICIES, Read
from tests.models.cuts.stream import Stream
from tests.models.cuts.tokens import Token
from tests.models.cuts.weakenings import Weakening
from tests.models.cuts.world import KEYS, WRITTEN_KEYS_MAX, World

BUSY_STEPS = 500
QUIET_STEPS_MAX = 3_000
"""A mirror that has not caught up after so many steps without new writes is stuck."""


def some_keys(world):
    """Return scattered keys, as under hash partitioning, or a range, which may lie in the child of a split."""
    if world.random.random() < 0.25:
        start = world.random.randrange(KEYS - 8)
        return set(range(start, world.random.randint(start + 8, KEYS)))
    return set(world.random.sample(range(KEYS), world.random.choice([3, 8, 16, KEYS, KEYS])))


def reader(world, counts):
    while True:
        keys, policy = some_keys(world), world.random.choice(POLICIES)
        read = Read(world, keys, policy, is_exact=world.random.random() < 0.2)
        if policy == "linearizable":
            lowest = oracle.acknowledged_versions(world.writers, keys)
        else:
            logs = [(shard.log[read.causal_token[shard]], span) for shard, span in read.spans.items()]
            lowest = {key: entry.versions[key] for entry, span in logs for key in keys.intersection(span)}
        if not (yield from read.take_cut()):
            continue
        if world.random.random() < 0.3:
            counts["long scans"] += 1
            for key in sorted(keys):
                yield from read.read_later_page(key)
        counts["reads"] += 1
        oracle.check_whole(world.writers, read.rows)
        oracle.check_fresh(read.rows, lowest)


class Mirror:
    """A program that keeps a copy of some keys, and is often restarted from its last token."""

    def __init__(self, world, counts):
        self.world, self.counts = world, counts
        self.keys = some_keys(world)
        self.limit = world.random.choice([0, 2, 6, 1000])
        self.restart_rate = world.random.choice([0, 0.05, 0.3])
        self.rows, self.stream = {}, None

    def run(self):
        world, unreachable = self.world, None
        self._resume((yield from self._start()))
        oracle.check_whole(world.writers, self.rows)
        while not (world.is_quiet and not world.running and oracle.is_complete(world.writers, self.rows)):
            yield
            if world.random.random() < 0.02 or world.is_quiet:
                unreachable = None if world.is_quiet else world.random.choice([None, None, *world.shards])
            if world.random.random() < 0.005 and not world.is_quiet:
                self.stream.regroup(world.maps[-1])
            cursor = world.random.choice(self.stream.cursors)
            if cursor.shard is not unreachable:
                self.stream.poll(cursor)
                self._check_limit()
            if world.random.random() < 0.5:
                self._take()
            self._may_restart(self.restart_rate / 10)

    def _start(self):
        """Fill ``rows``, and return the first token. A watch without a listing differs only in showing no rows."""
        world = self.world
        if world.weakening is Weakening.WATCH_STARTS_AT_PRESENT_REVISIONS:
            self.rows = {key: world.owner(key).last.versions[key] for key in self.keys}
            return Token({key: world.owner(key).last.revision for key in self.keys})
        while True:
            is_exact = world.weakening is not Weakening.LISTING_IS_NOT_EXACT
            read = Read(world, self.keys, world.random.choice(POLICIES), is_exact)
            if (yield from read.take_cut()):
                self.rows = read.rows
                return read.token()

    def _take(self):
        while self.stream.groups:
            change, ends_group = self.stream.deliver()
            oracle.check_next(self.rows, change.key, change.version)
            self.rows[change.key] = change.version
            if ends_group:
                self.counts["groups"] += 1
                oracle.check_whole(self.world.writers, self.rows)
            self._may_restart(self.restart_rate)

    def _may_restart(self, rate):
        if not self.world.is_quiet and self.world.random.random() < rate:
            self._resume(self.stream.token())

    def _resume(self, token):
        self.stream = Stream(self.world, token, self.limit)
        self.counts["tokens with delivered parts"] += bool(token.delivered)
        self.counts["tokens inside a group"] += bool(token.rest)
        self.counts["tokens behind a split"] += any(
            cursor.revision < cursor.shard.log[cursor.shard.born].revision for cursor in self.stream.cursors
        )

    def _check_limit(self):
        cursors = self.stream.cursors
        self.counts["polls at the limit"] += self.stream.is_at_limit
        # Beyond the limit, each cursor may hold a page, and a part that it has fetched alone.
        allowed = self.limit + len(cursors) * (PAGE_CHANGES_MAX + WRITTEN_KEYS_MAX)
        if sum(cursor.held_count for cursor in cursors) > allowed:
            raise Fault("holds too much")


def started_world(seed, weakening):
    world = World(seed, weakening)
    for _ in range(world.random.randrange(60)):
        world.step()
    return world


def run_readers(seed, weakening=None):
    """Return how often each case occurred. Raises ``Fault``."""
    world, counts = started_world(seed, weakening), Counter()
    readers = [reader(world, counts) for _ in range(3)]
    for _ in range(BUSY_STEPS):
        world.step()
        next(world.random.choice(readers))
    return counts


def run_mirror(seed, weakening=None):
    """Return how often each case occurred. Raises ``Fault``."""
    world, counts = started_world(seed, weakening), Counter()
    for steps, _ in enumerate(Mirror(world, counts).run()):
        world.is_quiet = steps >= BUSY_STEPS
        world.step()
        if steps > BUSY_STEPS + QUIET_STEPS_MAX:
            raise Fault("stuck")
    counts["parts of level 7"] = sum(not write.is_covered for writes in world.writers.values() for write in writes)
    return counts
