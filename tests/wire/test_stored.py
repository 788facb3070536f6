"""Stored records that are damaged or have a newer format raise a ``StorageError`` with advice for the operator."""

from __future__ import annotations

import struct
import zlib

import pytest

from shardraft.errors import StorageError
from shardraft.raft.ready import HardState
from shardraft.wire.stored import decode_hard_state, decode_identity
from tests.wire.hard_state import encode_hard_state
from tests.wire.samples import FORMATS

STORED = ("hard_state", "identity", "machine_state", "shard_map")


def encoded(name: str) -> bytearray:
    form = FORMATS[name]
    return bytearray(form.encode(form.sample))


@pytest.mark.parametrize("name", STORED)
def test_any_single_flipped_bit_is_detected(name: str) -> None:
    original = encoded(name)
    for bit in range(8 * len(original)):
        damaged = original.copy()
        damaged[bit // 8] ^= 1 << bit % 8
        with pytest.raises(StorageError):
            FORMATS[name].decode(bytes(damaged))


@pytest.mark.parametrize("name", STORED)
def test_the_error_for_a_damaged_record_advises_the_operator(name: str) -> None:
    with pytest.raises(StorageError, match=r"is damaged .*: do not start this host from this directory"):
        FORMATS[name].decode(b"")


@pytest.mark.parametrize("name", STORED)
def test_the_error_for_a_newer_format_names_both_formats(name: str) -> None:
    newer = encoded(name)
    known = 2 if name == "identity" else 1
    newer[4] = known + 1
    newer[:4] = struct.pack("<I", zlib.crc32(newer[4:]))
    with pytest.raises(
        StorageError, match=f"has format {known + 1}, this program understands {known}: start the newer"
    ):
        FORMATS[name].decode(bytes(newer))


def test_a_record_of_another_kind_is_refused() -> None:
    with pytest.raises(StorageError, match="the stored identity is damaged"):
        decode_identity(encode_hard_state(HardState(1, 1, 1)))


def test_a_hard_state_of_the_wrong_length_is_refused() -> None:
    longer = encode_hard_state(HardState(1, 1, 1)) + bytes(8)
    longer = struct.pack("<I", zlib.crc32(longer[4:])) + longer[4:]
    with pytest.raises(StorageError, match="the stored hard state is damaged"):
        decode_hard_state(longer)


def test_a_hard_state_takes_32_bytes() -> None:
    assert len(encode_hard_state(HardState(2**62, 2**32 - 1, 2**62))) == 32
