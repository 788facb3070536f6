"""A snapshot whose checksums match but whose contents are impossible is refused, as after a bug in its sender."""

from functools import reduce

import attrs
import pytest

from shardraft.errors import SnapshotFailed, SnapshotRefused
from shardraft.kv.commands import Stored
from shardraft.kv.records import encode_record
from shardraft.storage.snapshots import files
from shardraft.storage.snapshots.incoming import CheckedSnapshot
from shardraft.wire.stored import encode_machine_state
from tests.contracts.store_world import recovered, state_at
from tests.storage.conftest import LIMITS, used_store

STATE = encode_machine_state(state_at(1, 60, 2))
OTHER_STATE = encode_machine_state(state_at(2, 60, 2))


def records(*keys):
    ((chunk, _),) = files.encode_records([(key, encode_record(key, Stored(1, b"value"))) for key in keys], 1000)
    return chunk


def expiries(key):
    return next(files.encode_expiries([(5, key)], 1000, 1))


def snapshot(*following, **changes):
    """Return the chunks of a snapshot of shard 1 with one key, with ``changes`` to its manifest of kind 32."""
    manifest = files.Manifest(1, 1 + len(following), 1, reduce(files.add_to_digest, following, 0), len(STATE), STATE)
    *fields, state, _ = attrs.astuple(attrs.evolve(manifest, **changes))
    return [files._encode_chunk(files._MANIFEST_KIND, 0, files._MANIFEST.pack(*fields) + state), *following]


def verify(chunks):
    checked = CheckedSnapshot(1, chunks[0])
    for number, chunk in enumerate(chunks[1:], 1):
        checked.take(number, chunk)
    return checked.complete_state()


def stage(store, chunks):
    for number, chunk in enumerate(chunks):
        store.stage_chunk(1, number, chunk)


MALFORMED = {
    "is too short": [files._encode_chunk(files._MANIFEST_KIND, 0, b"x")],
    "another length than it says": snapshot(state_bytes=len(STATE) + 1),
    "machine state of a snapshot cannot be read": snapshot(state=bytes(len(STATE))),
    "names two shards": snapshot(state=OTHER_STATE, state_bytes=len(OTHER_STATE)),
    "more chunks than the 1": snapshot(records(b"a"), chunks=1),
    "ends within a record": snapshot(files._encode_chunk(files._RECORDS_KIND, 1, b"x")),
    "a record of impossible length": snapshot(records(b"")),
    "ends within a row": snapshot(files._encode_chunk(files._EXPIRIES_KIND, 1, b"x")),
    "a row of impossible length": snapshot(expiries(b"")),
    "do not ascend": snapshot(records(b"a", b"a"), keys=2),
    "a key outside its range": snapshot(records(b"m")),
    "has 2 keys, announced were 1": snapshot(records(b"a", b"b")),
}


def test_the_well_formed_snapshot_is_accepted():
    assert verify(snapshot(records(b"a"))) == state_at(1, 60, 2)


@pytest.mark.parametrize("reason", MALFORMED)
def test_a_malformed_snapshot_is_refused(reason):
    with pytest.raises(SnapshotRefused, match=reason):
        verify(MALFORMED[reason])


def test_expiry_rows_span_several_chunks():
    rows = [(number, b"key%d" % number) for number in range(5)]
    chunks = enumerate(files.encode_expiries(rows, 20, 3), 3)
    assert [files.decode_expiries(chunk, number) for number, chunk in chunks] == [rows[:2], rows[2:4], rows[4:]]


def test_a_store_keeps_its_state_when_it_cannot_install_a_snapshot(disk_world):
    store = used_store(disk_world)
    with pytest.raises(SnapshotFailed, match=f"{LIMITS.frame_bytes_max} at most"):
        stage(store, [bytes(LIMITS.frame_bytes_max + 1)])
    disk_world.fill_disk(store, is_full=True)
    with pytest.raises(SnapshotFailed, match="more, and the disk has"):
        stage(store, snapshot(records(b"a")))
    assert recovered(disk_world.reopen(store), 1).state == state_at(1, 30, 2)


def test_a_missing_shard_or_chunk_cannot_be_sent(disk_world):
    store = used_store(disk_world)
    with pytest.raises(SnapshotFailed, match="holds no shard 9"):
        store.spool_snapshot(9, 1)
    _, _, chunks = store.spool_snapshot(1, 2)
    with pytest.raises(SnapshotFailed, match=f"has no chunk {chunks}"):
        store.read_chunk(2, chunks)
