"""Builds small histories for the tests of the checks."""

from dataclasses import replace
from itertools import count

from tests.system import keyspace
from tests.system.history import OK, UNKNOWN, Event, History
from tests.system.report import Report
from tests.system.world import draw_world

KEY, OTHER_KEY, BEAT = "keys/{0}/1", "keys/{1}/1", keyspace.beat_key(0)
WORLD = replace(draw_world(1, has_release=False), accounts=2, learners={"learner-101": [], "learner-201": []})
_numbers = count()


def event(kind, began, ended=None, process="trio.1", **fields):
    times = {"began": began, "ended": began if ended is None else ended}
    return Event({"id": f"event-{next(_numbers)}", "kind": kind, "process": process, **times, **fields})


def call(kind, began, ended=None, **fields):
    return event(kind, began, ended or began + 0.5, **{"timeout": 5, "outcome": OK} | fields)


def write(began, value, revision, key=KEY, **fields):
    return call("write", began, written={key: value}, revisions=revision and {key: revision}, **fields)


def read(began, value, revision, age=0, **fields):
    return call("read", began, found={KEY: (value, revision)}, age=age, **fields)


def stream(began, ended, mode="watch", **fields):
    return event("stream", began, ended, id="stream", mode=mode, prefix=keyspace.KEYS, router_opened=0, **fields)


def changes(moment, *received):
    return event("changes", moment, stream="stream", changes=received)


def fault(name, began, ended, *impaired, **fields):
    return event("fault", began, ended, name=name, impaired=impaired, **fields)


def ttls(listed, last_leader="a"):
    reads = [("a", 3), (last_leader, 2.9)]
    return event("ttls", 2, 2.1, ttl=5, due=5, reads=reads, listed=[listed], is_linearizable=True)


def abandoned_wait(released):
    """An HTTP waiter leaves at 2, the holder releases at ``released``, and the waiter's claim is still there at 20."""
    return [
        call("block", 0, released, lock="first", name="holder", has_many_requests=True),
        event("lease", 0, released, lock="first", name="holder", fencing=1, valid_until=99),
        call("block", 1, 2, process="http.1", lock="first", name="waiter", outcome=UNKNOWN, error="Disconnected"),
        call("claims", 20, names=["waiter"]),
    ]


def judged(*events, world=WORLD):
    """Return the failures by check, and the report."""
    report = Report(judges_harm=True)
    return report.judge(History(events), world), report
