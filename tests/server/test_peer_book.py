"""A host persists each peer's latest incarnation, and rejects an earlier one, which indicates an outdated disk."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

from shardraft.errors import ErrorCode, ProtocolError, StorageError
from shardraft.host.identity.incarnations import Start
from shardraft.server.network import peer_book
from shardraft.server.network.peer_book import PeerBook

MET = Start(5, 77)


@pytest.fixture(autouse=True)
def wait_for_each_write(monkeypatch) -> None:
    monkeypatch.setattr(peer_book, "WRITE_WAIT_SECONDS_MAX", None)


@pytest.fixture
def book(tmp_path: Path) -> PeerBook:
    book = PeerBook(tmp_path)
    book.check_start(2, MET)
    return book


@pytest.mark.parametrize("shown", [MET, Start(6, 1), Start(600, 77)])
def test_the_same_or_a_later_incarnation_is_accepted(book: PeerBook, shown: Start) -> None:
    book.check_start(2, shown)
    book.check_start(2, shown)


@pytest.mark.parametrize("shown", [Start(4, 77), Start(5, 78), Start(0, 0)])
def test_an_earlier_incarnation_or_the_same_one_with_another_nonce_is_rejected(book: PeerBook, shown: Start) -> None:
    with pytest.raises(ProtocolError) as refused:
        book.check_start(2, shown)
    assert refused.value.code is ErrorCode.STALE_DISK
    assert "the disk was wiped or is an old copy" in str(refused.value)
    book.check_start(2, MET)


def test_incarnations_survive_a_restart(book: PeerBook, tmp_path: Path) -> None:
    book.check_start(2, Start(6, 1))
    book.check_start(3, Start(1, 1))
    again = PeerBook(tmp_path)
    for host, stale in ((2, MET), (3, Start(1, 2))):
        with pytest.raises(ProtocolError):
            again.check_start(host, stale)


def test_the_peer_list_is_persisted_with_the_incarnations(book: PeerBook, tmp_path: Path) -> None:
    assert PeerBook(tmp_path).peer_list is None
    book.save_peer_list({1: "a:1", 2: "b:1"})
    PeerBook(tmp_path).check_start(3, Start(1, 1))
    again = PeerBook(tmp_path)
    assert again.peer_list == {1: "a:1", 2: "b:1"}
    with pytest.raises(ProtocolError):
        again.check_start(3, Start(1, 2))


@pytest.mark.parametrize("content", ["", "{", "[]", '{"format": 1, "starts": {"x": [1, 1]}}', '{"format": 1}', "null"])
def test_a_damaged_file_is_rejected_with_advice(book: PeerBook, tmp_path: Path, content: str) -> None:
    (tmp_path / "peers.json").write_text(content)
    with pytest.raises(StorageError, match=r"is damaged .* restore it from a backup"):
        PeerBook(tmp_path)


def test_a_file_in_a_newer_format_is_rejected(book: PeerBook, tmp_path: Path) -> None:
    path = tmp_path / "peers.json"
    path.write_text(path.read_text().replace('"format": 1', '"format": 2'))
    with pytest.raises(StorageError, match="has format 2 and this program knows 1: use the newer version"):
        PeerBook(tmp_path)


def test_a_failed_write_raises_a_storage_error(book: PeerBook, tmp_path: Path) -> None:
    (tmp_path / "peers.json.tmp").mkdir()
    with pytest.raises(StorageError, match="cannot be written"):
        book.check_start(3, Start(1, 1))


def test_a_peer_is_admitted_only_once_a_slow_disk_has_stored_its_start(book: PeerBook, tmp_path: Path, monkeypatch):
    may_write, writes, replace_file = threading.Event(), [], peer_book.replace_file

    def write_slowly(path, content):
        may_write.wait()
        writes.append(replace_file(path, content))

    monkeypatch.setattr(peer_book, "replace_file", write_slowly)
    monkeypatch.setattr(peer_book, "WRITE_WAIT_SECONDS_MAX", 0)
    for host in (3, 3, 4, 5, 6):
        with pytest.raises(ProtocolError, match="slow disk"):
            book.check_start(host, Start(1, 1))
    book.check_start(2, MET)
    may_write.set()
    book.fence([9])
    book.check_start(3, Start(1, 1))
    assert [host for host, _ in PeerBook(tmp_path).incarnations.sorted_starts()] == [2, 3, 4, 5, 6, 9]
    assert len(writes) <= 3
