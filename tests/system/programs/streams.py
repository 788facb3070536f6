"""Watches, followers and in-memory replicas. Each records a ``stream``, with the ``changes`` that it has received."""

import math
from contextlib import ExitStack, contextmanager
from functools import partial

from shardraft_router import BYTES, Bounded, BucketChange, Stale, __version__
from tests.system import keyspace
from tests.system.clock import now
from tests.system.keyspace import text_of
from tests.system.programs.caller import ERRORS, describe
from tests.system.programs.runtimes import Http, Threads

COPY_INTERVAL_SECONDS = 3
AGE_INTERVAL_SECONDS = 1
KEY_OVERHEAD_BYTES = 200
"""What each key adds to the size of an in-memory replica, beyond its own bytes and those of its value."""
_FOLLOWS_WITH_POLICY = tuple(map(int, __version__.split(".")[:2])) >= (0, 7)


def _as_of(source):
    """Return the time up to which the source claims to have all changes. A stall here only makes that time earlier."""
    moment, age = now(), source.age_seconds
    return None if age is None else moment - age


class _Stream:
    def __init__(self, caller, events, mode, prefix, seconds):
        self._caller, self._events, self._deadline = caller, events, now() + seconds
        self._fields = {"mode": mode, "prefix": prefix, "router_opened": caller.opened}
        self._fields["only_learner"] = caller.only_learner
        self._copied = self._age_read = 0
        self.event = self.last_change = None

    @property
    def continues(self):
        return now() < self._deadline and self._caller.program.is_running

    def begin(self):
        self.event = self.event or self._events.enter_context(self._caller.recorder.during("stream", **self._fields))

    async def receive(self, source):
        if hasattr(source, "age_seconds") and now() > self._age_read + AGE_INTERVAL_SECONDS:
            self._age_read = now()
            age, ready = source.age_seconds, source.take()  # The age covers the changes that are ready.
            changes = self._record_taken(ready) if ready else []
            self.record_age(self._age_read, age)
            return changes
        first = await source.next(timeout_seconds=0.5)
        if first is None:
            return []
        changes = []
        try:
            changes += source.take()
        finally:
            changes = self._record_taken([first, *changes])
        return changes

    def record_age(self, moment, seconds):
        """Record an age that was computed at ``moment`` or later."""
        as_of = None if seconds is None else moment - seconds
        self._caller.recorder.note(
            "age", stream=self.event.id, as_of=as_of, seconds=seconds, resumed=self.event.resumed
        )

    def _record_taken(self, taken):
        self.last_change = taken[-1]
        if isinstance(self.last_change, BucketChange):
            found = [(self.event.prefix + each.key, each.value, each.revision, each.deleted) for each in taken]
            taken = [each.raw for each in taken]
            expected = [(each.key.decode(), each.value, each.revision, each.value is None) for each in taken]
            self._caller.expect_fields("a bucket's changes", found, expected)
        changes = [(each.key.decode(), text_of(each.value), each.revision) for each in taken]
        self.record(changes)
        return changes

    def record(self, changes):
        self._caller.recorder.note("changes", stream=self.event.id, changes=changes)

    def record_copy(self, contents, as_of=None):
        if self.event.prefix == keyspace.KEYS and now() > self._copied + COPY_INTERVAL_SECONDS:
            self._copied = self._caller.recorder.note(
                "copy", stream=self.event.id, contents=contents, as_of=as_of
            ).began


@contextmanager
def _recorded_stream(caller, mode, prefix, seconds):
    with ExitStack() as events:
        stream = _Stream(caller, events, mode, prefix, seconds)
        try:
            yield stream
        except ERRORS as error:
            caller.recorder.update(stream.event or caller.recorder.note("failed opening"), **describe(error))


async def watch(caller, prefix, seconds, resumes=True):
    """If the watch ``resumes``, it is closed at random moments, and continues from its token or its last change's."""
    token, has_router = None, not isinstance(caller.runtime, Http)
    open_watch = partial(caller.router.watch, prefix=prefix)
    if has_router and prefix == keyspace.KEYS and caller.random.random() < 0.3:
        open_watch = partial(caller.router.bucket(prefix, BYTES).watch, prefix="")
    with _recorded_stream(caller, "watch", prefix, seconds) as stream:
        while stream.continues:
            async with open_watch(token=token) as source:
                stream.begin()
                while stream.continues:
                    if await stream.receive(source) and resumes and caller.random.random() < 0.01:
                        caller.recorder.update(stream.event, resumed=now())
                        break
                token = source.token
                if has_router and stream.last_change and caller.random.random() < 0.5:
                    token = stream.last_change.token
            await caller.pause_up_to(0.5)


async def watch_heartbeats(caller):
    """An HTTP watch reports its age only in heartbeats, which it sends only while it has no changes."""
    with _recorded_stream(caller, "watch", keyspace.QUIET_KEY, math.inf) as stream:
        async with caller.router.watch(prefix=keyspace.QUIET_KEY, is_quiet=True) as source:
            stream.begin()
            while stream.continues:
                await stream.receive(source)
                while source.heartbeats:
                    stream.record_age(*source.heartbeats.pop(0))


async def follow(caller, prefix, seconds):
    options = caller.random.choice([{}, {"policy": Stale()}]) if _FOLLOWS_WITH_POLICY else {}
    contents = {}
    with _recorded_stream(caller, "follow", prefix, seconds) as stream:
        async with caller.router.follow(prefix=prefix, **options) as source:
            stream.begin()
            while stream.continues:
                contents |= {key: value for key, value, _ in await stream.receive(source)}
                stream.record_copy(contents)


async def _get_all(replica, policy, scans=False, **options):
    """Return a replica's values by their whole keys. Only a bucket's keys are text."""
    if scans:
        values = dict(await replica.scan(policy=policy, **options))
    else:
        values = await replica.get_all(policy, **options)
    return {keyspace.KEYS + key if isinstance(key, str) else key.decode(): value for key, value in values.items()}


async def _check_version_and_size(caller, replica, earlier):
    """Return the replica's version and values, which are ``earlier`` for the next call."""
    version, is_loaded = replica.version, replica.age_seconds is not None
    values = await _get_all(replica, Stale())
    if not is_loaded or replica.age_seconds is None or replica.version != version:
        return earlier  # The values may have come from the cluster, or belong to another version.
    size = sum(KEY_OVERHEAD_BYTES + len(key) + len(value) for key, value in values.items())
    caller.expect_fields("a replica's size", replica.size_bytes, size)
    if earlier and (version, values) != earlier:
        caller.expect_fields("a changed replica has a higher version", version > earlier[0], True)
    return version, values


async def replicate(caller, prefix, seconds):
    contents, checked = {}, None
    open_replica = partial(caller.router.open_replica, prefix)
    if bucket := caller.bucket_or_none(keyspace.KEYS):
        open_replica = partial(bucket.open_replica, prefix=prefix.removeprefix(keyspace.KEYS))

    async def read_all(policy, **options):
        values = await _get_all(replica, policy, caller.program.variants.random() < 0.5, **options)
        return {key: text_of(value) for key, value in values.items()}

    async def read_bounded(**options):
        return {"as_of": now() - 1, "contents": await read_all(Bounded(1), **options)}

    with _recorded_stream(caller, "replica", prefix, seconds) as stream:
        async with open_replica(Stale()) as replica:
            stream.begin()
            while stream.continues:
                as_of = caller.random.choice([_as_of(replica), None])  # Without it, the copy is judged by its beats.
                earlier, contents = contents, await read_all(Stale())
                stream.record([(key, value, None) for key, value in contents.items() - earlier.items()])
                stream.record_copy(contents, as_of)
                if not isinstance(caller.runtime, Threads):  # Another thread could change the replica between reads.
                    checked = await _check_version_and_size(caller, replica, checked)
                if prefix == keyspace.KEYS and caller.random.random() < 0.2:
                    await caller.call("copy", read_bounded, timeout=1, has_many_requests=True)
                await caller.pause_up_to(1)


WORKLOADS = (watch, follow, replicate)
