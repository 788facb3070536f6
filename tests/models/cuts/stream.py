"""A watcher in the router. It holds changes back until a cut includes them, and then releases them as a group."""

import attrs

from tests.models.cuts.pages import read_page, read_part
from tests.models.cuts.tokens import Part, Token
from tests.models.cuts.weakenings import Weakening
from tests.models.cuts.world import KEYS, Shard


@attrs.define(eq=False)
class Cursor:
    """What a watcher has received from one shard."""

    shard: Shard
    span: range
    keys: set
    revision: int
    index: int = -1
    """A token has no indexes, so the cursor reaches no lock point until its first page."""
    holds: set = attrs.Factory(set)
    held: list = attrs.Factory(list)
    """The changes that no cut has included yet, by revision."""

    @property
    def blocker(self):
        """The first held change, unless that is a part which was fetched ahead of the pages."""
        return self.held[0] if self.held and self.held[0].revision <= self.revision else None


class Stream:
    def __init__(self, world, token, limit):
        self.world, self.weakening, self.start, self.limit = world, world.weakening, token, limit
        self.cursors = [
            Cursor(shard, span, keys, min(token.position[key] for key in keys))
            for shard, span in world.random.choice(world.maps[-2:]).items()
            if (keys := token.position.keys() & span)
        ]
        self.groups = []
        """What was released and not delivered yet."""
        self._staged = []
        """What a cut has included while the token's group is unfinished."""
        self._group_end = token.group_end
        self._delivered = list(token.delivered)
        self._fetched_ahead = set()

    @property
    def is_at_limit(self):
        size = len(self._staged) + sum(len(cursor.held) for cursor in self.cursors)
        return size > self.limit and self.weakening is not Weakening.NO_LIMIT

    def poll(self, cursor):
        """Ask some replica of one shard for whatever the limits allow, and release what that completes."""
        if sum(map(len, self.groups)) > self.limit:
            return  # The watcher is paused. The program ends that, because it can take these groups.
        applied = self.world.some_replica(cursor.shard)
        if cursor.shard.log[applied].span.stop < cursor.span.stop:
            self._divide(cursor)
            self._release()
        elif self.is_at_limit:
            self._poll_awaited(cursor, applied)
        else:
            self._fetch_page(cursor, applied)

    def deliver(self):
        """Return the next released change, and whether it ends its group."""
        group = self.groups[0]
        change = group.pop(0)
        span = next(cursor.span for cursor in self.cursors if change.key in cursor.keys)
        if self.weakening is Weakening.DELIVERED_PARTS_HAVE_NO_RANGE:
            span = range(KEYS)
        self._delivered.append(Part(span, change.revision, change.revision))
        if group:
            self._group_end = self._end_of(group)
        else:
            self.groups.pop(0)
            self._group_end = {}
        return change, not group

    def token(self):
        """Return the token after the last delivered change."""
        position = self._position(self._staged + [change for group in self.groups for change in group])
        delivered = tuple(
            part for part in self._delivered if any(position[key] < part.last for key in position.keys() & part.span)
        )
        if self.weakening is Weakening.TOKEN_PASSES_HELD_CHANGES:
            position |= {key: part.last for part in delivered for key in position.keys() & part.span}
        if self.weakening is Weakening.TOKEN_OMITS_DELIVERED_PARTS:
            delivered = ()
        return Token(position, delivered, {} if self.weakening is Weakening.TOKEN_OMITS_GROUP_END else self._group_end)

    # --- receiving

    def _fetch_page(self, cursor, applied):
        page = read_page(cursor.shard, applied, cursor.keys, cursor.revision, self.weakening)
        if page.index > cursor.index:
            cursor.revision, cursor.index, cursor.holds = max(cursor.revision, page.revision), page.index, page.holds
            self._hold(cursor, page.changes)
            self._release()

    def _poll_awaited(self, cursor, applied):
        blockers = [each.blocker for each in self.cursors if each.blocker]
        lacks_index = any(not self._reaches(cursor, cursor.index, change) for change in blockers)
        lacks_end = self._lacks_group_end(cursor) and self.weakening is not Weakening.LIMIT_IGNORES_GROUP_END
        awaited = [change.write for change in blockers if change.is_part and change.write in cursor.holds]
        if awaited and self.weakening is Weakening.LIMIT_PAGES_UP_TO_AWAITED_PART:
            self._fetch_page(cursor, applied)
        elif awaited and self.weakening is not Weakening.LIMIT_FETCHES_NO_PARTS:
            for write in awaited:
                self._fetch_part(cursor, applied, write)
        if (lacks_index or lacks_end) and not cursor.blocker and self.weakening is not Weakening.LIMIT_STOPS_ALL_PAGES:
            self._fetch_page(cursor, applied)

    def _fetch_part(self, cursor, applied, write):
        changes = read_part(cursor.shard, applied, cursor.keys, cursor.index, write)
        if changes is not None:
            cursor.holds = cursor.holds - {write}
            self._hold(cursor, [change for change in changes if change.revision > cursor.revision])
            self._fetched_ahead |= {(change.key, change.revision) for change in changes}
            self._release()

    def _hold(self, cursor, changes):
        for change in changes:
            if (change.key, change.revision) not in self._fetched_ahead and not self.start.has(
                change.key, change.revision
            ):
                cursor.held.append(change)
        cursor.held.sort(key=lambda change: change.revision)

    def _divide(self, cursor):
        """Replace a cursor that got ``WrongShard`` by one for each shard that has its keys now."""
        self.cursors.remove(cursor)
        for shard, span in self.world.maps[-1].items():
            if keys := cursor.keys.intersection(span):
                held = [change for change in cursor.held if change.key in keys]
                holds = {write for write in cursor.holds if write.writes & keys}
                self.cursors.append(attrs.evolve(cursor, shard=shard, span=span, keys=keys, held=held, holds=holds))

    # --- releasing

    def _release(self):
        cut = {cursor: cursor.index for cursor in self.cursors}
        while self.weakening is not Weakening.STREAM_IS_NOT_LOWERED and self._lower(cut):
            pass
        for cursor in self.cursors:
            included = [change for change in cursor.held if self._is_in(cut, change)]
            cursor.held = [change for change in cursor.held if change not in included]
            self._staged += included
        if self._staged and not any(self._lacks_group_end(cursor) for cursor in self.cursors):
            self.groups.append(self._staged)
            self._staged = []

    def _lower(self, cut):
        """Lower one index to just before a change that is not in the cut. Returns False if there is none."""
        for cursor in self.cursors:
            for change in cursor.held:
                if change.index <= cut[cursor] and not self._is_in(cut, change):
                    cut[cursor] = change.index - 1
                    return True
        return False

    def _is_in(self, cut, change):
        heeds_holds = change.is_part and self.weakening is not Weakening.STREAM_IGNORES_HOLDS
        if heeds_holds and any(change.write in cursor.holds for cursor in cut):
            return False
        if change.is_part and self.weakening is Weakening.STREAM_IGNORES_LOCK_POINTS:
            return True
        return all(self._reaches(cursor, index, change) for cursor, index in cut.items())

    def _reaches(self, cursor, index, change):
        """Return whether ``index`` is at or above each element of the lock point that applies to the cursor."""
        if (
            not change.is_part
            and change.key not in cursor.keys
            and self.weakening is Weakening.BATCH_IGNORES_OTHER_HALF
        ):
            return True
        return all(at <= index for name, at in change.lock_point.items() if self._applies(cursor, name, at))

    def _applies(self, cursor, name, index):
        if name in cursor.span:
            return name == cursor.span.start or self.weakening is not Weakening.STREAM_IGNORES_UNSEEN_SPLITS
        if self.weakening is Weakening.CHILD_IGNORES_ANCESTORS:
            return False
        if self.weakening is Weakening.ANCESTORS_COUNT_ONLY_IF_WATCHED and all(
            name not in each.span for each in self.cursors
        ):
            return False
        return index < cursor.shard.ancestors.get(name, 0)

    # --- positions

    def _position(self, undelivered):
        position = {}
        for cursor in self.cursors:
            revision = self._revision_before(cursor, undelivered)
            position |= {key: max(revision, self.start.position[key]) for key in cursor.keys}
        return position

    def _revision_before(self, cursor, undelivered):
        changes = cursor.held + [change for change in undelivered if change.key in cursor.keys]
        return min([cursor.revision, *(change.revision - 1 for change in changes)])

    def _end_of(self, changes):
        return {
            key: max((change.revision for change in changes if change.key in cursor.keys), default=0)
            for cursor in self.cursors
            for key in cursor.keys
        }

    def _lacks_group_end(self, cursor):
        if not self.start.group_end:
            return False
        revision, start = self._revision_before(cursor, []), self.start
        return any(max(revision, start.position[key]) < start.group_end.get(key, 0) for key in cursor.keys)
