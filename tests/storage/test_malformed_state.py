"""Rows and pages that LMDB accepts, but that no host writes, are reported as corruption."""

import zlib

import lmdb
import pytest

from shardraft.errors import StorageError
from shardraft.storage.layout import EXPIRY_KEY, decode_level_hold, encode_level_hold, shard_key
from shardraft.storage.state.pages import check_pages
from shardraft.storage.state.reading import EXPIRIES
from shardraft.wire.stored import encode_machine_state
from tests.contracts.store_world import state_at
from tests.storage.conftest import used_store


def test_an_expiry_row_with_a_wrong_checksum_is_refused(disk_world):
    store = used_store(disk_world)
    with store.state.writing() as transaction:
        transaction.put(
            EXPIRY_KEY.pack(store.state.namespaces[1].number, 5) + b"000", bytes(4), db=store.state.database(EXPIRIES)
        )
    with pytest.raises(StorageError, match="expires, b'000', is damaged"):
        store.due(1, 10, 1)


def test_a_machine_state_under_the_key_of_another_shard_is_refused(disk_world):
    store = used_store(disk_world)
    with store.state.writing() as transaction:
        transaction.put(shard_key(2), encode_machine_state(state_at(1, 30, 2)), db=store.state._machines)
    with pytest.raises(StorageError, match="it is the state of shard 1"):
        disk_world.reopen(store)


def test_a_record_with_a_valid_checksum_and_a_wrong_length_is_refused():
    def with_checksum(body):
        return zlib.crc32(body).to_bytes(4, "little") + body

    body = encode_level_hold(1)[4:]
    assert decode_level_hold(with_checksum(body)) == 1
    with pytest.raises(StorageError, match="is damaged"):
        decode_level_hold(with_checksum(body + b"\0"))


def test_a_tree_with_another_key_order_is_refused(tmp_path):
    with lmdb.open(str(tmp_path), max_dbs=1, lib_version=0) as environment:
        environment.open_db(b"keys", reverse_key=True)
    with pytest.raises(StorageError, match="sorted in another way"):
        check_pages(tmp_path)


@pytest.mark.parametrize("page_flags", [1, 2], ids=["branch", "leaf"])
def test_a_page_whose_last_row_exceeds_it_is_refused(tmp_path, page_flags):
    with lmdb.open(str(tmp_path), max_dbs=1, lib_version=0) as environment, environment.begin(write=True) as writer:
        page_bytes = environment.stat()["psize"]
        cursor = writer.cursor(environment.open_db(b"keys", writer))
        cursor.putmulti((b"%08d" % number, bytes(page_bytes // 8)) for number in range(20))
    check_pages(tmp_path)
    content = bytearray((tmp_path / "data.mdb").read_bytes())
    start = next(at for at in range(0, len(content), page_bytes) if content[at + 10] == page_flags)
    words = memoryview(content)[start:].cast("H")
    # Word 6 is the end of the row offsets, which begin at word 8. Word 3 of a row is the length of its key.
    words[max(words[8 : words[6] // 2]) // 2 + 3] += 2
    (tmp_path / "data.mdb").write_bytes(content)
    with pytest.raises(StorageError, match=f"is damaged.*page {start // page_bytes}"):
        check_pages(tmp_path)
