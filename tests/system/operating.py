"""The operator takes one step after another. A fault may make a step fail, but what succeeds must have its effect."""

import json
from random import Random

from shardraft_router.blocking import ShardraftError
from tests.system import keyspace
from tests.system.clock import now, pause
from tests.system.cluster import PATIENCE_SECONDS, CommandFailed
from tests.system.history import OK, UNKNOWN
from tests.system.world import ADDED_LEARNERS, HOSTS, shuffled_forever

PAUSE_SECONDS_MAX = 8
_JUDGED_PREFIXES = (keyspace.KEYS, keyspace.COUNTERS, keyspace.ACCOUNTS, keyspace.RECEIPTS)


class NotPossible(Exception):
    """The step does not suit the present state of the cluster."""


class Operator:
    def __init__(self, cluster, router):
        self.cluster, self.router, self.recorder = cluster, router, cluster.recorder
        self.random = Random(f"{cluster.world.seed} operator")
        self.unused_hosts = [host for host in HOSTS if host not in cluster.hosts]
        self.unused_learners = list(ADDED_LEARNERS)
        self.leaving_host = None
        """The host whose removal has begun, and is not known to be complete."""
        self.resting = {}
        """The acknowledged keys of ``store_resting``, with their values."""

    def work_until(self, deadline, steps, only):
        for step in shuffled_forever(self.random, [step for step in steps if not only or step.__name__ in only]):
            if now() >= deadline:
                return
            was_possible = self.take(step).outcome is not None
            pause(min(self.random.uniform(0, PAUSE_SECONDS_MAX) if was_possible else 0.1, deadline - now()))

    def take(self, step):
        """Return the step's event, which has no outcome if the step was not possible."""
        with self.recorder.during("step", name=step.__name__) as event:
            try:
                step(self)
            except NotPossible:
                return event
            except (CommandFailed, ShardraftError) as error:
                return self.recorder.update(event, outcome=UNKNOWN, detail=str(error))
            return self.recorder.update(event, outcome=OK)

    def complete(self, step, check):
        """Repeat the step until it succeeds, and return whether it has. Otherwise ``check`` fails."""
        deadline = now() + PATIENCE_SECONDS
        while not (event := self.take(step)).is_ok and now() < deadline:
            pause(0.5)
        self.recorder.expect(check, f"the error of {step.__name__}", event.detail, None)
        return event.is_ok

    def expect_effect(self, subject, found, expected):
        self.recorder.expect("commands_have_their_effect", subject, found, expected)

    def store_resting(self, keys, value_bytes=0, **options):
        """Store keys that nobody changes afterwards. The value of each is its name."""
        self.router.put_many({key: key.encode().ljust(value_bytes) for key in keys}, **options)
        self.resting |= {key: key for key in keys}

    def new_file(self, suffix):
        return self.cluster.directory / "files" / f"{self.recorder.unique()}.{suffix}"

    def scanned(self, prefix, router=None, **options):
        scan = (router or self.router).scan(prefix=prefix, **options)
        return {key.decode(): keyspace.text_of(value) for key, value in scan}

    def contents(self, router=None, **options):
        """Return the keys that the checks judge."""
        return dict(item for prefix in _JUDGED_PREFIXES for item in self.scanned(prefix, router, **options).items())

    def exported(self, *options):
        records = map(json.loads, self.cluster.command("export", "-", *options).stdout.splitlines())
        return {record["key"]: record["value"].rstrip() for record in records}

    def contents_of(self, backup):
        exported = self.exported("--from", backup, "--exclude", ".machine{*")
        return {key: value for key, value in exported.items() if key.startswith(_JUDGED_PREFIXES)}

    def record_snapshot(self, source, contents, as_of, until=None):
        """Record a copy that must have whole transactions, and every write that was acknowledged before ``as_of``.

        It must have no transfer that began after ``until``.
        """
        self.recorder.note("snapshot", source=source, as_of=as_of, until=until or now(), contents=contents)
