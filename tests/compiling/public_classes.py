"""Observes the public classes of the running build. As a program, it prints the observations as JSON."""

from __future__ import annotations

import copy
import inspect
import json
import pickle
import typing
import weakref
from collections.abc import Callable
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
    return [*seen, {name: _outcome(use, copy.copy(value)) for name, use in USES.items()}]


def _outcome(use: Callable[[typing.Any], object], value: object) -> str:
    try:
        return repr(use(value))
    except Exception as error:
        return type(error).__name__


def _arguments(value: typing.Any) -> list[object]:
    return list(attrs.astuple(value, recurse=False) if attrs.has(type(value)) else value.__reduce__()[1])


def _fields(value: object) -> list[str]:
    return [name for name in inspect.signature(type(value)).parameters if hasattr(value, name)]


def _with_other_types(value: object) -> list[object]:
    """Construct the class as a program's tests do, with stand-ins for the declared types."""
    count = len(_arguments(value))
    made = [type(value)(*[stand_in] * count) for stand_in in (None, True, 1, [], bytearray(b"x"), "text")]
    return [[getattr(each, name) for name in _fields(value)] for each in made]


def _weakly_referenced(value: typing.Any) -> list[bool]:
    seen = []
    for kind in (type(value), type("Subclass", (type(value),), {})):
        made, collected = kind(*_arguments(value)), []
        reference = weakref.ref(made, collected.append)
        seen.append(reference() is made)
        del made
        seen += [reference() is None, collected == [reference]]
    return seen


def _extended(value: typing.Any, decorator: Callable[[type], type]) -> list[object]:
    namespace = {"__annotations__": {"extra": int}, "extra": attrs.field(default=1, kw_only=True)}
    made = decorator(type("Extended", (type(value),), namespace))(*_arguments(value), extra=2)
    return [made, made == copy.copy(made), attrs.evolve(made, extra=3), _outcome(USES["assign"], made)]


def _copied_subclass(value: typing.Any) -> list[object]:
    copied = copy.copy(type("Subclass", (type(value),), {})(*_arguments(value)))
    return [copied, type(copied).__name__]


USES: dict[str, Callable[[typing.Any], object]] = {
    "other types": _with_other_types,
    "weak reference": _weakly_referenced,
    "frozen subclass": lambda value: _extended(value, attrs.frozen),
    "defined subclass": lambda value: _extended(value, attrs.define),
    "copied subclass": _copied_subclass,
    "assign": lambda value: setattr(value, _fields(value)[0], None),
    "assign unknown": lambda value: setattr(value, "unknown", None),
    "delete": lambda value: delattr(value, attrs.fields(type(value))[0].name),
    "evolve": lambda value: attrs.evolve(value, **{_fields(value)[-1]: None}),
    "asdict": attrs.asdict,
    "fields": lambda value: [
        (each.name, each.type, each.default, each.inherited) for each in attrs.fields(type(value))
    ],
    "match": lambda value: value.__match_args__,
    "order": lambda value: value < value,
    "vars": vars,
    "no arguments": lambda value: type(value)(),
}
"""What programs do with a result. Each use must give the same value, or the same kind of error, in both builds."""


if __name__ == "__main__":
    print(json.dumps(observations()))
