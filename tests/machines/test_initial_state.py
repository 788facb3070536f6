"""A machine keeps the state with which it was created, on a simulated cluster."""

import secrets
from collections import deque
from dataclasses import dataclass, field
from uuid import UUID, uuid4

import pytest

from shardraft_router import InvalidArgument, command
from shardraft_router.core.machines.format import INITIAL_POSITION
from shardraft_router.core.machines.storage import CHUNK_BYTES
from tests.machines.simulated import KEYS, Copy, Table, create_as_an_earlier_version, stored
from tests.machines.test_releases import Declared, Forgetful, Hooked, Pausing, Renamed, RenamedKey
from tests.sim.cluster import Cluster


@pytest.fixture
def cluster():
    return Cluster(hosts=1)


class Signing(Table):
    def __init__(self):
        super().__init__()
        self.key = secrets.token_hex()


class Identified(Table):
    def __init__(self):
        super().__init__()
        self.key = uuid4()

    def snapshot(self):
        return [self.key.hex, self.rows, self.writes]

    def restore(self, data):
        self.key, self.rows, self.writes = UUID(data[0]), data[1], data[2]


@dataclass
class Declarative(Table):
    rows: dict = field(default_factory=dict)
    writes: int = 0
    key: str = field(default_factory=secrets.token_hex)


def stock(left, base=Table):
    class Stock(base):
        def __init__(self):
            super().__init__()
            self.rows = dict(left)

    return Stock


@pytest.mark.parametrize("cls", [Signing, Identified, Declarative])
def test_all_copies_have_the_value_that_the_creator_drew(cluster, cls):
    first, second = Copy(cluster, cls), Copy(cluster, cls)
    key = first.state().key
    assert second.state().key == key
    second.write_until_snapshot()
    assert first.state().key == Copy(cluster, cls).state().key == key
    assert first.warnings == second.warnings == []


def test_a_drawn_value_survives_the_addition_of_snapshot_methods(cluster):
    class Saving(Signing):
        def snapshot(self):
            return [self.key, self.rows, self.writes]

        def restore(self, data):
            vars(self).update(data if isinstance(data, dict) else zip(("key", "rows", "writes"), data, strict=True))

    assert Copy(cluster, Signing).state().key == Copy(cluster, Saving).state().key


@pytest.mark.parametrize("base", [Table, Hooked])
def test_an_edited_initial_value_applies_only_to_new_machines(cluster, base):
    assert Copy(cluster, stock({"tea": 3}, base)).do(Table.pop, "tea") == 3
    edited = stock({"tea": 10, "milk": 1}, base)
    assert Copy(cluster, edited).state().rows == {}
    assert Copy(Cluster(hosts=1), edited).state().rows == {"tea": 10, "milk": 1}


def shelf(left):
    class Shelf:
        def __init__(self):
            self.rows = dict(left)

        @command
        def take(self, name):
            return self.rows.pop(name)

        def snapshot(self):
            return self.rows

        def restore(self, data):
            self.rows = data

    return Shelf


@pytest.mark.parametrize("first", [{}, {"tea": 3}, {"tea": 3, "milk": 1, "rice": 2}])
def test_edited_entries_of_a_saved_dictionary_apply_only_to_new_machines(cluster, first):
    Copy(cluster, shelf(first))
    assert Copy(cluster, shelf({"tea": 3, "milk": 1})).state().rows == first


@pytest.mark.parametrize("size", [CHUNK_BYTES - 100, CHUNK_BYTES])
def test_a_larger_initial_state_than_a_chunk_is_stored_before_the_first_command(cluster, size):
    copy = Copy(cluster, stock({"tea": 3, "text": "x" * size}))
    assert copy.local.state.manifest.position == (INITIAL_POSITION if size < CHUNK_BYTES else 0)
    copy.do(Table.pop, "tea")
    assert list(Copy(cluster, stock({"tea": 10, "milk": 1})).state().rows) == ["text"]


def test_a_large_initial_state_does_not_postpone_the_first_test_of_a_snapshot(cluster):
    copy = Copy(cluster, stock({"text": "x" * 100_000}))
    for _ in range(2):
        copy.do(Table.set, 1, "x" * 1100)
    assert copy.local.state.manifest.position > INITIAL_POSITION


def test_a_default_that_init_takes_from_a_global_is_not_shared(cluster):
    defaults = {"tea": 3}

    class Sharing(Table):
        def __init__(self):
            self.rows, self.writes = defaults, 0

    Copy(cluster, Sharing).do(Table.pop, "tea")
    assert Copy(Cluster(hosts=1), Sharing).state().rows == defaults == {"tea": 3}


@pytest.mark.parametrize(
    ("former", "later"),
    [
        (Table, Renamed),
        (Table, Declared),
        (Hooked, RenamedKey),
        (Hooked, Pausing),
        (Forgetful, Hooked),
        (Table, Hooked),
    ],
)
def test_a_class_may_change_its_fields_while_the_log_is_complete(cluster, former, later):
    Copy(cluster, former).do(Table.set, 1, "kept")
    copy = Copy(cluster, later)
    assert ({1: "kept"} in vars(copy.state()).values(), copy.warnings) == (True, [])


@pytest.mark.parametrize("base", [Table, Signing])
def test_a_later_release_adds_an_attribute_and_is_rolled_back(cluster, base):
    class Later(base):
        def __init__(self):
            super().__init__()
            self.limit = 5

    former = Copy(cluster, base)
    former.do(Table.set, 1, 1)
    later = Copy(cluster, Later)
    assert vars(later.state()) == vars(former.state()) | {"limit": 5}
    later.write_until_snapshot()
    assert Copy(cluster, base).state().rows == former.state().rows == later.state().rows


def test_the_advice_to_add_snapshot_methods_works_for_any_form_of_snapshot(cluster):
    class Jobs:
        def __init__(self):
            self.waiting = []

        @command
        def push(self, job):
            self.waiting = deque([*self.waiting, job])

    class Saving(Jobs):
        def snapshot(self):
            return list(self.waiting)

        def restore(self, data):
            self.waiting = deque(data)

    copy = Copy(cluster, Jobs)
    copy.do(Jobs.push, "x" * 1100)
    with pytest.raises(InvalidArgument, match=r"define snapshot\(\) and restore\(\)"):
        copy.do(Jobs.push, "refused")
    Copy(cluster, Saving).do(Jobs.push, "resize")
    assert Copy(cluster, Saving).state().waiting == deque(["x" * 1100, "resize"])


def test_an_initial_state_that_a_snapshot_would_change_is_not_stored(cluster):
    class Lossy(Hooked):
        def restore(self, data):
            self.rows, self.writes = data["rows"], data["writes"]
            self.order = list(self.order)

        def __init__(self):
            super().__init__()
            self.order = (1, 2)

    copy = Copy(cluster, Lossy)
    assert copy.do(Table.set, 1, 1) == 1
    assert "do not reproduce Lossy.order" in copy.warnings[0]
    assert (stored(cluster, KEYS.chunks), Copy(cluster, Lossy).state().order) == ([], (1, 2))


def test_opening_a_machine_of_an_earlier_version_writes_nothing(cluster):
    keys = stored(create_as_an_earlier_version(cluster))
    assert Copy(cluster, Signing).state().key
    assert stored(cluster) == keys
