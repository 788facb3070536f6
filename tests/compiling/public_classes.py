"""Observes the public classes of the running build. As a program, it prints the observations as JSON."""

from __future__ import annotations

import copy
import inspect
import json
import pickle
import typing
from unittest import mock

import attrs

import shardraft_router
from shardraft.shards.keyspace import KeyRange
from shardraft_router import Change, Contender, Item, LearnerAddress, Reading, ScanItem, ScanPage
from shardraft_router.core.watches.cohorts import ChangeOrigin
from shardraft_router.core.watches.positions import WatchPosition
from tests.wire.samples import REPLIES

CLASSES = {
    name: value for name in shardraft_router.__all__ if inspect.isclass(value := getattr(shardraft_router, name))
}


def results() -> list[object]:
    """Return an instance of each compiled class that is exported, and of those that such results contain."""
    origin = ChangeOrigin(b"cluster", KeyRange(b"a", b"b"), [WatchPosition((b"",), (7,))], None)
    item = ScanItem(b"key", b"value", 7, 1.5)
    return [
        *(Reading(b"value", 7, 8, 0.5, "host:7400", 0, 1500, b"key"), Item(b"key", b"value", 7, None)),
        *(item, ScanPage((item,), "cursor", None), Change(b"key", None, 7, origin)),
        *(Contender(b"worker", 7, b"claim"), LearnerAddress(101, "learner:7400", 1, 1)),
        *(REPLIES[name] for name in ("status", "transfer", "snapshot", "change_members", "map", "survey")),
    ]


def observations() -> dict[str, object]:
    found: dict[str, object] = {name: _help_of(cls) for name, cls in CLASSES.items()}
    return found | {
        f"a {type(each).__name__}": _behavior_of(each) for each in results() if type(each) in CLASSES.values()
    }


def _help_of(cls: type) -> list[object]:
    members = {name: getattr(cls, name) for name in dir(cls) if not name.startswith("_")}
    fields = [field.name for field in attrs.fields(cls)] if attrs.has(cls) else getattr(cls, "__slots__", ())
    docs = {name: inspect.getdoc(member) for name, member in members.items() if name not in fields}
    signature = str(inspect.signature(cls)) if attrs.has(cls) else None
    hints = sorted(typing.get_type_hints(cls)) if attrs.has(cls) and cls is not shardraft_router.Codec else None
    return [inspect.getdoc(cls), signature, hints, {name: doc for name, doc in docs.items() if doc}]


def _behavior_of(value: typing.Any) -> list[object]:
    copies = [copy.copy(value), copy.deepcopy(value), *(pickle.loads(pickle.dumps(value, each)) for each in (0, 5))]
    seen: list[object] = [value == mock.ANY, value != mock.ANY, list(inspect.signature(type(value)).parameters)]
    seen += [[repr(each), each == value, hash(each) == hash(value)] for each in copies]
    subclass = type("Subclass", (type(value),), {})
    if attrs.has(type(value)):
        first, second = (subclass(**attrs.asdict(value, recurse=False)) for _ in range(2))
        seen += [repr(first), first == second, first == value]
    else:
        seen += [repr(subclass(*value.__reduce__()[1]))]
    return seen


if __name__ == "__main__":
    print(json.dumps(observations()))
