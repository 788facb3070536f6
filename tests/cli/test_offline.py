"""The commands that read a backup file without a cluster: ``export --from``, ``backup --check`` and ``restore``."""

from __future__ import annotations

import gzip
import json
import os
import tracemalloc
from contextlib import closing
from pathlib import Path

import attrs
import pytest

from shardraft.cli.main import run
from shardraft.errors import StorageError
from shardraft.host.ports import empty_state
from shardraft.kv.commands import Expiring, Stored
from shardraft.kv.records import encode_record
from shardraft.kv.transactions.table import Hold, TransactionTable
from shardraft.shards.keyspace import Partitioning
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft.storage.backup_file import Backup, BackupFile, read_backup
from shardraft.storage.ownership import inherit_owner
from shardraft.storage.snapshots.files import Manifest, add_to_digest, encode_manifest, encode_records, encode_state
from shardraft.wire.stored import encode_machine_state

FORMATS = Path(__file__).parents[1] / "formats"
FOUNDING_ID = "02ede0ed22c2f78931b9520868d43557"
SERVICE = 65534
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can create files for another user")


def write_backup(
    path: Path,
    items: dict[bytes, Stored],
    partitioning: Partitioning = Partitioning.HASH,
    held: bytes = b"",
    stale: bool = False,
) -> Backup:
    """Write a backup of one shard, at the log's time 10 s. A transaction is about to write ``held``."""
    shard_map = ShardMap.bootstrap(b"c" * 16, (HostAddress(1, "127.0.0.1:1"),), 1, partitioning)
    table = TransactionTable()
    if held:
        table.add_hold(Hold((2, 256), {shard_map.routing_key(held): True}, 1, 1))
    state = attrs.evolve(empty_state(shard_map, 1), last_applied=1, last_applied_term=1, time_us=10_000_000)
    encoded = encode_machine_state(attrs.evolve(state, transactions=table.encode()))
    routed = sorted((shard_map.routing_key(key), stored) for key, stored in items.items())
    chunks = list(encode_state(encoded, 50_000))
    records = ((key, encode_record(key, each)) for key, each in routed)
    chunks += [chunk for chunk, _ in encode_records(records, 50_000, 1 + len(chunks))]
    digest = 0
    for chunk in chunks:
        digest = add_to_digest(digest, chunk)
    with closing(BackupFile(path)) as file:
        file.record_stale(stale)
        file.begin(shard_map, 1)
        manifest = Manifest(1, 1 + len(chunks), len(items), digest, len(encoded), following_bytes=sum(map(len, chunks)))
        for chunk in (encode_manifest(manifest), *chunks):
            file.write(chunk)
        return file.finish()


def exported(backup: Path, target: Path, *options: str) -> dict[str, tuple[str, float | None]]:
    assert run(["export", str(target), "--from", str(backup), *options]) == 0
    records = map(json.loads, target.read_bytes().splitlines())
    return {each["key"]: (each["value"], each.get("ttl_seconds")) for each in records}


@pytest.mark.parametrize("partitioning", Partitioning)
def test_a_prefix_is_exported_with_its_ttls_and_without_locks_and_machines(tmp_path, capsys, partitioning):
    items = {
        b"a/plain": Stored(1, b"1"),
        b"a/expiring": Expiring(2, b"2", 12_500),
        b"a/due": Expiring(3, b"3", 9_000),
        b"a/{b}.locks/" + b"0" * 32: Expiring(4, b"", 99_000),
        b"a/.machine{a}/head": Stored(7, b""),
        b"a/skipped": Stored(5, b""),
        b"b/a/other": Stored(6, b""),
    }
    backup = write_backup(tmp_path / "backup", items, partitioning, held=b"a/plain")
    found = exported(backup.path, tmp_path / "out", "--prefix", "a/", "--exclude=skipped", "--exclude=.machine{*")
    assert found == {"a/plain": ("1", None), "a/expiring": ("2", 2.5), "a/due": ("3", 0.001)}
    assert list(found) == sorted(found, key=lambda key: backup.shard_map.routing_key(key.encode()))
    assert "transaction" not in capsys.readouterr().err


def test_a_stale_backup_names_the_keys_of_unfinished_transactions(tmp_path, capsys):
    backup = write_backup(tmp_path / "backup", {b"account": Stored(1, b"old")}, held=b"account", stale=True)
    assert exported(backup.path, tmp_path / "out") == {"account": ("old", None)}
    warnings = capsys.readouterr().err
    assert "a stale backup may contain only part" in warnings
    assert "unfinished transaction to these keys (1): account" in warnings


@pytest.mark.parametrize("name", ["backup-2.bin", "backup-2-split.bin", "backup-2-stale.bin"])
def test_every_sample_backup_is_exported(tmp_path, name):
    found = exported(FORMATS / name, tmp_path / "out")
    assert len(found) == sum(saved.keys for saved in read_backup(FORMATS / name).shards) > 0
    if "split" not in name:
        assert found["old"] == ("from 0.1.0", None)
        assert found["big"][1] == pytest.approx(3e9, rel=0.001), "the TTL is that of the renewal"


@pytest.mark.parametrize("name", ["backup-2.bin", "backup-2-stale.bin"])
def test_a_restore_warns_of_a_stale_backup(tmp_path, capsys, name):
    assert run(["restore", str(FORMATS / name), "--data-dir", str(tmp_path / "new"), "--id", "1", "--json"]) == 0
    assert ("a stale backup" in capsys.readouterr().err) == ("stale" in name)


@pytest.mark.slow
def test_an_export_needs_little_memory(tmp_path):
    backup = write_backup(tmp_path / "backup", {b"%d" % number: Stored(1, b"x" * 20_000) for number in range(500)})
    arguments = ["export", str(tmp_path / "out"), "--from", str(backup.path)]
    assert run([*arguments, "--prefix", "none"]) == 0  # This imports the command's modules.
    tracemalloc.start()
    try:
        assert run(arguments) == 0
        assert tracemalloc.get_traced_memory()[1] < backup.size_bytes / 5
    finally:
        tracemalloc.stop()


def test_a_backup_that_is_replaced_after_its_check_is_detected(tmp_path):
    backup = write_backup(tmp_path / "backup", {b"key": Stored(1, b"old")})
    write_backup(backup.path, {b"key": Stored(1, b"new")})
    with pytest.raises(StorageError, match="changed while it was read"):
        list(backup.items())


def test_wrong_files_and_options_are_refused_before_anything_is_written(tmp_path, capsys):
    whole = write_backup(tmp_path / "backup", {b"key": Stored(1, b"value")}).path.read_bytes()
    (tmp_path / "cut").write_bytes(whole[:-1])
    (tmp_path / "zipped").write_bytes(gzip.compress(whole))
    backup, out = tmp_path / "backup", tmp_path / "out"
    for arguments, reason in [
        (["export", out, "--from", tmp_path / "cut"], "is damaged"),
        (["export", out, "--from", tmp_path / "zipped"], "compressed with gzip"),
        (["export", out, "--from", backup, "--stale"], "give only one"),
        (["export", backup, "--from", backup], "would overwrite the backup"),
        (["import", backup, "--dry-run"], "this is a backup"),
        (["import", tmp_path / "zipped", "--dry-run"], "this is a backup"),
    ]:
        assert run(list(map(str, arguments))) != 0
        assert reason in capsys.readouterr().err
    assert not out.exists()
    assert backup.read_bytes() == whole


def test_the_check_shows_the_founding_id_and_whether_the_backup_is_stale(tmp_path, capsys):
    for path, founding_id, stale, text in [
        (FORMATS / "backup-2.bin", FOUNDING_ID, None, f"founding id {FOUNDING_ID}; the file does not record"),
        (FORMATS / "backup-2-stale.bin", FOUNDING_ID, True, "taken with --stale, so"),
        (write_backup(tmp_path / "backup", {}).path, None, False, "no founding id; taken without --stale"),
    ]:
        assert run(["backup", "--check", str(path)]) == 0
        assert text in capsys.readouterr().out
        assert run(["backup", "--check", str(path), "--json"]) == 0
        shown = json.loads(capsys.readouterr().out)
        assert (shown["founding_id"], shown["stale"]) == (founding_id, stale)


@needs_root
@pytest.mark.parametrize(("below", "options"), [("", ["--id", "1"]), ("new/host", ["--id", "1"]), ("dev", [])])
def test_root_restores_for_the_owner_of_the_directory(tmp_path, below, options):
    os.chown(tmp_path, SERVICE, SERVICE)
    assert run(["restore", str(FORMATS / "backup-2.bin"), "--data-dir", str(tmp_path / below), *options]) == 0
    assert {(path.stat().st_uid, path.stat().st_gid) for path in tmp_path.rglob("*")} == {(SERVICE, SERVICE)}


@needs_root
def test_a_restore_whose_files_belong_to_root_says_so(tmp_path, capsys):
    assert run(["restore", str(FORMATS / "backup-2.bin"), "--data-dir", str(tmp_path / "new"), "--id", "1"]) == 0
    assert f"chown -R USER: {tmp_path / 'new'}" in capsys.readouterr().err


@needs_root
def test_files_that_are_only_linked_from_a_directory_keep_their_owner(tmp_path):
    service, outside = tmp_path / "service", [tmp_path / "first", tmp_path / "second"]
    service.mkdir()
    os.chown(service, SERVICE, SERVICE)
    for path in outside:
        path.touch()
    (service / "symlink").symlink_to(outside[0])
    (service / "link").hardlink_to(outside[1])
    inherit_owner(service, service)
    assert [path.stat().st_uid for path in outside] == [0, 0]


@needs_root
def test_a_certificate_that_root_renews_keeps_its_owner(tmp_path):
    for words in (["init"], ["host", "1"]):
        assert run(["certificates", *words, f"--dir={tmp_path}"]) == 0
    key = tmp_path / "host-1" / "tls.key"
    os.chown(key, SERVICE, SERVICE)
    old = key.read_bytes()
    assert run(["certificates", "host", "1", f"--dir={tmp_path}"]) == 0
    assert (key.read_bytes() != old, key.stat().st_uid) == (True, SERVICE)
