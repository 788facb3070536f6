"""State in class attributes, on a simulated cluster. A newly created class stands for a new process."""

import re
from collections import defaultdict, deque
from threading import Lock
from types import SimpleNamespace

import pytest

from shardraft_router import InvalidArgument, command
from tests.machines.simulated import KEYS, Copy, stored
from tests.sim.cluster import Cluster


@pytest.fixture
def cluster():
    return Cluster(hosts=1)


def users(initial=list, change=lambda self, name: self.names.append(name), **members):
    base = type("Base", (), {"names": initial()})
    return type("Users", (base,), {"add": command(change), **members})


def add(copy, count=4):
    for number in range(count):
        copy.do(copy.definition.cls.add, str(number) * 700)
    return copy


def count_in_class(self, name):
    type(self).names += 1


def saving(restore):
    return {"snapshot": lambda self: {"names": list(self.names)}, "restore": restore}


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"initial": deque},
        {"initial": set, "change": lambda self, name: self.names.add(name)},
        {"initial": lambda: defaultdict(list), "change": lambda self, name: self.names[0].append(name)},
        {"initial": lambda: ([],), "change": lambda self, name: self.names[0].append(name)},
        {"initial": lambda: {0: [], 1: re}, "change": lambda self, name: self.names[0].append(name)},
        {"initial": lambda: SimpleNamespace(all=[]), "change": lambda self, name: self.names.all.append(name)},
        {"initial": int, "change": count_in_class},
        {"snapshot": lambda self: {}, "restore": lambda self, data: None},
        saving(lambda self, data: None),
    ],
)
def test_a_changed_class_attribute_is_reported_and_the_log_is_kept(cluster, options):
    copy = add(Copy(cluster, users(**options)))
    (warning,) = copy.warnings
    assert "Users.names has changed, and a snapshot would lose it" in warning
    assert not stored(cluster, KEYS.chunks)
    assert Copy(cluster, users(**options)).state().names == copy.state().names


def test_the_recommended_correction_keeps_every_command_and_gets_its_snapshot(cluster):
    add(Copy(cluster, users()))
    with pytest.raises(InvalidArgument, match="a repair would lose state"):
        Copy(cluster, users(), repair=True)
    corrected = users(__init__=lambda self: setattr(self, "names", []))
    assert not add(Copy(cluster, corrected), 1).warnings
    assert stored(cluster, KEYS.chunks)
    assert len(Copy(cluster, corrected).state().names) == 5


@pytest.mark.parametrize("options", [{}, saving(lambda self, data: self.names.extend(data["names"]))])
@pytest.mark.parametrize("count", [1, 4])
def test_a_replay_onto_a_changed_container_is_reported_and_never_saved(cluster, options, count):
    cls = users(**options)
    add(Copy(cluster, cls), count).local.close()
    again = Copy(cluster, cls)
    assert "the log is replayed onto the changed value" in again.warnings[0]
    add(again).local.close()
    assert len(Copy(cluster, users(**options)).state().names) == count + 4


@pytest.mark.parametrize(
    "options",
    [
        saving(lambda self, data: setattr(self, "names", data["names"])),
        saving(lambda self, data: setattr(type(self), "names", data["names"])),
        saving(lambda self, data: self.names.extend(data["names"])),
        {"change": lambda self, name: setattr(self, "names", [*self.names, name])},
        {"__init__": lambda self: setattr(self, "names", self.names)},
    ],
)
def test_a_container_that_the_snapshot_covers_keeps_working(cluster, options):
    first = add(Copy(cluster, users(**options)))
    assert stored(cluster, KEYS.chunks)
    second = add(Copy(cluster, users(**options)))
    assert (len(first.state().names), len(second.state().names), first.warnings + second.warnings) == (8, 8, [])


def test_constant_tables_and_excluded_containers_keep_working(cluster):
    table = {"prices": [1, float("nan")], "others": [re, re.compile("a"), Lock(), len, object(), lambda: 0]}
    cls = users(snapshot_excludes=("names",), TABLE=table, MODULES=(re,), KEYS={object(): {1}})
    assert add(Copy(cluster, cls)).warnings == add(Copy(cluster, cls)).warnings == []
    assert stored(cluster, KEYS.chunks)
