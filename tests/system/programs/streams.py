"""Watches, followers and in-memory replicas. Each records a ``stream``, with the ``changes`` that it has received."""

from contextlib import ExitStack, contextmanager

from shardraft_router import Bounded, Stale, __version__
from tests.system import keyspace
from tests.system.clock import now
from tests.system.keyspace import text_of
from tests.system.programs.caller import ERRORS, describe

COPY_INTERVAL_SECONDS = 3
AGE_INTERVAL_SECONDS = 1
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
        self.event = None

    @property
    def continues(self):
        return now() < self._deadline and self._caller.program.is_running

    def begin(self):
        self.event = self.event or self._events.enter_context(self._caller.recorder.during("stream", **self._fields))

    async def receive(self, source):
        if hasattr(source, "age_seconds") and now() > self._age_read + AGE_INTERVAL_SECONDS:
            self._age_read = now()
            as_of, ready = _as_of(source), source.take()  # The age covers the changes that are ready.
            changes = self._record_taken(ready) if ready else []
            self._caller.recorder.note("age", stream=self.event.id, as_of=as_of)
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

    def _record_taken(self, taken):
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
    """If the watch ``resumes``, it is closed at random moments, and continues from its token."""
    token = None
    with _recorded_stream(caller, "watch", prefix, seconds) as stream:
        while stream.continues:
            async with caller.router.watch(prefix=prefix, token=token) as source:
                stream.begin()
                while stream.continues:
                    if await stream.receive(source) and resumes and caller.random.random() < 0.01:
                        caller.recorder.update(stream.event, resumed=now())
                        break
                token = source.token
            await caller.pause_up_to(0.5)


async def follow(caller, prefix, seconds):
    options = caller.random.choice([{}, {"policy": Stale()}]) if _FOLLOWS_WITH_POLICY else {}
    contents = {}
    with _recorded_stream(caller, "follow", prefix, seconds) as stream:
        async with caller.router.follow(prefix=prefix, **options) as source:
            stream.begin()
            while stream.continues:
                contents |= {key: value for key, value, _ in await stream.receive(source)}
                stream.record_copy(contents)


async def replicate(caller, prefix, seconds):
    contents = {}

    async def read_all(policy, **options):
        return {key.decode(): text_of(value) for key, value in (await replica.get_all(policy, **options)).items()}

    async def read_bounded(**options):
        return {"as_of": now() - 1, "contents": await read_all(Bounded(1), **options)}

    with _recorded_stream(caller, "replica", prefix, seconds) as stream:
        async with caller.router.open_replica(prefix, Stale()) as replica:
            stream.begin()
            while stream.continues:
                as_of = caller.random.choice([_as_of(replica), None])  # Without it, the copy is judged by its beats.
                earlier, contents = contents, await read_all(Stale())
                stream.record([(key, value, None) for key, value in contents.items() - earlier.items()])
                stream.record_copy(contents, as_of)
                if prefix == keyspace.KEYS and caller.random.random() < 0.2:
                    await caller.call("copy", read_bounded, timeout=1, has_many_requests=True)
                await caller.pause_up_to(1)


WORKLOADS = (watch, follow, replicate)
