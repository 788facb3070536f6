"""The stored forms of a split, in the samples v8 and backup-2-split.bin (see the README)."""

import os
import shutil
from contextlib import closing
from pathlib import Path

from shardraft.config import Limits
from shardraft.kv.splits import DIVIDE, FLUSH, RECORD, decode_split_state, decode_split_step
from shardraft.raft.entry import EntryKind, decode_entry
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.splits import Split, decode_splits
from shardraft.storage.backup_file import read_backup
from shardraft.storage.restore import Restore, finish
from shardraft.storage.store import open_store
from tests.contracts.store_world import scanned

HERE = Path(__file__).parent
SPLITS = (Split(2, 1, 2, b"m"),)


def check_halves(store):
    found = store.recover()
    assert (found.shard_map.splits, found.shard_map.is_reshaping) == (SPLITS, True)
    assert [(each.state.key_range, each.replica) for each in found.shards] == [
        (KeyRange(b"", b"m"), 1),
        (KeyRange(b"m", b""), 1),
    ]
    values = [{key: stored.value for key, stored in scanned(store, shard)} for shard in (1, 2)]
    assert values == [{b"apple": b"low"}, {b"pear": b"high", b"plum": b"later"}]
    assert [key for _, key in store.due(2, 2**63, 9)] == [b"pear"]
    return found.shards


def test_the_halves_of_a_split_share_their_keys_on_disk(tmp_path):
    directory = shutil.copytree(HERE / "v8", tmp_path / "v8")
    os.truncate(directory / "log" / "segment-00000001", 1 << 20)  # The sample omits the trailing zeros.
    with closing(open_store(directory, cluster_id=None, host=1)) as store:
        parent, child = check_halves(store)
        assert store._state.namespaces[1].number == store._state.namespaces[2].number
        entries = [decode_entry(each, 1) for each in store.read_entries(1, 1, len(parent.log.terms) + 1, 1 << 20)]
    steps = {each.index: decode_split_step(each.payload) for each in entries if each.kind == EntryKind.SPLIT}
    assert [step.action for step in steps.values()] == [RECORD, FLUSH, DIVIDE]
    register = decode_split_state(parent.state.splits)
    assert (register.child, register.split_index, decode_splits(register.intent)) == (2, max(steps), SPLITS)
    assert (decode_split_state(child.state.splits).parent, child.log.first_index) == (1, max(steps) + 1)


def test_a_backup_with_a_split_is_restored(tmp_path):
    backup = read_backup(HERE / "backup-2-split.bin")
    Restore.generate(backup, backup.shard_map.hosts, backup.taken_us).fill(tmp_path, 1, Limits(), lambda count: None)
    finish(tmp_path)
    with closing(open_store(tmp_path, cluster_id=None, host=1)) as store:
        assert [each.state.splits for each in check_halves(store)] == [b"", b""]
