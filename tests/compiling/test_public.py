"""``compiling.public`` lists every compiled class that programs receive. The stage ``builds`` checks them."""

from __future__ import annotations

import inspect
import re
import sys

import attrs

from compiling import weak_references
from compiling.modules import COMPILED_PATHS, NOT_COMPILED, PACKAGES
from compiling.public import EXPORTED_CLASSES, PICKLED_CLASSES
from tests.compiling.public_classes import CLASSES, results
from tests.rules import ROOT


def compiled_names(classes) -> set[str]:
    names = {f"{cls.__module__.replace('.', '/')}.py:{cls.__name__}" for cls in classes}
    return {name for name in names if name.startswith(COMPILED_PATHS) and not name.startswith(tuple(NOT_COMPILED))}


def classes_in_results() -> set[type]:
    """Return the exported classes, and those that the annotations of their results and fields name, transitively."""
    found, waiting = set(), list(CLASSES.values())
    while waiting:
        cls = waiting.pop()
        if inspect.isclass(cls) and cls.__module__.startswith("shardraft") and cls not in found:
            found.add(cls)
            methods = [each for name, each in vars(cls).items() if inspect.isfunction(each) and name[0] != "_"]
            annotations = [method.__annotations__.get("return") for method in methods]
            annotations += [field.type for field in attrs.fields(cls)] if attrs.has(cls) else []
            waiting += map(vars(sys.modules[cls.__module__]).get, re.findall(r"\w+", str(annotations)))
    return found


def test_every_exported_compiled_class_is_listed_and_has_a_sample() -> None:
    assert compiled_names(base for cls in CLASSES.values() for base in cls.__mro__) == set(EXPORTED_CLASSES)
    assert compiled_names(CLASSES.values()) <= compiled_names(map(type, results()))


def test_every_compiled_class_in_a_result_is_listed() -> None:
    names = compiled_names(filter(attrs.has, classes_in_results()))
    assert "shardraft/types.py:Membership" in names
    assert {name for name in names if not name.startswith(PICKLED_CLASSES)} <= set(EXPORTED_CLASSES)


def test_no_class_with_added_weak_references_has_a_subclass() -> None:
    """The fields of a compiled subclass would overlap the list of weak references."""
    names = "|".join(name.partition(":")[2] for name in weak_references.CLASSES)
    subclass = re.compile(rf"^\s*class \w+\(.*\b({names})\b(?!\])", re.MULTILINE)
    paths = [path for package in PACKAGES.values() for path in (ROOT / package).rglob("*.py")]
    assert paths
    assert [path for path in paths if subclass.search(path.read_text())] == []
