"""Digests of rows and of LMDB's pages, in Python and, where compiled, in C."""

import struct

import pytest

from shardraft.octets import plain
from shardraft.octets.plain import DIGEST_OF_A_ROW
from tests.octets.test_functions import BOTH

ROWS = [(b"home", b"\xff\xff\xff\xff"), (b"home1", b"\2\0\0\0value!"), (b"home22", b"\3\0\0\0..")]
DIGEST = 3 * DIGEST_OF_A_ROW + 2**32 + 4


def page_of(rows, size=128):
    content, offsets = b"", []
    for key, record in rows:
        content = struct.pack("<IHH", len(record), 0, len(key)) + key + record + bytes(len(key + record) % 2) + content
        offsets.append(size - len(content))
    head = struct.pack(f"<12xHH{len(rows)}H", 16 + 2 * len(rows), size - len(content), *offsets)
    return head.ljust(size - len(content), b"\0") + content


@pytest.mark.parametrize("octets", BOTH)
def test_a_digest_counts_rows_and_adds_their_checksums(octets):
    assert octets.digest_rows([]) == 0
    assert octets.digest_rows([*ROWS, (b"deleted", b"")]) == DIGEST
    assert octets.digest_rows([(key, memoryview(record)) for key, record in ROWS]) == DIGEST
    with pytest.raises(TypeError):
        octets.digest_rows([(b"key", None)])


@pytest.mark.parametrize("octets", BOTH)
def test_only_an_ordinary_page_has_a_digest(octets):
    assert octets.digest_page(page_of(ROWS)) == (b"home", DIGEST)
    for rows in ([], [*ROWS, (b"other", b"1234")], [*ROWS, (b"home3", b"12")], [(b"ho", b"me12")]):
        assert octets.digest_page(page_of(rows)) is None
    assert all(octets.digest_page(page_of(ROWS)[:size]) is None for size in range(128))


@pytest.mark.heavy
@pytest.mark.parametrize("octets", BOTH)
def test_no_changed_byte_of_a_page_hides_a_row(octets):
    page = page_of(ROWS)
    for changed in (page[:at] + bytes([byte]) + page[at + 1 :] for at in range(len(page)) for byte in range(256)):
        found = octets.digest_page(changed)
        assert found == plain.digest_page(changed)
        assert found is None or found[1] // DIGEST_OF_A_ROW == len(ROWS)
