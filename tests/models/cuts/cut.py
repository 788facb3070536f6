"""The cut of a read: which writes are in it, and how a replica undoes the others."""

from math import inf

from tests.models.cuts.weakenings import Weakening


class Cut:
    def __init__(self, weakening, is_exact):
        self.weakening = weakening
        self.is_exact = is_exact
        """Only an exact cut undoes plain writes."""
        self.indexes = {}
        """The index of each shard, by its span."""
        self.holds = set()
        """A (transaction, span, index) for each hold on a requested key that an answering replica has reported."""

    def copy_state(self):
        return dict(self.indexes), set(self.holds)

    def observe(self, span, applied, holds, keys):
        index = self.indexes[span] = min(applied, self.indexes.get(span, inf))
        self.holds |= {(write, span, h.index) for write, h in holds.items() if h.exclusive & keys and h.index <= index}

    def is_held(self, write):
        return any(write is held for held, _, _ in self.holds)

    def lower(self, span, log, floor, keys):
        """End the shard's index before its first part that is not in the cut. The past begins at ``floor``."""
        if self.weakening is Weakening.READ_IS_NOT_LOWERED:
            return
        for index in range(floor + 1, self.indexes[span] + 1):
            entry = log[index]
            if entry.lock_point and not keys.isdisjoint(entry.changes) and not self.has_part(entry):
                self.indexes[span] = index - 1
                return

    def has_part(self, entry):
        if self.is_held(entry.write) and self.weakening is not Weakening.READ_IGNORES_HOLDS:
            return False
        return self.weakening is Weakening.READ_IGNORES_LOCK_POINTS or self._reaches(entry.lock_point)

    def covers(self, span, needs):
        """Return whether all parts that a replica can no longer undo are certainly in the cut."""
        if self.weakening is Weakening.FORGOTTEN_PARTS_ARE_TRUSTED:
            return True
        if self.weakening is Weakening.NEEDS_ARE_NOT_COMPARED_WITH_HOLDS:
            return self._reaches(needs)
        return self._reaches(needs) and not any(
            other != span and name in other and held_at <= index
            for _, other, held_at in self.holds
            for name, index in needs.items()
        )

    def version_of(self, key, span, log, floor, applied):
        """Return the before-image of the key's first hidden write, or else the replica's present version."""
        for index in range(floor + 1, applied + 1):
            if key in log[index].changes and not self._shows(span, index, log[index]):
                return log[index - 1].versions[key]
        return log[applied].versions[key]

    def _shows(self, span, index, entry):
        is_below = index <= self.indexes[span]
        if entry.lock_point:
            return self.has_part(entry) and (is_below or self.weakening is not Weakening.READ_HIDES_PARTS_ABOVE_INDEX)
        is_kept = entry.write.is_plain or self.weakening is Weakening.BATCHES_ARE_NOT_UNDONE
        return is_below or (is_kept and not self.is_exact)

    def _reaches(self, lock_point):
        # A name inside a span is that of a child, whose split the answering replica has not applied.
        sees_children = self.weakening is not Weakening.READ_IGNORES_UNSEEN_SPLITS
        return all(
            index <= own
            for name, index in lock_point.items()
            for span, own in self.indexes.items()
            if name == span.start or (sees_children and name in span)
        )
