"""Machines that are installed together restart in turn, whatever the order of their requests."""

from types import SimpleNamespace

import attrs
import pytest

from shardraft.admin.view import view_of
from shardraft.deploy.installing.waits import CannotSpare, Cluster, Wait, await_safe_stop
from shardraft.errors import Conflict, DeadlineExceeded, Unavailable
from shardraft.requests import DiskStatus, Readiness, Refused
from shardraft.types import Membership
from tests.admin.test_health import cluster


class Machine:
    """One machine's view of a cluster that can spare only one machine. ``before`` runs before each request."""

    copies = ()

    def __init__(self, name, marks, before=lambda: None):
        self.name, self.marks, self.before = name, marks, before

    def is_away(self):
        self.before()
        return self.name in self.marks

    def set_away(self, seconds):
        self.before()
        (self.marks.add if seconds else self.marks.discard)(self.name)

    def why_not_stop(self):
        self.before()
        return "another machine is away" if self.marks - {self.name} else ""

    def may_stop(self, owns_mark=False):
        try:
            await_safe_stop(self, Wait("for a safe stop", 0, print), 1, lambda _: None, owns_mark=owns_mark)
        except DeadlineExceeded:
            return False
        return True


@pytest.mark.parametrize("position", range(4))
def test_only_one_machine_stops_if_another_begins_between_its_requests(position):
    marks, requests, results = set(), [], []

    def before():
        if len(requests) == position:
            results.append(Machine("second", marks).may_stop())
        requests.append(None)

    results.append(Machine("first", marks, before).may_stop())
    assert (sorted(results), len(marks)) == ([False, True], 1)


def test_an_operators_mark_stays_and_an_interrupted_installations_mark_is_withdrawn():
    marks = {"first", "second"}
    assert not Machine("first", marks).may_stop()
    assert marks == {"first", "second"}
    assert not Machine("first", marks).may_stop(owns_mark=True)
    assert marks == {"second"}


def raising(error):
    def before():
        raise error

    return before


def test_an_unreachable_cluster_is_not_safe():
    assert not Machine("first", set(), raising(Unavailable("no host answers"))).may_stop()


def test_a_cluster_that_can_never_spare_the_machine_is_not_awaited():
    with pytest.raises(Conflict, match="add --force"):
        Machine("first", set(), raising(CannotSpare("too few voters"))).may_stop()


def test_a_harmless_stop_needs_neither_the_cluster_nor_a_mark():
    marks, machine = [], Machine("first", set(), raising(Unavailable("no host answers")))
    await_safe_stop(machine, Wait("", 0, print), 1, marks.append, owns_mark=False, is_harmless=lambda: True)
    assert marks == []


@pytest.mark.parametrize(
    ("voters", "low", "away", "unready", "obstacle"),
    [
        (3, [3], [], [], "shard 1 would refuse puts, for lack of space on host 3"),
        (3, [1], [], [], ""),
        (3, [2, 3], [], [], ""),
        (5, [3], [], [], ""),
        (5, [3], [], [4], "shard 1 would refuse puts, for lack of space on host 3"),
        (5, [3], [4], [], "another machine is being installed or is in maintenance, with host 4"),
    ],
)
def test_a_machine_waits_if_its_stop_would_end_puts(monkeypatch, voters, low, away, unready, obstacle):
    replies = [
        attrs.evolve(
            reply,
            room=DiskStatus(0, Refused.PUTS, "full") if reply.host in low else reply.room,
            readiness=Readiness(reply.host not in unready),
        )
        for reply in cluster(Membership.of({host: host for host in range(1, voters + 1)}))
    ]
    hosts = {reply.host: SimpleNamespace(endpoint="", away_ms=reply.host in away) for reply in replies}
    monkeypatch.setattr("shardraft.deploy.installing.waits.state_of", lambda reports: SimpleNamespace(hosts=hosts))
    router = SimpleNamespace(admin=SimpleNamespace(survey=list, view=lambda learners: view_of(replies)))
    assert Cluster(router, SimpleNamespace(id=1, processes=1)).why_not_stop() == obstacle
