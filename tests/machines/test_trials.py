"""The first calls of a command are tried on two copies of the state, on a simulated cluster."""

import heapq
import itertools
import logging
import random
import time
import uuid
from collections import Counter, deque
from dataclasses import dataclass, field
from functools import cache

import pytest

from shardraft_router import InvalidArgument, Unavailable, command
from shardraft_router.core.machines.trials import (
    REORDERED_SETS_MAX,
    TRIAL_BYTES_MAX,
    TRIALS_MAX,
    _reorder,
    _reorder_sets,
)
from tests.machines.simulated import KEYS, Copy, Table, create_as_an_earlier_version, stored_later
from tests.sim.cluster import Cluster

IDS = itertools.count()
METRICS = Counter()
NAMES = {"ann", "bob", "eve"}


@pytest.fixture
def cluster():
    return Cluster(hosts=1)


class Office(Table):
    def __init__(self):
        super().__init__()
        self.free = set(NAMES)


def office(method, base=Office):
    return type("Office", (base,), {"run": command(lambda self, *arguments: method(self, *arguments))})


def store_and_raise(self):
    self.rows["id"] = next(IDS)
    raise ValueError("refused")


@pytest.mark.parametrize(
    ("method", "difference"),
    [
        (lambda self: self.set("until", time.perf_counter_ns()), "states"),
        (lambda self: self.set("code", random.getrandbits(64)), "states"),
        (lambda self: self.set("id", str(uuid.uuid4())), "states"),
        (lambda self: next(IDS), "results"),
        (lambda self: self.free.pop(), "results"),
        (lambda self: self.rows.update(dict.fromkeys(self.free)), "states"),
        (store_and_raise, "states"),
    ],
)
def test_a_command_that_is_not_deterministic_is_refused_each_time_and_others_still_run(cluster, method, difference):
    copy = Copy(cluster, cls := office(method))
    for _ in range(TRIALS_MAX + 1):
        with pytest.raises(TypeError, match=rf"Office\.run is not deterministic.*not sent.*different {difference}"):
            copy.do(cls.run)
    assert (vars(copy.state()), stored_later(cluster, KEYS.log)) == (vars(Office()), [])
    assert copy.do(Table.set, 1, 1) == 1


def test_a_clock_in_milliseconds_is_noticed(cluster):
    copy = Copy(cluster, cls := office(lambda self: copy.client.clock.now_us() // 1000))
    with pytest.raises(TypeError, match="not deterministic"):
        copy.do(cls.run)


@dataclass
class Team:
    members: set = field(default_factory=lambda: set(NAMES))


class Teams:
    def __init__(self):
        self.teams = deque([Team()])

    def snapshot(self):
        return [sorted(team.members) for team in self.teams]

    def restore(self, data):
        self.teams = deque(Team(set(members)) for members in data)


def test_the_order_of_a_set_in_an_argument_or_a_restored_dataclass_is_noticed(cluster):
    for method, argument in (
        (lambda self, names: list(names), NAMES),
        (lambda self, at: self.teams[at].members.pop(), 0),
    ):
        cls = office(method, Teams)
        with pytest.raises(TypeError, match="not deterministic"):
            Copy(cluster, cls).do(cls.run, argument)


@pytest.mark.parametrize("size", [2, 3, 10, 1000])
def test_reordering_keeps_the_members_and_changes_the_first(size):
    for start in range(20):
        for kind in int, str:
            members = set(map(kind, range(start, start + size)))
            before = list(members)
            _reorder(members)
            assert (sorted(members), next(iter(members)) == before[0]) == (sorted(before), False)


def test_a_trial_reorders_a_limited_number_of_sets():
    sets = [{1, 2} for _ in range(REORDERED_SETS_MAX + 1)]
    _reorder_sets(sets)
    assert [list(each) for each in sets].count([2, 1]) == REORDERED_SETS_MAX


def test_following_the_advice_makes_the_command_pass(cluster):
    def assign(self, now, code):
        self.free.remove(name := min(self.free))
        return self.set(self.writes, (name, now, code, sorted(self.free)))

    copy = Copy(cluster, cls := office(assign))
    assert [copy.do(cls.run, time.time(), str(uuid.uuid4())) for _ in NAMES] == [1, 2, 3]
    assert Copy(cluster, cls).state().rows == copy.state().rows


def log_and_count(self):
    began = time.perf_counter()
    logging.getLogger(__name__).info("write %d at %s", self.writes, time.time())
    METRICS["calls"] += 1
    METRICS["seconds"] += time.perf_counter() - began
    return self.set(1, 1)


def use_sets_in_any_order(self):
    self.free |= {"joe", f"guest {self.writes}"}
    self.free.discard("ann")
    self.set("taken", NAMES - self.free)
    return len(self.free), sorted(self.free), max(self.free), self.free & NAMES, sum(map(len, self.free))


def use_a_heap(self):
    heapq.heappush(self.rows.setdefault("heap", []), (-self.writes, float("nan")))
    return self.set(1, 1)


@cache
def price_of(count):
    return 3 * count


@pytest.mark.parametrize(
    "method",
    [
        log_and_count,
        use_sets_in_any_order,
        use_a_heap,
        lambda self: self.set(1, price_of(self.writes)),
        lambda self: self.set(1, random.Random(self.writes).random()),
        lambda self: self.set(1, str(uuid.uuid5(uuid.NAMESPACE_DNS, str(self.writes)))),
    ],
)
def test_an_innocent_command_is_applied_once(cluster, method):
    copy, expected = Copy(cluster, cls := office(method)), Office()
    for _ in range(TRIALS_MAX + 1):
        assert copy.do(cls.run) == method(expected)
    assert (repr(copy.state().rows.keys()), copy.state().writes) == (repr(expected.rows.keys()), expected.writes)


def test_an_exception_may_mention_the_time_and_still_reaches_the_caller(cluster):
    def refuse(self):
        self.writes += 1
        raise LookupError(f"{self} has none of {self.free} at {time.perf_counter_ns()}")

    copy = Copy(cluster, cls := office(refuse))
    with pytest.raises(LookupError, match="has none of"):
        copy.do(cls.run)
    assert copy.state().writes == 1


def test_an_excluded_attribute_may_hold_the_time(cluster):
    cls = office(lambda self: setattr(self, "last_used", time.perf_counter_ns()))
    cls.snapshot_excludes = ("last_used",)
    assert Copy(cluster, cls).do(cls.run) is None


def test_a_command_is_not_blamed_for_a_snapshot_that_lists_a_set(cluster):
    class Listing:
        def __init__(self):
            self.ids = {1, 2, 3}

        def snapshot(self):
            return list(self.ids)

        def restore(self, data):
            self.ids = set(data)

    copy = Copy(cluster, cls := office(lambda self: self.ids.add(4), Listing))
    copy.do(cls.run)
    assert copy.state().ids == {1, 2, 3, 4}


def test_a_command_may_change_dataclasses(cluster):
    copy = Copy(cluster, cls := office(lambda self, name: self.teams.append(Team({name, "ann"})), Teams))
    for name in NAMES:
        copy.do(cls.run, name)
    assert len(copy.state().teams) == 4


def test_a_state_that_cannot_be_saved_is_reported_by_the_snapshot_and_not_by_the_trial(cluster):
    copy = Copy(cluster, cls := office(lambda self: self.set(1, Team())))
    assert [copy.do(cls.run), copy.do(cls.run)] == [1, 2]
    with pytest.raises(InvalidArgument, match="cannot be encoded"):
        copy.write_until_snapshot()


def counted():
    runs = []
    return office(lambda self, *_: runs.append(1)), runs


def test_only_the_first_calls_run_three_times(cluster):
    cls, runs = counted()
    copy = Copy(cluster, cls)
    for _ in range(TRIALS_MAX + 2):
        copy.do(cls.run)
    assert len(runs) == 3 * TRIALS_MAX + 2


@pytest.mark.parametrize(("size", "expected"), [(TRIAL_BYTES_MAX - 1000, 3), (TRIAL_BYTES_MAX, 1)])
def test_calls_are_tried_only_on_a_small_state(cluster, size, expected):
    cls, runs = counted()
    copy = Copy(cluster, cls)
    copy.do(Table.set, 1, "x" * size)
    copy.do(cls.run)
    assert len(runs) == expected


def test_a_machine_of_an_earlier_version_is_never_tried_but_a_new_one_still_is_after_a_snapshot(cluster):
    cls = office(lambda self: next(IDS))
    earlier, new = Copy(create_as_an_earlier_version(Cluster(hosts=1)), cls), Copy(cluster, cls)
    for copy in earlier, new:
        copy.write_until_snapshot()
    assert earlier.do(cls.run) >= 0
    with pytest.raises(TypeError, match="not deterministic"):
        Copy(cluster, cls).do(cls.run)


def test_a_repeated_call_id_gets_the_first_result_without_a_trial(cluster):
    cls, runs = counted()
    copy = Copy(cluster, cls)
    for _ in range(2):
        copy.do(cls.run, call_id="once")
    assert len(runs) == 3


def test_calls_keep_their_order_around_a_refused_one(cluster):
    copy = Copy(cluster, cls := office(lambda self: next(IDS)))
    calls = [copy.submit(Table.set, 1, 1), copy.submit(cls.run), copy.submit(Table.pop, 1)]
    assert copy.do(Table.set, 2, 2) == 2
    assert [each.outcome for each in calls] == [[1], None, [1]]


def test_closing_during_a_trial_fails_the_call_as_not_applied(cluster):
    copy = Copy(cluster, cls := office(lambda self: copy.local.close()))
    with pytest.raises(Unavailable, match="closed") as raised:
        copy.do(cls.run)
    assert (raised.value.applied, stored_later(cluster, KEYS.log)) == ("no", [])
