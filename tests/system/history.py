"""The events of a run. Each process appends to a file of its own, and ``History`` merges the files.

The beginning of an event is written before its call is made. So the history also has the calls of a killed process.
"""

import json
import math
import os
from collections import defaultdict
from contextlib import contextmanager
from itertools import count

from tests.system.clock import now

OK, NOT_APPLIED, UNKNOWN = "ok", "no", "unknown"
"""The outcomes of a call. The last two are the values of an error's ``applied``."""


class Event(dict):
    """A call, an observation, a step or a fault. Its fields are attributes, and an absent field is None.

    Every event has ``id``, ``kind``, ``process``, ``began`` and ``ended``, which is infinite until the event ends.
    """

    __getattr__ = dict.get

    @property
    def node(self):
        return self.process.partition(".")[0]

    @property
    def is_ok(self):
        return self.outcome == OK

    @property
    def may_have_applied(self):
        return self.outcome != NOT_APPLIED

    def overlaps(self, start, end):
        return self.began <= end and start <= self.ended


class Recorder:
    """Records the events of one process, from any thread. A process is named ``NODE.NUMBER_OF_ITS_START``."""

    def __init__(self, directory, process):
        self.process = process
        self._numbers = count(1)
        self._file = os.open(directory / "history" / f"{process}.jsonl", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)

    def unique(self):
        """Return a text that occurs only once in the run."""
        return f"{self.process}-{next(self._numbers)}"

    def begin(self, kind, **fields):
        event = Event(id=self.unique())
        return self.update(event, **{"kind": kind, "process": self.process, "began": now(), **fields})

    def update(self, event, **fields):
        event.update(fields)
        os.write(self._file, json.dumps({"id": event.id, **fields}).encode() + b"\n")
        return event

    def end(self, event, **fields):
        return self.update(event, ended=now(), **fields)

    def note(self, kind, **fields):
        moment = now()
        return self.begin(kind, **{"began": moment, "ended": moment, **fields})

    @contextmanager
    def during(self, kind, **fields):
        event = self.begin(kind, **fields)
        try:
            yield event
        finally:
            self.end(event)

    def expect(self, check, subject, found, expected, **fields):
        """Record a comparison that needs no other event. It counts for the check with the name ``check``."""
        if found != expected:
            fields["difference"] = _difference(found, expected)
        self.note("expectation", check=check, subject=subject, **fields)


def _difference(found, expected):
    if isinstance(found, dict) and isinstance(expected, dict):
        keys = sorted(key for key in found | expected if found.get(key) != expected.get(key))[:5]
        found, expected = ({key: each.get(key) for key in keys} for each in (found, expected))
    return f"found {found!r:.600}, expected {expected!r:.600}"


class History:
    def __init__(self, events):
        self.events = sorted(events, key=lambda event: event.began)
        self._by_kind = defaultdict(list)
        for event in self.events:
            event.setdefault("ended", math.inf)
            self._by_kind[event.kind].append(event)
        self._exits = {event.subject: event.began for event in self.of("exit")}

    @classmethod
    def read(cls, directory, node="*"):
        events = defaultdict(Event)
        for path in (directory / "history").glob(f"{node}.*.jsonl"):
            *lines, _cut_by_a_kill = path.read_text().split("\n")
            for fields in map(json.loads, lines):
                events[fields["id"]].update(fields)
        return cls(events.values())

    def of(self, *kinds):
        return [event for kind in kinds for event in self._by_kind[kind]]

    def grouped(self, kind, field):
        groups = defaultdict(list)
        for event in self.of(kind):
            groups[event[field]].append(event)
        return groups

    @property
    def calls(self):
        return [event for event in self.events if event.timeout]

    def end_of(self, event):
        """Return when the event ended, or else when its process did."""
        return event.ended if event.ended < math.inf else self._exits.get(event.process, self.events[-1].began)
