"""Recovery distinguishes blocks that a crash tore from blocks that the disk corrupted, sector by sector."""

from __future__ import annotations

import itertools
import os
from pathlib import Path, PosixPath

import pytest

from shardraft.errors import StorageError
from shardraft.host.turn import LogBatch
from shardraft.raft.ready import HardState, LogWrite
from shardraft.storage.log.blocks import Block
from shardraft.storage.log.segment import BLOCKS_IN_FLIGHT_MAX, PlacedBlock
from shardraft.storage.log.start import SECTOR_BYTES, read_log
from shardraft.storage.store import DiskStore, open_store
from tests.contracts.store_world import CLUSTER, HOST, append, entry, read, recovered
from tests.storage.conftest import DiskWorld, segments_of, used_store

LAST_BYTES = 1500
"""The payload size of the last entry. Its block spans four sectors, the first and the last only partly."""


@pytest.fixture
def before_and_after(disk_world: DiskWorld) -> tuple[DiskStore, bytes, bytes]:
    """A store, and its segment's content before and after appending a block with entry 51 of term 3."""
    store = used_store(disk_world)
    (segment,) = segments_of(store)
    before = segment.read_bytes()
    append(store, LogWrite(1, 0, None, (entry(1, 51, 3, b"x" * LAST_BYTES),), HardState(3, 2, 50)))
    return store, before, segment.read_bytes()


def block_span(before: bytes, after: bytes) -> tuple[int, int]:
    """Return the start and end offsets of the last block."""
    return len(before.rstrip(b"\0")), len(after.rstrip(b"\0"))


@pytest.mark.heavy
def test_a_last_block_with_missing_sectors_is_dropped_as_torn(
    before_and_after: tuple[DiskStore, bytes, bytes], disk_world: DiskWorld
) -> None:
    store, before, after = before_and_after
    start, end = block_span(before, after)
    sectors = range(start // SECTOR_BYTES, (end - 1) // SECTOR_BYTES + 1)
    assert len(sectors) >= 4
    (segment,) = segments_of(store)
    for written in itertools.product((False, True), repeat=len(sectors)):
        content = bytearray(before)
        for sector, is_written in zip(sectors, written, strict=True):
            if is_written:
                at = slice(sector * SECTOR_BYTES, (sector + 1) * SECTOR_BYTES)
                content[at] = after[at]
        segment.write_bytes(content)
        again = disk_world.crash(store)
        found = recovered(again, 1)
        assert len(found.log.terms) == 50 + all(written)
        assert found.hard_state == (HardState(3, 2, 50) if all(written) else HardState(2, 1, 40))
        append(again, LogWrite(1, 1, 51, (entry(1, 51, 4, b"other"),), HardState(4, 2, 50)))
        once_more = disk_world.crash(again)
        assert recovered(once_more, 1).log.terms[-1] == 4
        assert read(once_more, 1, 51, 52) == [entry(1, 51, 4, b"other").encoded]
        disk_world.close(again)
        disk_world.close(once_more)


@pytest.fixture
def three_in_flight(disk_world: DiskWorld) -> tuple[DiskStore, bytes, list[PlacedBlock]]:
    """A store, its segment's content, and three blocks that are placed in the segment but not written."""
    store = used_store(disk_world)
    (segment,) = segments_of(store)
    before = segment.read_bytes()
    placed = []
    for index, payload_bytes in ((51, 700), (52, 100), (53, 900)):
        write = LogWrite(1, 0, None, (entry(1, index, 3, b"x" * payload_bytes),), HardState(3, 2, index - 1))
        block = store.begin_commit([LogBatch((write,))])
        assert block is not None
        placed.append(block)
    return store, before, placed


@pytest.mark.heavy
def test_blocks_in_flight_are_recovered_up_to_the_first_torn_one(
    three_in_flight: tuple[DiskStore, bytes, list[PlacedBlock]], disk_world: DiskWorld
) -> None:
    """Tries every subset of the three blocks' sectors, because a crash may leave any of them."""
    store, before, placed = three_in_flight
    after = bytearray(before)
    for block in placed:
        content = b"".join(block.parts)
        after[block.at : block.at + len(content)] = content
    begin, end = placed[0].at, len(bytes(after).rstrip(b"\0"))
    sectors = range(begin // SECTOR_BYTES, (end - 1) // SECTOR_BYTES + 1)
    assert len(sectors) >= 4
    ends = [*(block.at for block in placed[1:]), end]
    (segment,) = segments_of(store)
    for written in itertools.product((False, True), repeat=len(sectors)):
        content = bytearray(before)
        for sector, is_written in zip(sectors, written, strict=True):
            if is_written:
                content[sector * SECTOR_BYTES : (sector + 1) * SECTOR_BYTES] = after[
                    sector * SECTOR_BYTES : (sector + 1) * SECTOR_BYTES
                ]
        whole = sum(content[begin:its_end] == after[begin:its_end] for its_end in ends)
        segment.write_bytes(content)
        again = disk_world.crash(store)
        assert len(recovered(again, 1).log.terms) == 50 + whole
        write = LogWrite(1, 0, None, (entry(1, 51 + whole, 4, b"other"),), HardState(4, 2, 50))
        append(again, write)
        once_more = disk_world.crash(again)
        assert recovered(once_more, 1).log.terms[-1] == 4, "nothing of what was torn comes back"
        disk_world.close(again)
        disk_world.close(once_more)


@pytest.mark.heavy
def test_a_torn_first_write_of_a_new_segment_is_dropped(disk_world: DiskWorld) -> None:
    """The head and the first block are written with one call, and a crash may lose any of their sectors."""
    store = used_store(disk_world)
    append(store, LogWrite(1, 0, None, (entry(1, 51, 3, b"x" * 900_000),)))
    append(store, LogWrite(1, 0, None, (entry(1, 52, 3, b"x" * 200_000),)))
    segment = segments_of(store)[1]
    after = segment.read_bytes()
    end = len(after.rstrip(b"\0"))
    missing = [(), (0,), (1,), (0, 1), (end // SECTOR_BYTES,), (0, end // SECTOR_BYTES), (77,)]
    missing.append(tuple(range(end // SECTOR_BYTES + 1)))
    for sectors in missing:
        content = bytearray(after)
        for sector in sectors:
            content[sector * SECTOR_BYTES : (sector + 1) * SECTOR_BYTES] = bytes(SECTOR_BYTES)
        segment.write_bytes(content)
        again = disk_world.crash(store)
        whole = 51 if sectors else 52
        assert len(recovered(again, 1).log.terms) == whole
        append(again, LogWrite(1, 0, None, (entry(1, whole + 1, 4, b"other"),)))
        once_more = disk_world.crash(again)
        assert recovered(once_more, 1).log.terms[-1] == 4
        disk_world.close(again)
        disk_world.close(once_more)


def test_a_missing_block_that_a_later_header_shows_as_durable_is_corruption(
    three_in_flight: tuple[DiskStore, bytes, list[PlacedBlock]], disk_world: DiskWorld
) -> None:
    """The fourth block is built after the first became durable, so its header proves that the first was intact."""
    store, before, placed = three_in_flight
    store.end_commit(placed[0])
    write = LogWrite(1, 0, None, (entry(1, 54, 3, b"x"),), None)
    fourth = store.begin_commit([LogBatch((write,))])
    assert fourth is not None
    (segment,) = segments_of(store)
    for torn, is_damage in ((0, True), (1, False), (2, False)):
        content = bytearray(before)
        for number, block in enumerate([*placed, fourth]):
            if number != torn:
                encoded = b"".join(block.parts)
                content[block.at : block.at + len(encoded)] = encoded
        segment.write_bytes(content)
        if is_damage:
            with pytest.raises(StorageError, match="which a crash cannot cause"):
                read_log(segment.parent, CLUSTER, HOST)
        else:
            assert len(read_log(segment.parent, CLUSTER, HOST).logs.logs[1].terms) == 50 + torn


def test_each_block_in_flight_uses_a_separately_opened_file(
    three_in_flight: tuple[DiskStore, bytes, list[PlacedBlock]],
) -> None:
    """Linux reports a writeback error only once per open file, whichever write caused it."""
    store, _, placed = three_in_flight
    for index in range(54, 51 + BLOCKS_IN_FLIGHT_MAX):
        block = store.begin_commit([LogBatch((LogWrite(1, 0, None, (entry(1, index, 3, b"x"),), None),))])
        assert block is not None
        placed.append(block)
    assert len({block.fd for block in placed}) == BLOCKS_IN_FLIGHT_MAX
    assert len({os.fstat(block.fd).st_ino for block in placed}) == 1
    for number, block in enumerate(placed):
        os.lseek(block.fd, number, os.SEEK_SET)
    positions = {os.lseek(block.fd, 0, os.SEEK_CUR) for block in placed}
    assert len(positions) == len(placed), "opened each, not duplicated: those would share their position and the error"
    with pytest.raises(AssertionError, match="its own file descriptor"):
        store.begin_commit([LogBatch((LogWrite(1, 0, None, (entry(1, 67, 3, b"x"),), None),))])


def test_block_headers_inside_a_value_are_not_mistaken_for_blocks(disk_world: DiskWorld) -> None:
    """A torn block is followed by an intact one, and both contain forged block headers of this segment."""
    store = used_store(disk_world)
    (segment,) = segments_of(store)
    forged = b"".join(Block().encode(1, number)[0] for number in range(100))
    placed = []
    for index, payload in ((51, forged * 2), (52, forged)):
        block = store.begin_commit([LogBatch((LogWrite(1, 0, None, (entry(1, index, 3, payload),), None),))])
        assert block is not None
        placed.append(block)
    placed[1].segment.write(placed[1])
    whole = b"".join(placed[0].parts)
    content = bytearray(segment.read_bytes())
    content[placed[0].at : placed[0].at + 2000] = whole[:2000]
    segment.write_bytes(content)
    assert len(recovered(disk_world.crash(store), 1).log.terms) == 50


def test_recovery_rewrites_the_blocks_that_are_not_known_to_be_durable(
    three_in_flight: tuple[DiskStore, bytes, list[PlacedBlock]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a failed sync, the page cache could return all three blocks as clean although the disk lacks them."""
    store, _, placed = three_in_flight
    for block in placed:
        block.segment.write(block)
    written: list[tuple[int, int]] = []
    write = os.pwritev

    def recording(fd: int, parts: tuple[bytes, ...], at: int) -> int:
        written.append((at, at + sum(map(len, parts))))
        return write(fd, parts, at)

    monkeypatch.setattr(os, "pwritev", recording)
    store.recover()
    assert (placed[0].at, placed[-1].at + sum(map(len, placed[-1].parts))) in written


@pytest.mark.heavy
def test_a_flipped_bit_anywhere_in_the_last_block_is_corruption_not_a_torn_write(
    before_and_after: tuple[DiskStore, bytes, bytes],
) -> None:
    store, before, after = before_and_after
    (segment,) = segments_of(store)
    for at in range(*block_span(before, after)):
        changed = bytes([after[at] ^ 0x40])
        with segment.open("r+b") as file:
            file.seek(at)
            file.write(changed)
            file.flush()
            with pytest.raises(StorageError, match="segment-00000001"):
                read_log(segment.parent, CLUSTER, HOST)
            file.seek(at)
            file.write(after[at : at + 1])
    assert len(read_log(segment.parent, CLUSTER, HOST).logs.logs[1].terms) == 51


@pytest.mark.heavy
def test_a_flipped_bit_in_any_earlier_block_is_corruption(before_and_after: tuple[DiskStore, bytes, bytes]) -> None:
    store, before, after = before_and_after
    (segment,) = segments_of(store)
    for at in range(0, block_span(before, after)[0], 37):
        content = bytearray(after)
        content[at] ^= 0x10
        segment.write_bytes(content)
        with pytest.raises(StorageError, match="segment-00000001"):
            read_log(segment.parent, CLUSTER, HOST)


def test_a_last_segment_without_a_head_is_deleted_unless_a_seal_names_it(
    before_and_after: tuple[DiskStore, bytes, bytes], disk_world: DiskWorld
) -> None:
    store, _, _ = before_and_after
    second = store.directory / "log" / "segment-00000002"
    for content in (b"", bytes(1 << 20), b"\x01" * 20 + bytes(1 << 20)):
        second.write_bytes(content)
        again = disk_world.crash(store)
        assert len(recovered(again, 1).log.terms) == 51
        assert [path.name for path in segments_of(again)] == ["segment-00000001"]
    second.unlink()
    opened = store._log._open
    assert opened is not None
    opened.segments._newest.seal(2)
    with pytest.raises(StorageError, match="segment-00000002 is missing, the log of this host needs it"):
        store.recover()
    second.write_bytes(bytes(1 << 20))
    with pytest.raises(StorageError, match="segment-00000002 has lost its first block"):
        store.recover()


def test_segments_of_another_host_are_refused(used: Path) -> None:
    with pytest.raises(StorageError, match=r"holds segments of host 1 .* put back the directory that belongs here"):
        read_log(used / "log", CLUSTER, HOST + 1)


def test_other_files_in_the_directory_are_left_alone(used: Path, disk_world: DiskWorld) -> None:
    note = used / "log" / "segment-note"
    note.write_text("mine")
    assert len(recovered(disk_world.open(used), 1).log.terms) == 50
    assert note.read_text() == "mine"


def test_an_unreadable_segment_raises_a_storage_error(used: Path) -> None:
    segment = used / "log" / "segment-00000001"
    segment.unlink()
    segment.mkdir()
    with pytest.raises(StorageError, match=r"log cannot be read \(.*Is a directory.*check the disk"):
        open_store(used, cluster_id=CLUSTER, host=HOST)


def test_reading_an_intact_log_formats_no_path(used: Path) -> None:
    """Formatting a pinned path costs many times as much as verifying an entry."""
    formatted = []

    class CountedPath(PosixPath):
        def __format__(self, specification: str) -> str:
            formatted.append(self)
            return str(self)

    assert len(read_log(CountedPath(used / "log"), CLUSTER, HOST).logs.logs[1].terms) == 50
    assert formatted == []
    with pytest.raises(StorageError, match="belongs to host"):
        read_log(CountedPath(used / "log"), CLUSTER, HOST + 1)
    assert formatted == [used / "log"]
