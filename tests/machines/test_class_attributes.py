"""State in class attributes, on a simulated cluster. A newly created class stands for a new process."""

import dis
import json
import logging
import re
import weakref
from collections import defaultdict, deque
from functools import cached_property, lru_cache, partial, partialmethod, singledispatchmethod, wraps
from struct import Struct
from threading import Lock
from types import ModuleType, SimpleNamespace

import pytest

from shardraft_router import InvalidArgument, command
from shardraft_router.core.machines.class_attributes import COPIED_BYTES_MAX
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


def append_to(owner, name):
    owner.names.append(name)


def names_of(owner):
    return owner.names


class Clerk:
    def record(self, owner, name):
        append_to(owner, name)

    def read(self, owner):
        return owner.names


def bind_reader(self):
    self.read = partial(names_of, self)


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
        {"initial": int, "change": lambda self, name: self.count(name), "count": count_in_class},
        {"change": lambda self, name: append_to(self, name.strip())},
        {"change": lambda self, name: self.record(name), "record": classmethod(append_to)},
        {"change": lambda self, name: self.all.append(name), "all": property(lambda self: self.names)},
        {"change": lambda self, name: self.HANDLERS["add"](self, name), "HANDLERS": {"add": append_to}},
        {"change": lambda self, name: self.CLERKS[0][1].record(self, name), "CLERKS": [("add", Clerk())]},
        {"change": lambda self, name: getattr(self, "NAMES".lower()).append(name)},
        {
            "change": lambda self, name: self.clerk.record(self, name),
            "__init__": lambda self: setattr(self, "clerk", Clerk()),
            "snapshot_excludes": ("clerk",),
        },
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
        {
            "snapshot": lambda self: {name: list(getattr(self, name)) for name in ("names",)},
            "restore": lambda self, data: [setattr(self, name, value) for name, value in data.items()],
        },
        {
            "snapshot": lambda self: names_of(self).copy(),
            "restore": lambda self, data: names_of(self).extend(data),
        },
        {
            "snapshot": lambda self: Clerk().read(self).copy(),
            "restore": lambda self, data: Clerk().read(self).extend(data),
        },
        {
            "clerk": Clerk(),
            "snapshot": lambda self: self.clerk.read(self).copy(),
            "restore": lambda self, data: self.clerk.read(self).extend(data),
        },
        {
            "__init__": bind_reader,
            "snapshot_excludes": ("read",),
            "snapshot": lambda self: self.read().copy(),
            "restore": lambda self, data: self.read().extend(data),
        },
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
    change = lambda self, name: self.names.append([self.TABLE, self.MODULES, self.KEYS])  # noqa: E731
    cls = users(change=change, snapshot_excludes=("names",), TABLE=table, MODULES=(re,), KEYS={object(): {1}})
    assert add(Copy(cluster, cls)).warnings == add(Copy(cluster, cls)).warnings == []
    assert stored(cluster, KEYS.chunks)


def aliasing(**members):
    class Users:
        DEFAULTS = {"names": []}  # noqa: RUF012

        def __init__(self):
            self.names = self.DEFAULTS["names"]

        @command
        def add(self, name):
            self.names.append(name)

    return type("Users", (Users,), members)


@pytest.mark.parametrize("make", [aliasing, partial(users, __init__=lambda self: setattr(self, "names", self.names))])
class TestAContainerThatTheInstanceShares:
    def test_a_snapshot_that_omits_it_is_not_stored(self, cluster, make):
        copy = add(Copy(cluster, make(snapshot=lambda self: {}, restore=lambda self, data: None)))
        assert "do not reproduce Users.names" in copy.warnings[0]
        assert not stored(cluster, KEYS.chunks)

    @pytest.mark.parametrize("count", [1, 4])
    def test_a_replay_onto_it_is_reported(self, cluster, make, count):
        cls = make(**saving(lambda self, data: self.names.extend(data["names"])))
        first = add(Copy(cluster, cls), count)
        first.local.close()
        assert not first.warnings
        assert "the log is replayed onto the changed value" in Copy(cluster, cls).warnings[0]

    def test_a_snapshot_that_replaces_it_keeps_working(self, cluster, make):
        cls = make()
        first, second = add(Copy(cluster, cls)), Copy(cluster, cls)
        assert stored(cluster, KEYS.chunks)
        assert (len(second.state().names), first.warnings + second.warnings) == (4, [])


def test_cached_properties_and_excluded_caches_may_change(cluster):
    class Plan:
        @cached_property
        def price(self):
            return 5

    def charge(self, name):
        logging.getLogger(__name__).debug(json.dumps(name))
        return self.PLANS["pro"].price

    cls = users(change=charge, PLANS={"pro": Plan()}, remember=append_to, snapshot_excludes=("names",))
    copy = Copy(cluster, cls)
    copy.state().remember("a query's result")
    assert add(copy).warnings == Copy(cluster, cls).warnings == []
    assert stored(cluster, KEYS.chunks)


def users_with_named_tables():
    return users(
        change=lambda self, name, table="names": getattr(self, table).append(name),
        snapshot=lambda self: {table: list(getattr(self, table)) for table in ("names",)},
        restore=lambda self, data: vars(self).update(data),
    )


def users_with_a_list_of_tables():
    return users(
        TABLES=["names"],
        change=lambda self, name: getattr(self, self.TABLES[0]).append(name),
        snapshot=lambda self: {table: list(getattr(self, table)) for table in self.TABLES},
        restore=lambda self, data: vars(self).update(data),
    )


def users_with_a_nested_class():
    class Codec:
        @staticmethod
        def table():
            return cls.names

    cls = users(
        Codec=Codec,
        snapshot=lambda self: self.Codec.table().copy(),
        restore=lambda self, data: self.Codec.table().extend(data),
    )
    return cls


MODULE_TABLES = ("names",)


def users_with_tables_in_the_module():
    return users(
        change=lambda self, name: getattr(self, MODULE_TABLES[0]).append(name),
        snapshot=lambda self: {table: list(getattr(self, table)) for table in MODULE_TABLES},
        restore=lambda self, data: vars(self).update(data),
    )


def copy_of_names(owner):
    return list(names_of(owner))


def users_with_functions_in_the_module():
    return users(
        change=lambda self, name: append_to(self, name),
        snapshot=lambda self: copy_of_names(self),
        restore=lambda self, data: copy_of_names(self) or [append_to(self, name) for name in data],
    )


HELPERS = ModuleType("helpers")
HELPERS.dump = lambda owner: list(owner.names)
HELPERS.load = append_to
DEAD_PROXY = weakref.proxy(Clerk())


def users_with_functions_in_another_module():
    return users(
        change=lambda self, name: append_to(self, name),
        snapshot=lambda self: HELPERS.dump(self),
        restore=lambda self, data: [HELPERS.load(self, name) for name in data],
    )


def users_with_a_proxy_in_the_module():
    return users(
        snapshot=lambda self: list(self.names) if self else DEAD_PROXY.read(self),
        restore=lambda self, data: self.names.extend(data),
    )


def users_with_decorated_hooks():
    def logged(method):
        return lambda *arguments: method(*arguments)

    return users(
        snapshot=logged(lambda self: list(self.names)), restore=logged(lambda self, data: self.names.extend(data))
    )


@pytest.mark.parametrize(
    "make",
    [
        users_with_named_tables,
        users_with_a_list_of_tables,
        users_with_a_nested_class,
        users_with_tables_in_the_module,
        users_with_functions_in_the_module,
        users_with_functions_in_another_module,
        users_with_a_proxy_in_the_module,
        users_with_decorated_hooks,
    ],
)
def test_hooks_may_reach_a_container_without_naming_it(cluster, make):
    assert not add(Copy(cluster, make())).warnings
    assert stored(cluster, KEYS.chunks)
    assert len(Copy(cluster, make()).state().names) == 4


@pytest.mark.parametrize("wrap", [lru_cache(0), partialmethod, singledispatchmethod, partial, None])
def test_the_trial_restore_judges_hooks_that_call_a_member_with_unreadable_code(cluster, wrap):
    def make(restore=lambda self, data: self.table(0).extend(data)):
        def table(*_):
            return cls.names

        member = wrap(table) if wrap else staticmethod(partial(table))
        cls = users(table=member, snapshot=lambda self: list(self.table(0)), restore=restore)
        return cls

    assert not add(Copy(cluster, make())).warnings
    assert stored(cluster, KEYS.chunks)
    assert len(Copy(cluster, make()).state().names) == 4
    assert "Users.names has changed" in add(Copy(Cluster(hosts=1), make(lambda self, data: None))).warnings[0]


def test_a_logger_of_the_class_does_not_make_the_trial_restore_reset_a_container(cluster):
    def restore(self, data):
        self.log.debug("restored")
        observe()

    def observe():
        seen.append(len(cls.names))

    cls, seen = users(log=logging.getLogger(__name__), snapshot=lambda self: {}, restore=restore), []
    copy = Copy(cluster, cls)
    seen.clear()
    assert "Users.names has changed" in add(copy).warnings[0]
    assert 0 not in seen


def large_table():
    return [{"text": f"{number:01000}"} for number in range(COPIED_BYTES_MAX // 1000 + 1)]


def test_a_large_constant_table_is_not_copied_and_is_read_only_at_openings_and_snapshots(cluster):
    reads = []

    class Row:
        def __reduce__(self):
            reads.append(self)
            return list, ()

    copy = Copy(cluster, users(lambda: [*large_table(), Row()], lambda self, name: len(self.names)))
    copy.do(copy.definition.cls.add, "")
    assert len(reads) == 2
    assert not add(copy).warnings
    assert stored(cluster, KEYS.chunks)


@pytest.mark.parametrize("unpicklable", [[], [re]])
def test_a_change_of_a_large_table_is_noticed_even_if_its_size_stays_the_same(cluster, unpicklable):
    cls = users(lambda: large_table() + unpicklable, lambda self, name: self.names[9].update(text=name.zfill(1000)))
    assert "Users.names has changed" in add(Copy(cluster, cls)).warnings[0]
    assert not stored(cluster, KEYS.chunks)


@pytest.mark.parametrize(
    "options",
    [
        {"change": lambda self, name: self.names[0].update(text=self.names[1]["text"][:-1] + "0")},
        {
            "snapshot": lambda self: self.added,
            "added": property(lambda self: [each for each in self.names if isinstance(each, str)]),
            "restore": lambda self, data: self.extend(data),
            "extend": lambda self, data: self.names.extend(data),
        },
    ],
)
def test_a_large_table_that_stays_equal_or_is_restored_gets_its_snapshot(cluster, options):
    table = large_table()
    table.append(dict(table[0]))  # The pickle changes when these two rows no longer share their text.
    assert not add(Copy(cluster, users(lambda: table, **options))).warnings
    assert stored(cluster, KEYS.chunks)


@pytest.mark.parametrize("has_hooks", [False, True])
@pytest.mark.parametrize("members", [{}, {"subscribe": classmethod(append_to)}])
def test_other_threads_always_see_a_container_that_a_restore_does_not_use(cluster, has_hooks, members):
    seen = []

    def observe(self):
        seen.append(self.names)

    hooks = {"snapshot": lambda self: {}, "restore": lambda self, data: observe(self)} if has_hooks else {}
    cls = users(change=lambda self, name: None, __init__=lambda self: observe(self), **hooks, **members)
    copy = Copy(cluster, cls)
    cls.names.append("a listener")
    for each in add(copy), add(Copy(cluster, cls)):
        assert "Users.names has changed" in each.warnings[0]
    assert set(map(id, seen)) == {id(cls.names)}
    assert not stored(cluster, KEYS.chunks)


@pytest.mark.parametrize(
    "options",
    [
        {"snapshot": lambda self: json.dumps(0), "change": lambda self, name: 0, "subscribe": classmethod(append_to)},
        {"snapshot": lambda self: 0, "change": lambda self, name: len(self.names)},
        {"snapshot": wraps(lambda self: 0)(lambda *_: 0), "change": lambda self, name: len(self.names)},
    ],
)
def test_a_container_is_not_reset_if_only_a_class_method_names_it_or_the_hooks_cannot_reach_it(cluster, options):
    seen = []

    def observe():
        seen.append(cls.names)

    cls = users(restore=lambda self, data: observe(), **options)
    copy = Copy(cluster, cls)
    cls.names.append("a listener")
    assert "Users.names has changed" in add(copy).warnings[0]
    assert set(map(id, seen)) == {id(cls.names)}


def compile_once(self, name):
    if self.names is None:
        type(self).names = re.compile("[0-9]+")
    return bool(self.names.match(name))


def create_format_once(cls):
    if not cls.names:
        layout = "<" + 4 * "I"
        cls.names = Struct(layout)


def compile_first_argument(self, name):
    if self.names is None:
        type(self).names = re.compile(name)


def compile_instance(self, name):
    if self.names is None:
        type(self).names = re.compile(str(len(vars(self))))


def compile_later_field(self, name):
    self.last = name
    if self.names is None:
        type(self).names = re.compile(self.last)


def enable_filter(self, name):
    type(self).names = re.compile("[0-9]+")


def compile_optional_argument(self, name):
    type(self).names = re.compile(name) if name else self.names


def extend_pattern(self, name):
    type(self).names = re.compile(name + ("|" + self.names.pattern if self.names else ""))


def compile_once_with_or(self, name):
    type(self).names = self.names or re.compile("[0-9]+")
    return [each for each in name.split() if self.names.match(each)]


def create_memo(self, name):
    if self.names is None:
        type(self).names = {}


@pytest.mark.parametrize(
    "options",
    [
        {"change": compile_once},
        {"change": lambda self, name: self.load(), "load": classmethod(create_format_once)},
        {"change": lambda self, name: self.load() or self.names.size, "load": classmethod(create_format_once)},
        {"change": compile_once_with_or},
    ],
)
@pytest.mark.parametrize("hooks", [{}, {"snapshot": lambda self: {}, "restore": lambda self, data: None}])
def test_a_lazy_constant_is_reported_once_and_does_not_stop_snapshots(cluster, options, hooks):
    cls = users(**options, **hooks, names=None)
    (warning,) = add(Copy(cluster, cls), 8).warnings
    assert re.search(r"omit the class attribute Users\.names.*__init__.*snapshot_excludes", warning)
    assert not Copy(cluster, cls).warnings
    assert stored(cluster, KEYS.chunks)


def test_an_excluded_lazy_constant_is_not_reported(cluster):
    assert not add(Copy(cluster, users(change=compile_once, names=None, snapshot_excludes=("names",)))).warnings
    assert stored(cluster, KEYS.chunks)


@pytest.mark.parametrize("method", ["fixed", "from_argument", "through_a_variable"])
def test_a_pattern_from_a_static_method_is_state_if_it_depends_on_the_argument(cluster, method):
    def from_argument(word):
        if cls.names is None:
            cls.names = re.compile(word.strip())

    def through_a_variable(word):
        sources = ["[0-9]+"]
        sources.append(word)
        if cls.names is None:
            cls.names = re.compile("|".join(sources))

    def fixed(word):
        if cls.names is None:
            source = "[0-9]+"
            cls.names = re.compile(source)
        return bool(cls.names.match(word.strip()))

    method_named = {each.__name__: each for each in (fixed, from_argument, through_a_variable)}
    load, is_state = staticmethod(method_named[method]), method != "fixed"
    cls = users(change=lambda self, name: self.load(name), names=None, load=load)
    assert ("Users.names has changed" in add(Copy(cluster, cls)).warnings[0]) == is_state
    assert bool(stored(cluster, KEYS.chunks)) != is_state


@pytest.mark.parametrize(
    "change",
    [
        compile_first_argument,
        compile_instance,
        compile_later_field,
        compile_optional_argument,
        extend_pattern,
        enable_filter,
        create_memo,
    ],
)
def test_an_attribute_that_begins_as_none_and_may_be_state_stops_snapshots(cluster, change):
    assert "Users.names has changed" in add(Copy(cluster, users(change=change, names=None))).warnings[0]
    assert not stored(cluster, KEYS.chunks)


@pytest.mark.parametrize("decorate", [command, property, classmethod])
def test_a_fixed_pattern_is_state_if_a_method_can_see_that_it_is_not_set_yet(cluster, decorate):
    cls = users(change=compile_once, names=None, is_filtering=decorate(lambda self: self.names is not None))
    (warning,) = add(Copy(cluster, cls)).warnings
    assert "Users.names has changed" in warning
    assert not stored(cluster, KEYS.chunks)


def test_a_pattern_that_is_compiled_from_the_state_stops_snapshots(cluster):
    class Filter:
        def __init__(self):
            self.words = []

    def compile_words(self, name):
        self.words.append(name)
        if self.names is None:
            type(self).names = re.compile("|".join(self.words))

    cls = users(change=compile_words, names=None, __init__=Filter.__init__)
    assert "Users.names has changed" in add(Copy(cluster, cls)).warnings[0]
    assert not stored(cluster, KEYS.chunks)


def test_a_pattern_from_a_field_with_a_default_in_the_class_stops_snapshots(cluster):
    def remember(self, name):
        self.word = name
        self.compile_word()

    def compile_word(self):
        if self.names is None:
            type(self).names = re.compile(self.word)

    cls = users(change=remember, names=None, word="", compile_word=compile_word)
    assert "Users.names has changed" in add(Copy(cluster, cls)).warnings[0]
    assert not stored(cluster, KEYS.chunks)


def test_a_pattern_from_a_method_that_reads_state_stops_snapshots(cluster):
    class Filter:
        def __init__(self):
            self.words = []

    def compile_source(self, name):
        self.words.append(name)
        if self.names is None:
            type(self).names = re.compile(self.source())

    cls = users(change=compile_source, names=None, __init__=Filter.__init__, source=lambda self: "|".join(self.words))
    assert "Users.names has changed" in add(Copy(cluster, cls)).warnings[0]
    assert not stored(cluster, KEYS.chunks)


def test_opening_a_machine_without_changed_class_attributes_disassembles_each_method_once(cluster, monkeypatch):
    codes, get_instructions = [], dis.get_instructions
    monkeypatch.setattr(dis, "get_instructions", lambda code: codes.append(code) or get_instructions(code))
    Copy(cluster, users(**saving(lambda self, data: None)))
    assert len(codes) == len(set(codes)) == 3
