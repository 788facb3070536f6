"""attrs classes that are rewritten as plain classes behave like the originals."""

from __future__ import annotations

import copy
import inspect
import sys
import types
from typing import Any

import attrs
import pytest

from compiling import described
from compiling.values import Plain, UnknownForm

SAMPLE = '''
from __future__ import annotations
import attrs
from typing import ClassVar

@attrs.frozen(slots=True)
class Message:
    """A message."""

    term: int
    entries: tuple[int, ...] = ()
    _secret: int = attrs.field(default=7, repr=False, eq=False)

@attrs.frozen(slots=True)
class Longer(Message):
    by_name: int = attrs.field(default=1, kw_only=True)

    @property
    def doubled(self) -> int:
        return 2 * self.term

@attrs.frozen(slots=True, kw_only=True)
class ByName:
    first: int
    second: int = 2

@attrs.define(slots=True)
class Open:
    LIMIT: ClassVar[int] = 3
    items: list[int] = attrs.field(factory=list)

@attrs.define(slots=True, eq=False)
class Same:
    number: int

@attrs.frozen(slots=True)
class Derived:
    number: int
    twice: int = attrs.field(init=False, eq=False)

    def __attrs_post_init__(self) -> None:
        object.__setattr__(self, "twice", self.number * 2)

@attrs.frozen(slots=True, kw_only=True, init=False)
class OwnInit:
    number: int = 1

    def __init__(self, half: int) -> None:
        self.__attrs_init__(number=2 * half)
'''


@pytest.fixture(params=["attrs", "plain"])
def made(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> types.ModuleType:
    """The sample as a module, either original or rewritten. Both must pass the same tests."""
    monkeypatch.setitem(sys.modules, "shardraft._described", described)
    module = types.ModuleType("sample")
    monkeypatch.setitem(sys.modules, "sample", module)
    text = SAMPLE if request.param == "attrs" else Plain().plain(SAMPLE)
    assert ("@attrs" in text) == (request.param == "attrs")
    exec(compile(text, "sample", "exec"), module.__dict__)
    return module


def test_constructors_take_positional_and_keyword_arguments(made: Any) -> None:
    message = made.Message(1, (2,), secret=3)
    assert (message.term, message.entries, message._secret) == (1, (2,), 3)
    assert made.Message(term=1).entries == ()
    assert made.Longer(1, by_name=5).by_name == 5
    assert made.ByName(first=1).second == 2
    for wrong in (lambda: made.ByName(1), lambda: made.Message(), lambda: made.Longer(1, (), 2, 3)):
        with pytest.raises(TypeError):
            wrong()


def test_values_are_equal_when_their_fields_are(made: Any) -> None:
    assert made.Message(1, (2,), secret=3) == made.Message(1, (2,), secret=4)
    assert made.Message(1) != made.Message(2)
    assert made.Message(1) != made.Longer(1)
    assert len({made.Message(1), made.Message(1), made.Message(2)}) == 2
    assert made.Same(1) != made.Same(1)
    assert len({made.Same(1), made.Same(1)}) == 2
    with pytest.raises(TypeError, match="unhashable"):
        hash(made.Open())


def test_only_frozen_values_refuse_changes(made: Any) -> None:
    with pytest.raises(attrs.exceptions.FrozenInstanceError):
        made.Longer(1).term = 2
    mutable = made.Same(1)
    mutable.number = 2
    assert mutable.number == 2


def test_repr_and_properties_work(made: Any) -> None:
    assert repr(made.Message(1, (2,))) == "Message(term=1, entries=(2,))"
    assert repr(made.Longer(1)) == "Longer(term=1, entries=(), by_name=1)"
    assert made.Longer(4).doubled == 8


def test_factories_make_a_new_object_each_time(made: Any) -> None:
    first, second = made.Open(), made.Open()
    first.items.append(1)
    assert (first.items, second.items, made.Open.LIMIT) == ([1], [], 3)
    first.items = []
    assert first == second


def test_post_init_sets_a_derived_field(made: Any) -> None:
    assert made.Derived(4).twice == 8
    assert made.Derived(4) == made.Derived(4)


def test_a_class_with_its_own_constructor_calls_the_generated_one(made: Any) -> None:
    assert made.OwnInit(4).number == 8


def test_values_can_be_copied(made: Any) -> None:
    for value in (made.Message(1, (2, 3), secret=4), made.ByName(first=1), made.Open([1]), made.Derived(5)):
        copied = copy.copy(value)
        assert copied is not value
        assert copied == value
        assert [getattr(copied, field.name) for field in attrs.fields(type(value))] == [
            getattr(value, field.name) for field in attrs.fields(type(value))
        ]


def test_attrs_knows_the_fields(made: Any) -> None:
    assert [field.name for field in attrs.fields(made.Longer)] == ["term", "entries", "_secret", "by_name"]
    assert [field.type for field in attrs.fields(made.ByName)] == ["int", "int"]
    assert attrs.has(made.Open)
    assert attrs.evolve(made.Longer(1, (2,)), term=5) == made.Longer(5, (2,))
    assert attrs.asdict(made.ByName(first=1)) == {"first": 1, "second": 2}


def test_classes_have_their_docstrings_and_signatures(made: Any) -> None:
    assert (made.Message.__doc__, made.Same.__doc__) == ("A message.", None)
    assert str(inspect.signature(made.Longer)) == (
        "(term: 'int', entries: 'tuple[int, ...]' = (), secret: 'int' = 7, *, by_name: 'int' = 1) -> None"
    )
    assert str(inspect.signature(made.Open)) == "(items: 'list[int]' = NOTHING) -> None"
    assert list(inspect.signature(made.Derived).parameters) == ["number"]
    assert list(inspect.signature(made.OwnInit).parameters) == ["half"]


def test_importing_a_rewritten_module_creates_no_attrs_class(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "shardraft._described", described)
    monkeypatch.delattr(attrs, "make_class")
    namespace: dict[str, Any] = {}
    exec(Plain().plain(SAMPLE), namespace)
    assert namespace["Message"](1).term == 1


def test_values_match_positional_patterns(made: Any) -> None:
    match made.Longer(1, (2,), by_name=3):
        case made.Longer(term, entries):
            assert (term, entries) == (1, (2,))
        case _:
            pytest.fail("it does not match")
    assert made.ByName.__match_args__ == ()


@pytest.mark.parametrize(
    "text",
    [
        "@attrs.frozen(order=True)\nclass A:\n    x: int",
        "@attrs.frozen\n@other\nclass A:\n    x: int",
        "@attrs.frozen\nclass A:\n    x: int = attrs.field(validator=check)",
    ],
)
def test_an_unsupported_attrs_feature_is_rejected(text: str) -> None:
    with pytest.raises(UnknownForm):
        Plain().plain(f"from __future__ import annotations\n{text}")
