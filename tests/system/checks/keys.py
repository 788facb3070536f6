"""Checks of single keys and counters."""

import math
import re
from collections import defaultdict

from shardraft.kv.commands import ANY_REVISION, Outcome
from shardraft.sim.checks.history import Operation, OperationKind
from shardraft.sim.checks.linearizable import Verdict, check_key
from tests.system import keyspace
from tests.system.checks.judgment import Judgment

ROUNDING_SECONDS = 0.01
"""Hosts round TTLs and ages to milliseconds."""
DRIFT_FACTOR = 1.01
"""A reported age includes margins for clock drift."""


def position(seconds):
    """Return a time as the simulator's checkers need it."""
    return int(seconds * 1e6)


def sightings(history):
    """Yield (key, value, revision, event) whenever a process has learned of a change. A delete has the value None."""
    for event in history.of("write"):
        for key, revision in (event.revisions or {}).items():
            if revision:
                yield key, event.written[key], revision, event
    for event in history.of("read"):
        for key, (value, revision) in (event.found or {}).items():
            if value is not None:
                yield key, value, revision, event
    followers = {stream.id for stream in history.of("stream") if stream.mode == "follow"}
    for event in history.of("changes"):
        for key, value, revision in event.changes:
            # A follower that lists the keys again cannot know the revision of a delete.
            if revision and (value is not None or event.stream not in followers):
                yield key, value, revision, event


def writes_apply_once(history, world):
    writes = {item: event for event in history.of("write") for item in event.written.items()}
    first_sightings = {}
    for key, value, revision, event in sightings(history):
        if value is None:
            continue
        write = writes.get((key, value))
        first_revision, first = first_sightings.setdefault((key, value), (revision, event))
        if write is None:
            yield Judgment(False, f"nobody wrote {value} to {key}", [event])
        elif revision != first_revision:
            yield Judgment(
                False, f"{key} had {value} at revisions {first_revision} and {revision}", [write, first, event]
            )
        elif first is event:
            holds = write.may_have_applied and key not in (write.not_applied or ())
            yield Judgment(holds, f"{key} has a write that was reported as not applied", [write, event])


def keys_are_linearizable(history, world):
    by_key = defaultdict(list)
    for operation, event in (*_write_operations(history), *_read_operations(history)):
        by_key[operation.key].append((operation, event))
    for key, pairs in by_key.items():
        finding = check_key([operation for operation, _ in pairs])
        holds = None if finding.verdict is Verdict.UNDECIDED else finding.good
        yield Judgment(holds, f"{key.decode()}: {finding.reason}", _involved(pairs, finding.reason))


def _write_operations(history):
    for event in history.of("write"):
        for key, value in event.written.items():
            if event.is_ok or key in (event.revisions or ()):  # A partial write acknowledges some keys.
                revision = event.revisions[key] or 0
                outcome = Outcome.WRITTEN if value else Outcome.DELETED if revision else Outcome.MISSING
            elif event.error == "Conflict":
                outcome, revision = Outcome.CONFLICT, event.found_revision or 0
            elif event.may_have_applied:
                outcome, revision = None, 0
            else:
                continue
            kind = OperationKind.PUT if value else OperationKind.DELETE
            times = position(event.began), None if outcome is None else position(event.ended)
            condition = event.if_revision or ANY_REVISION
            yield Operation(key.encode(), kind, *times, value and value.encode(), condition, outcome, revision), event


def _read_operations(history):
    """A read that may be some seconds old is like a linearizable read that began that much earlier."""
    for event in history.of("read"):
        for key, (value, revision) in (event.found or {}).items():
            # Both the policy's bound and the age that the result reports must hold.
            if ages := [age for age in (event.age, (event.ages or {}).get(key)) if age is not None]:
                times = position(event.began - min(ages)), position(event.ended)
                yield (
                    Operation(key.encode(), OperationKind.GET, *times, value and value.encode(), revision=revision),
                    event,
                )


def _involved(pairs, reason):
    """Return the call that the checker's reason names, a later one with an older revision, and those just before."""
    numbers = set(map(int, re.findall(r"\d+", reason)))
    named = [event for operation, event in pairs if operation.called in numbers]
    named += [event for operation, event in pairs if operation.revision and operation.revision in numbers][:2]
    if not named:
        return [event for _, event in pairs]
    revision = next(operation.revision for operation, event in pairs if event is named[0])
    earlier = [event for _, event in pairs if event.ended < named[0].ended]
    outdated = [
        event for operation, event in pairs if event.began > named[0].ended and 0 < operation.revision < revision
    ]
    return named + outdated[:1] + sorted(earlier, key=lambda event: event.ended)[-2:]


def causal_reads_see_own_writes(history, world):
    deletes = [event for event in history.of("write") if None in event.written.values() and event.may_have_applied]
    for read in history.of("read"):
        if read.is_ok and read.at_least:
            ((key, (value, revision)),) = read.found.items()
            if value is None:
                earlier = [each for each in deletes if key in each.written and each.began < read.ended]
                revision = max((each.revisions[key] or 0 if each.is_ok else math.inf for each in earlier), default=0)
            yield Judgment(revision >= read.at_least[key], "the read is older than its router's write", [read])


def additions_count_once(history, world):
    """Each call adds 1, so a total tells how many additions came before it."""
    additions = history.grouped("add", "counter")
    first_with_total = {}
    for event in history.of("add", "total"):
        if event.is_ok:
            yield _judge_total(additions[event.counter], event.counter, event.total, event, event.began)
            if event.kind == "add":
                first = first_with_total.setdefault((event.counter, event.total), event)
                if first is not event:
                    yield Judgment(False, "two additions returned the same total", [event, first])
    for snapshot in history.of("snapshot"):
        for counter, events in additions.items():
            if counter.startswith(keyspace.COUNTERS):
                yield _judge_total(events, counter, int(snapshot.contents.get(counter, 0)), snapshot, snapshot.as_of)


def _judge_total(additions, counter, total, event, as_of):
    earlier = sorted((each for each in additions if each.is_ok and each.ended < as_of), key=lambda each: each.total)
    least = (earlier[-1].total if earlier else 0) + (event.kind == "add")
    most = sum(each.may_have_applied and each.began <= event.ended for each in additions)
    return Judgment(least <= total <= most, f"{counter} is {total}, and not {least} to {most}", [event, *earlier[-1:]])


def results_are_consistent(history, world):
    """A reported age fits the read's policy, a reported TTL fits the put, and a conflict names the written key."""
    for write in history.of("write"):
        if write.error == "Conflict" and write.if_revision:
            yield Judgment(write.conflicting_key in write.written, "the conflict names another key", [write])
    for read in history.of("read"):
        if read.ages and read.age is not None:
            age_max = DRIFT_FACTOR * (read.age + read.ended - read.began) + ROUNDING_SECONDS
            holds = all(age is not None and 0 <= age <= age_max for age in read.ages.values())
            yield Judgment(holds, "the reported age exceeds the policy's bound and the call's duration", [read])
    for event in history.of("ttls"):
        for ttl in (*event.listed, *(ttl for _, ttl in event.reads)):
            least, most = event.due - event.ended - ROUNDING_SECONDS, event.ttl + ROUNDING_SECONDS
            yield Judgment(ttl is not None and least <= ttl <= most, f"the key cannot have the TTL {ttl}", [event])


def keys_never_expire_early(history, world):
    for event in history.of("expiry"):
        if event.is_ok and event.ended < event.due - 0.002:  # A TTL is rounded to milliseconds.
            yield Judgment(bool(event.is_present), "the key was gone before it was due", [event])
