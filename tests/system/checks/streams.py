"""Checks of watches, and of the copies that followers, in-memory replicas and backups hold.

The keys with one tag share one order of revisions. So whoever has a change must have the earlier changes of its tag.
"""

import math
from collections import defaultdict

from tests.system import keyspace
from tests.system.checks.judgment import Judgment
from tests.system.checks.keys import sightings


class Versions:
    """All changes that some process has learned of."""

    def __init__(self, history):
        self.of_key = defaultdict(dict)
        """For each key and revision: the value, and the acknowledged write or else another event that shows it."""
        self.revisions = {}
        """The revision of each (key, value)."""
        for key, value, revision, event in sightings(history):
            self.of_key[key].setdefault(revision, (value, event))
            if value is not None:
                self.revisions.setdefault((key, value), revision)
        self.uncertain = {
            item: event.began
            for event in reversed(history.of("write"))
            if event.may_have_applied and not event.is_ok
            for item in event.written.items()
        }
        """When the first write of each (key, value) began whose outcome is unknown."""

    def latest_revision(self, key, value, moment):
        """Return the highest revision at which the key may have had the value by that time; -1 if there is none."""
        if (key, value) in self.revisions:
            return self.revisions[key, value]
        if self.uncertain.get((key, value), math.inf) < moment:
            return math.inf
        deletes = [
            revision for revision, (each, event) in self.of_key[key].items() if each is None and event.began < moment
        ]
        return max(deletes, default=0) if value is None else -1


def watches_miss_nothing(history, world):
    versions, deliveries = Versions(history), history.grouped("changes", "stream")
    for stream in history.of("stream"):
        received = defaultdict(list)
        for event in deliveries[stream.id]:
            for key, value, revision in event.changes:
                if stream.mode in ("follow", "replica"):
                    revision = versions.revisions.get((key, value))
                if revision:
                    is_new = not received[key] or revision > received[key][-1]
                    yield Judgment(is_new, f"{key} repeated or went back to revision {revision}", [stream, event])
                    received[key].append(revision)
        if stream.mode in ("watch", "archive"):
            yield from _gaps(stream, received, versions)


def _gaps(stream, received, versions):
    by_tag = defaultdict(list)
    for key, revisions in received.items():
        by_tag[keyspace.tag_of(key)] += revisions
    for key, changes in versions.of_key.items():
        if not key.startswith(stream.prefix):
            continue
        revisions = by_tag[keyspace.tag_of(key)] or [0]
        first, last = (0, math.inf) if stream.mode == "archive" else (min(revisions), max(revisions))
        for revision in changes.keys() - received.get(key, ()):
            _, event = changes[revision]
            if revision < last and (revision > first or (event.kind == "write" and event.began > stream.began)):
                yield Judgment(False, f"the {stream.mode} skipped revision {revision} of {key}", [stream, event])


def beat_delays(history):
    """Yield (stream, beat, arrival) for each beat during each stream. A beat that never came arrives at the end."""
    revisions, deliveries = Versions(history).revisions, history.grouped("changes", "stream")
    beats = [write for write in history.of("write") if write.probe and write.is_ok]
    for stream in history.of("stream"):
        arrivals, end = defaultdict(list), history.end_of(stream)
        for event in deliveries[stream.id]:
            for key, value, _ in event.changes:
                arrivals[key].append((revisions.get((key, value), 0), event.began))
        for beat in beats:
            if stream.began < beat.began and beat.ended < end:
                times = [
                    next((moment for revision, moment in arrivals[key] if revision >= needed), end)
                    for key, needed in beat.revisions.items()
                    if key.startswith(stream.prefix)
                ]
                if times:  # The quiet key has beats of its own.
                    yield stream, beat, max(times)


def watches_report_true_ages(history, world):
    ages = history.grouped("age", "stream")
    for stream, beat, arrival in beat_delays(history):
        if age := next((each for each in ages[stream.id] if each.as_of and each.as_of > beat.ended), None):
            yield Judgment(arrival <= age.began, f"the {stream.mode} lacks a write that its age covers", [age, beat])


def copies_miss_nothing(history, world):
    """A copy has what was acknowledged before its ``as_of``. Without that, it has what preceded its own beats."""
    versions = Versions(history)
    for copy in history.of("copy", "snapshot"):
        if copy.contents is not None:
            yield next(_outdated_keys(copy, versions), Judgment(True, "", [copy]))


def _outdated_keys(copy, versions):
    for key, changes in versions.of_key.items():
        beat = keyspace.beat_key(keyspace.tag_of(key))
        beat_revision = versions.revisions.get((beat, copy.contents.get(beat)), 0)
        value = copy.contents.get(key)
        has = versions.latest_revision(key, value, copy.ended)
        for revision, (_, event) in changes.items():
            is_due = event.kind == "write" and event.ended < copy.as_of if copy.as_of else revision < beat_revision
            if revision > has and (is_due or has < 0):
                yield Judgment(False, f"the copy has {key} = {value}, but needs revision {revision}", [copy, event])
