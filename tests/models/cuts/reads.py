"""Reads at cuts. Each generator yields wherever the cluster may go on meanwhile."""

from itertools import count

from tests.models.cuts.cut import Cut
from tests.models.cuts.tokens import Run, Token
from tests.models.cuts.weakenings import Weakening

POLICIES = ("stale", "causal", "linearizable")


class Read:
    """One attempt to read ``keys``. Any replica may answer in any round."""

    def __init__(self, world, keys, policy, is_exact):
        self.world, self.keys, self.policy = world, keys, policy
        self.cut = Cut(world.weakening, is_exact)
        shard_map = world.random.choice(world.maps[-2:]) if policy == "stale" else world.maps[-1]
        self.spans = {shard: span for shard, span in shard_map.items() if not keys.isdisjoint(span)}
        self.causal_token = {shard: world.some_replica(shard) if policy == "causal" else 0 for shard in self.spans}
        self.rows = {}
        self._applied, self._floors = {}, {}

    def take_cut(self):
        """Fill ``rows``. Returns False if the read must start again."""
        for number in count(1):
            before = self.cut.copy_state()
            for shard in self.world.random.sample(list(self.spans), len(self.spans)):
                yield
                yield from self._choose_replica(shard)
                if not self._answer(shard):
                    return False
            # The protocol compares each reply's needs with the cut, instead of a last round that changes nothing.
            if self.cut.copy_state() == before or (
                number == 2 and self.world.weakening is Weakening.TWO_ROUNDS_AT_MOST
            ):
                break
        return self.world.weakening is Weakening.CUT_FALLS_BELOW_CAUSAL_TOKEN or all(
            self.cut.indexes[span] >= self.causal_token[shard] for shard, span in self.spans.items()
        )

    def read_later_page(self, key):
        """Read a key again at the fixed cut, from any replica of its present shard, which has a pin."""
        span = next(span for span in self.spans.values() if key in span)
        index = self.cut.indexes[span]
        while True:
            yield
            shard = self.world.owner(key)
            applied = self.world.some_replica(shard, index)
            lacks_part = any(
                key in hold.exclusive and hold.index <= index and not self.cut.is_held(write)
                for write, hold in shard.log[applied].holds.items()
            )
            if not lacks_part or self.world.weakening is Weakening.LATER_PAGE_IGNORES_HOLDS:
                self.rows[key] = self.cut.version_of(key, span, shard.log, 0, applied)
                return

    def token(self):
        """Return the token from which a stream continues this read."""
        position, delivered = {}, []
        for shard, span in self.spans.items():
            index, keys = self.cut.indexes[span], self.keys.intersection(span)
            position |= dict.fromkeys(keys, shard.log[index].revision)
            delivered += [
                Run(span, min(entry.changes.values()), entry.revision)
                for entry in shard.log[index + 1 : self._applied[shard] + 1]
                if entry.lock_point and not keys.isdisjoint(entry.changes) and self.cut.has_part(entry)
            ]
        if self.world.weakening is Weakening.START_OMITS_PARTS_ABOVE_INDEX:
            return Token(position)
        return Token(position, tuple(delivered))

    def _choose_replica(self, shard):
        world, is_first = self.world, shard not in self._applied
        if is_first and self.policy == "linearizable":
            awaited = {write for write, hold in shard.last.holds.items() if hold.exclusive & self.keys}
            while (
                awaited & shard.last.holds.keys() and world.weakening is not Weakening.LINEARIZABLE_READ_DOES_NOT_WAIT
            ):
                yield
            self._applied[shard] = shard.head
        elif is_first or world.random.random() < 0.2:
            earlier = 0 if self.policy == "stale" else self._applied.get(shard, 0)
            self._applied[shard] = world.some_replica(shard, max(self.causal_token[shard], earlier))
        remembered = 3 if world.random.random() < 0.1 else 40
        self._floors[shard] = max(self._floors.get(shard, 0), shard.born, self._applied[shard] - remembered)

    def _answer(self, shard):
        """Lower the cut in one shard, and read its keys. Returns False if the replica refuses."""
        cut, span, applied, floor = self.cut, self.spans[shard], self._applied[shard], self._floors[shard]
        if shard.log[applied].span.stop < span.stop:
            return False
        keys = self.keys.intersection(span)
        cut.observe(span, applied, shard.log[applied].holds, keys)
        cut.lower(span, shard.log, floor, keys)
        if cut.indexes[span] < floor or not cut.covers(span, shard.log[floor].needs):
            return False
        self.rows |= {key: cut.version_of(key, span, shard.log, floor, applied) for key in keys}
        return True
