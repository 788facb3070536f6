"""Binding frequent calls to ``Final`` aliases, and replacing enum members with integers, preserve behaviour."""

from __future__ import annotations

import types
from typing import Any

from compiling.names import bind, bind_members, members_of

SAMPLE = '''
"""Words about a module."""

from __future__ import annotations

import struct
from typing import Final

from shardraft.octets.functions import (
    crc32,
    pack_items as pack,
)

_PAIR: Final = struct.Struct("<QQ")
_SIZE: Final = _PAIR.size

def one(data: bytes) -> tuple[int, tuple[int, int]]:
    return crc32(data, 0), _PAIR.unpack_from(data)

def shadowed(crc32: int) -> int:
    return crc32

def local() -> int:
    _PAIR = struct.Struct("<I")
    return _PAIR.size

class Reader:
    size = _PAIR.size

    def read(self, é: bytes) -> tuple[bytes, list[int]]:
        return é, [crc32(é, 0) for _ in range(2)]
'''


def module_of(text: str) -> Any:
    module = types.ModuleType("sample")
    exec(compile(text, "sample", "exec"), module.__dict__)
    return module


def test_functions_use_bound_names_and_behave_the_same() -> None:
    bound = bind(SAMPLE)
    written, rewritten = module_of(SAMPLE), module_of(bound)
    data = bytes(range(16))
    assert rewritten.one(data) == written.one(data)
    assert rewritten.Reader().read(data) == written.Reader().read(data)
    assert "return _bound_crc32(data, 0), _bound__PAIR_unpack_from(data)" in bound
    assert "return é, [_bound_crc32(é, 0) for _ in range(2)]" in bound


def test_names_are_bound_once_and_only_those_that_functions_use() -> None:
    bound = bind(SAMPLE)
    assert bound.count("_bound_crc32: Final = crc32") == 1
    assert bound.count("_bound__PAIR_unpack_from: Final = _PAIR.unpack_from") == 1
    assert "_bound_pack" not in bound, "nothing calls it"
    assert "size = _PAIR.size" in bound, "a class body is run once"


def test_a_shadowed_name_is_not_bound() -> None:
    rewritten = module_of(bind(SAMPLE))
    assert rewritten.shadowed(7) == 7
    assert rewritten.local() == 4


def test_a_module_without_bindable_names_is_unchanged() -> None:
    text = '"""Words."""\n\nfrom __future__ import annotations\n\ndef one() -> int:\n    return 1\n'
    assert bind(text) is text


KINDS = "class Kind(IntEnum):\n    PUT = 1\n    DELETE = 2\nclass Role(Enum):\n    LEADER = 1\n"


def test_a_member_becomes_its_number_only_where_it_is_compared_by_value() -> None:
    kept = "kind is Kind.PUT, role == Role.LEADER, tell(Kind.PUT), name == Kind.PUT.name\n"
    bound = bind_members(kept + "é == Kind.PUT or Kind.DELETE in kinds", members_of([KINDS]))
    assert bound == kept + "é == 1 or 2 in kinds"


def test_an_ambiguous_member_name_is_not_replaced() -> None:
    assert members_of([KINDS, "class Kind(Enum):\n    PUT = 1\n"]) == {"Kind.DELETE": 2}
