"""The committed logs of a cluster. A replica is only an applied index in one of them."""

from random import Random

import attrs

from tests.models.cuts.weakenings import Weakening

KEYS = 24
FOUNDING_SHARD_KEYS = 8
SPLITS_MAX = 3
TRANSACTIONS_MAX = 5
WRITTEN_KEYS_MAX = 2


@attrs.define(eq=False)
class Write:
    """A plain write, an atomic batch or a transaction."""

    writes: set
    reads: set
    is_plain: bool = False
    is_acknowledged: bool = False
    is_covered: bool = True
    """False for a transaction that began at level 7, which may be torn."""
    after: dict = attrs.Factory(dict)
    """For the oracle: the version of each key that the write read or overwrote."""


@attrs.frozen
class Hold:
    index: int
    exclusive: set
    shared: set


@attrs.frozen
class Entry:
    """A log entry, with the shard's state after it."""

    span: range
    """The shard's keys. The first is its name."""
    versions: dict
    holds: dict
    needs: dict
    revision: int = 0
    write: Write | None = None
    changes: dict = attrs.Factory(dict)
    """The revision of each key that the entry wrote."""
    lock_point: dict = attrs.Factory(dict)
    """The index of each hold, by the name of its shard. Only a part of level 8 has one."""


@attrs.define(eq=False)
class Shard:
    log: list
    """A child's log begins with the entries of its ancestors."""
    born: int = 0
    level: int = 8
    ancestors: dict = attrs.Factory(dict)
    """The index of the ``DIVIDE`` at which the shard's keys left each ancestor, by that ancestor's name."""

    @property
    def head(self):
        return len(self.log) - 1

    @property
    def last(self):
        return self.log[-1]

    def append(self, **fields):
        self.log.append(attrs.evolve(self.last, **{"write": None, "changes": {}, "lock_point": {}, **fields}))

    def holds_without(self, write):
        return {other: hold for other, hold in self.last.holds.items() if other is not write}

    def blocks(self, writes, reads):
        return any(hold.exclusive & (writes | reads) or hold.shared & writes for hold in self.last.holds.values())


class World:
    def __init__(self, seed, weakening):
        self.random, self.weakening, self.splits_left = Random(seed), weakening, SPLITS_MAX
        level = self.random.choice([7, 8, 8])
        spans = [range(start, start + FOUNDING_SHARD_KEYS) for start in range(0, KEYS, FOUNDING_SHARD_KEYS)]
        self.shards = [Shard([Entry(span, dict.fromkeys(span, 0), {}, {})], level=level) for span in spans]
        self.maps = [{shard: shard.last.span for shard in self.shards}]
        self.writers = {key: [] for key in range(KEYS)}
        """For the oracle: the writes of each key, in order. Version n is the result of the first n."""
        self.running = []
        self.is_quiet = False

    def owner(self, key):
        return next(shard for shard in self.shards if key in shard.last.span)

    def some_replica(self, shard, lowest=0):
        """Return the applied index of a replica, which may lag."""
        return max(shard.born, lowest, shard.head - self.random.choice([0, 1, 2, 4, 8, 16]))

    def step(self):
        draw = self.random.random()
        if self.running and (draw < 0.7 or self.is_quiet):
            transaction = self.random.choice(self.running)
            if next(transaction, True):
                self.running.remove(transaction)
        elif self.is_quiet:
            return
        elif draw < 0.84:
            if len(self.running) < TRANSACTIONS_MAX:
                self.running.append(self._transaction())
        elif draw < 0.96:
            self._write_locally()
        elif draw < 0.98:
            self.random.choice(self.shards).level = 8
        else:
            self._split()

    def _apply(self, shard, write, keys, lock_point):
        last = shard.last
        for key in keys:
            self.writers[key].append(write)
        shard.append(
            versions=last.versions | {key: last.versions[key] + 1 for key in keys},
            holds=shard.holds_without(write),
            needs=last.needs | {name: max(index, last.needs.get(name, 0)) for name, index in lock_point.items()},
            revision=last.revision + len(keys),
            write=write,
            changes={key: revision for revision, key in enumerate(sorted(keys), last.revision + 1)},
            lock_point=lock_point,
        )

    def _write_locally(self):
        shard = self.random.choice(self.shards)
        keys = self.random.choices(shard.last.span, k=WRITTEN_KEYS_MAX + self.random.randrange(2))
        if self.random.random() < 0.5:
            write = Write({keys[0]}, set(), is_plain=True)
        else:
            write = Write(set(keys[:WRITTEN_KEYS_MAX]), set(keys[WRITTEN_KEYS_MAX:]))
        if not shard.blocks(write.writes, write.reads):
            write.after = {key: shard.last.versions[key] for key in write.writes | write.reads}
            write.is_acknowledged = True
            self._apply(shard, write, write.writes, {})

    def _transaction(self):
        """Run two-phase commit, and yield after each log entry."""
        keys = self.random.sample(range(KEYS), WRITTEN_KEYS_MAX + self.random.randrange(2))
        write = Write(set(keys[:WRITTEN_KEYS_MAX]), set(keys[WRITTEN_KEYS_MAX:]))
        write.is_covered = self.owner(min(keys)).level == 8
        parts, prepared, lock_point = {}, [], {}
        for key in keys:
            parts.setdefault(self.owner(key), set()).add(key)
        for shard, own in parts.items():
            hold = Hold(shard.head + 1, own & write.writes, own & write.reads)
            if max(own) not in shard.last.span or shard.blocks(hold.exclusive, hold.shared):
                for each in prepared:
                    yield
                    each.append(holds=each.holds_without(write))
                return
            shard.append(holds=shard.last.holds | {write: hold})
            write.after |= {key: shard.last.versions[key] for key in own}
            if hold.exclusive or self.weakening is not Weakening.LOCK_POINT_OMITS_READ_SHARDS:
                lock_point[shard.last.span.start] = hold.index
            prepared.append(shard)
            yield
        for shard in self.random.sample(prepared, len(prepared)):
            is_by_host = self.weakening is Weakening.EACH_PART_USES_ITS_HOSTS_LEVEL
            has_lock_point = shard.level == 8 if is_by_host else write.is_covered
            self._apply(shard, write, parts[shard] & write.writes, lock_point if has_lock_point else {})
            # A rare long pause stands for a failover, during which the transaction is half written.
            for _ in range(60 if self.random.random() < 0.02 else 1):
                yield
        write.is_acknowledged = True

    def _split(self):
        parent = self.random.choice(self.shards)
        span, index = parent.last.span, parent.head + 1
        if parent.last.holds or len(span) < 4 or not self.splits_left:
            return
        self.splits_left -= 1
        child = Shard(list(parent.log), index, parent.level, parent.ancestors | {span.start: index})
        division = {} if self.weakening is Weakening.SPLIT_IS_NO_PART else {span.start: index}
        child.append(span=span[len(span) // 2 :], needs=parent.last.needs | division)
        parent.append(span=span[: len(span) // 2])
        self.shards.append(child)
        self.maps.append({shard: shard.last.span for shard in self.shards})
