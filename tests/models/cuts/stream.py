"""A watcher in the router. It holds changes back until they are whole, and then releases them as a group."""

import attrs

from tests.models.cuts.pages import Position, read_page
from tests.models.cuts.tokens import Run, Token
from tests.models.cuts.weakenings import Weakening
from tests.models.cuts.world import FOUNDING_SHARD_KEYS, KEYS, Shard


@attrs.define(eq=False)
class Cursor:
    """What a watcher has received from one shard."""

    shard: Shard
    span: range
    keys: set
    revision: int
    released: int
    position: Position
    queue: list = attrs.Factory(list)
    """The segments between ``released`` and ``revision``, without the parts that were released."""
    parts: dict = attrs.Factory(dict)
    """By transaction, each part that has arrived in a page or alone, with those of its changes that are held."""
    awaited: list = attrs.Factory(list)

    @property
    def blocker(self):
        return next((part for part, _ in self.queue if part), None)

    @property
    def held_count(self):
        plain = sum(len(changes) for part, changes in self.queue if not part)
        return plain + sum(len(changes) for _, changes in self.parts.values())


class Stream:
    def __init__(self, world, token, limit):
        self.world, self.weakening, self.limit = world, world.weakening, limit
        self.groups = []
        """What was released and not delivered yet. A group is a list of runs, each with its changes."""
        self._delivered = self._released = token
        self.regroup(world.random.choice(world.maps[-2:]))

    @property
    def is_at_limit(self):
        return sum(each.held_count for each in self.cursors) > self.limit and self.weakening is not Weakening.NO_LIMIT

    def regroup(self, shard_map):
        """Drop all held changes, and continue after the released ones."""
        self.cursors, self._collected = [], []
        for shard, span in shard_map.items():
            if keys := self._released.position.keys() & span:
                revision = min(self._released.position[key] for key in keys)
                has_own_name = self.weakening is Weakening.CHILD_HAS_OWN_NAME_BEFORE_ITS_FIRST_PAGE
                name = span.start if has_own_name else span.start - span.start % FOUNDING_SHARD_KEYS
                self.cursors.append(Cursor(shard, span, keys, revision, revision, Position(name, 0)))

    def poll(self, cursor):
        """Ask some replica of one shard for whatever the limits allow, and release what that completes."""
        if self.groups and sum(len(changes) for group in self.groups for _, changes in group) > self.limit:
            return  # The watcher is paused. The program ends that, because it can take these groups.
        applied = self.world.some_replica(cursor.shard)
        if cursor.shard.log[applied].span.stop < cursor.span.stop:
            self.regroup(self.world.maps[-1])
            return
        is_full = self.is_at_limit and (bool(cursor.queue) or self.weakening is Weakening.LIMIT_STOPS_ALL_PAGES)
        page = read_page(cursor.shard, applied, cursor, is_full, self.weakening)
        cursor.revision = page.revision
        if self._released.rest:
            self._collect_rest(page)
            return
        if cursor.awaited and page.position.index >= cursor.position.index:
            cursor.position = page.position
        for part, changes in page.segments:
            if part:
                part, changes = cursor.parts.setdefault(part.write, (part, changes))
            if changes and not is_full:
                cursor.queue.append((part, changes))
        self._release()

    def deliver(self):
        """Return the next released change, and whether it ends its group."""
        group = self.groups[0]
        done = []
        while not group[0][1]:
            done.append(group.pop(0)[0])
        run, changes = group[0]
        change = changes.pop(0)
        rest = [run for run, _ in group]
        if any(changes for _, changes in group):
            self._delivered = self._delivered.after([*done, attrs.evolve(run, last=change.revision)], rest)
            return change, False
        self._delivered = self._delivered.after(done + rest)
        self.groups.pop(0)
        return change, True

    def token(self):
        """Return the token after the last delivered change."""
        token = self._delivered if self.groups else self._released
        position, delivered, rest = dict(token.position), token.delivered, token.rest
        if self.weakening is Weakening.TOKEN_PASSES_HELD_CHANGES:
            position |= {key: run.last for run in delivered for key in position.keys() & run.span}
        if self.weakening is Weakening.TOKEN_OMITS_DELIVERED_PARTS:
            delivered = ()
        if self.weakening is Weakening.DELIVERED_PARTS_HAVE_NO_RANGE:
            delivered = tuple(attrs.evolve(run, span=range(KEYS)) for run in delivered)
        return Token(position, delivered, () if self.weakening is Weakening.TOKEN_OMITS_REST_OF_GROUP else rest)

    def _collect_rest(self, page):
        """Keep only the changes that complete the token's group, and release them once all have arrived."""
        rest = self._released.rest
        arrived = [change for _, changes in page.segments for change in changes]
        self._collected += [each for each in arrived if any(run.has(each.key, each.revision) for run in rest)]
        if all(each.revision >= run.last for run in rest for each in self.cursors if each.keys & set(run.span)):
            self._collected.sort(key=lambda change: change.revision)
            self._queue([(run, [each for each in self._collected if run.has(each.key, each.revision)]) for run in rest])
            self.regroup({cursor.shard: cursor.span for cursor in self.cursors})

    def _queue(self, group):
        before, self._released = self._released, self._released.after([run for run, _ in group])
        group = [(run, [each for each in changes if not before.has(each.key, each.revision)]) for run, changes in group]
        if any(changes for _, changes in group):
            self._delivered = self._delivered if self.groups else before
            self.groups.append(group)

    # --- releasing

    def _release(self):
        taken = {cursor: [] for cursor in self.cursors}
        while True:
            for cursor in self.cursors:
                while cursor.queue and not cursor.queue[0][0]:
                    taken[cursor].append(cursor.queue.pop(0))
            ready = next((each.blocker for each in self.cursors if each.blocker and self._is_ready(each.blocker)), None)
            if ready is None:
                break
            for cursor in self.cursors:
                part, changes = cursor.parts.get(ready.write, (None, []))
                if changes:
                    taken[cursor].append((part, changes))
                    cursor.parts[ready.write] = (part, [])
                    cursor.queue = [segment for segment in cursor.queue if segment[0] is not part]
        self._queue([run for cursor in self.cursors for run in self._runs_of(cursor, taken[cursor])])
        if self.weakening is not Weakening.POLL_AWAITS_NOTHING:
            blockers = [cursor.blocker for cursor in self.cursors if cursor.blocker]
            for cursor in self.cursors:
                cursor.awaited = [element for part in blockers for element in self._lacks(cursor, part)]

    def _runs_of(self, cursor, segments):
        before = cursor.released
        cursor.released = max(before, cursor.blocker.first - 1) if cursor.blocker else cursor.revision
        above = [(part, changes) for part, changes in segments if part and part.last > cursor.released]
        above.sort(key=lambda segment: segment[0].first)
        below = [change for segment in segments if segment not in above for change in segment[1]]
        runs = [(Run(cursor.span, before + 1, cursor.released), sorted(below, key=lambda change: change.revision))]
        return runs + [(Run(cursor.span, part.first, part.last), changes) for part, changes in above]

    def _is_ready(self, part):
        return not any(self._lacks(cursor, part) or self._blocks(cursor, part) for cursor in self.cursors)

    def _lacks(self, cursor, part):
        """Return the elements of the lock point that the cursor has not passed."""
        if part.write in cursor.parts:
            return []
        position = cursor.position
        if self.weakening is Weakening.STREAM_IGNORES_HOLDS:
            position = attrs.evolve(position, holds=frozenset())
        elements = [(part.write, name, index) for name, index in self._elements(cursor, part)]
        return [element for element in elements if not position.has_passed(*element)]

    def _blocks(self, cursor, part):
        """Return whether the cursor holds another part that precedes a hold of this one."""
        other = cursor.blocker
        if not other or other.write is part.write or self.weakening is Weakening.STREAM_IGNORES_BLOCKERS:
            return False
        return any(other.name <= name and other.index <= index for name, index in self._elements(cursor, part))

    def _elements(self, cursor, part):
        """Return the elements whose log the cursor may be reading."""
        lowest = min([cursor.position.name, *([cursor.blocker.name] if cursor.blocker else [])])
        names = range(lowest, cursor.span.stop)
        if self.weakening is Weakening.CHILD_IGNORES_ANCESTORS:
            names = cursor.span
        if self.weakening is Weakening.STREAM_IGNORES_UNSEEN_SPLITS:
            names = range(lowest, cursor.span.start + 1)
        return [(name, index) for name, index in part.lock_point.items() if name in names]
