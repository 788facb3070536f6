"""``shardraft revert``, and the commands around a mistake: ``du`` and ``delete --dry-run``."""

import errno
import json
import os
import time
import tracemalloc
from contextlib import ExitStack

import click
import pytest

from shardraft import testing
from shardraft.bulk import reverting
from shardraft.bulk.reverting import Revert
from shardraft.bulk.scratch import CACHE_BYTES_MAX, scratch_database
from shardraft.bulk.usage import usage_by_child
from shardraft.cli.common.times import format_time
from shardraft.cli.main import run
from shardraft.errors import DeadlineExceeded, StorageError, TooLarge
from shardraft.kv.commands import Stored
from shardraft.shards.internal_keys import lock_of, machine_of
from shardraft.shards.keyspace import prefix_range
from shardraft.storage.backup_file import read_backup
from shardraft_router.blocking import command, open_router
from tests.archive.scripted import ScriptedArchive, date
from tests.cli.test_offline import FORMATS, write_backup

SAVED = {b"p/changed": b"old", b"p/deleted": b"old", b"p/same": b"", b"p/\xff\x1b[2J\n": b"\xfe"}
DAMAGED = {b"p/changed": b"new", b"p/created": b"new", b"p/same": b""}
REVERT = ("revert", "--prefix", "p/", "--from", "backup")


@pytest.fixture(scope="module")
def hosts(request):
    with testing.cluster(hosts=1, **getattr(request, "param", {})) as running:
        yield running


@pytest.fixture
def router(hosts):
    with open_router(hosts.endpoints, certificates=hosts.certificates, timeout_seconds=60) as opened:
        yield opened
        opened.delete_many([key for key, _ in opened.scan(keys_only=True)])


@pytest.fixture
def shardraft(hosts, capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SHARDRAFT_CERTIFICATES", str(hosts.certificates or ""))

    def output_of(*arguments, code=0):
        assert run([*map(str, arguments), "--endpoint", hosts.endpoint, "--timeout", "60"]) == code
        return capsys.readouterr()

    return output_of


@pytest.fixture
def damaged(router, shardraft):
    """The file "backup" has ``SAVED``, and the cluster has ``DAMAGED``."""
    router.put_many(SAVED)
    shardraft("backup", "backup")
    router.delete_prefix("p/")
    router.put_many(DAMAGED)


@pytest.fixture
def answer(monkeypatch):
    """Sets the function that runs while the command asks on a terminal, and that returns the answer."""
    monkeypatch.setattr(os, "isatty", lambda descriptor: descriptor == 0)
    return lambda function: monkeypatch.setattr(click, "confirm", lambda *_, **__: function())


@pytest.fixture
def previewed(router):
    def preview(items, age_seconds=0, **options):
        revert = Revert(router, stack.enter_context(scratch_database()), prefix_range(b"p/"), **options)
        revert.load(items, time.time() - age_seconds)
        revert.preview()
        return revert

    with ExitStack() as stack:
        yield preview


def records(output):
    return [json.loads(line) for line in output.out.splitlines()]


def around_batches(monkeypatch, router, function):
    """Replace each batch of any blocking router with ``function(number, send)``."""
    batch, numbers = type(router).batch, iter(range(100))
    monkeypatch.setattr(type(router), "batch", lambda *given: function(next(numbers), lambda: batch(*given)))


def test_a_prefix_is_previewed_and_reverted(damaged, router, shardraft):
    router.put("p0", b"outside")
    revision = router.read("p/same").revision
    *lines, summary = shardraft(*REVERT, "--dry-run").out.splitlines()
    assert lines == ["create p/deleted", r"create p/\xff\x1b[2J\n", "change p/changed", "delete p/created"]
    assert summary.endswith("would create 2 keys, change 1 and delete 1")
    assert records(shardraft(*REVERT, "--dry-run", "--json"))[1] == {"action": "create", "key_base64": "cC//G1sySgo="}
    assert dict(router.scan(prefix="p/")) == DAMAGED
    output = shardraft(*REVERT, "--yes")
    assert (output.err.splitlines(), output.out) == ([*lines, summary], "created 2 keys, changed 1 and deleted 1\n")
    assert dict(router.scan()) == SAVED | {b"p0": b"outside"}
    assert router.read("p/same").revision == revision
    assert shardraft(*REVERT, "--yes").out == "nothing to revert\n"


def test_only_missing_keeps_later_writes_and_ignores_those_after_the_preview(damaged, router, shardraft, answer):
    later = {b"p/changed": b"later", b"p/later": b""}
    answer(lambda: router.put_many(later))
    (summary,) = records(shardraft(*REVERT, "--only-missing", "--json"))
    assert summary.items() >= {"created": 2, "changed": 0, "deleted": 0, "conflicts": 0, "atomic": True}.items()
    assert dict(router.scan()) == SAVED | DAMAGED | later


def test_a_key_is_not_a_prefix(damaged, router, shardraft):
    assert "no such key existed" in shardraft("revert", "p/c", "--from", "backup", "--yes").err
    shardraft("revert", "cC9jaGFuZ2Vk", "--base64", "--from", "backup", "--yes")
    assert dict(router.scan()) == DAMAGED | {b"p/changed": b"old"}


def test_nothing_is_written_without_consent_or_a_clear_selection(damaged, router, shardraft, answer, monkeypatch):
    answer(lambda: False)
    assert "nothing was reverted" in shardraft(*REVERT, code=1).err
    monkeypatch.setattr(os, "isatty", lambda descriptor: False)
    assert "--yes" in shardraft(*REVERT, code=2).err
    for selection in ([], [""], ["--prefix", ""], ["p/same", "--prefix", "p/"]):
        shardraft("revert", *selection, "--from", "backup", "--yes", code=2)
    assert "--from" in shardraft("revert", "p/same", "--yes", code=2).err
    assert dict(router.scan()) == DAMAGED


@pytest.mark.parametrize("key", ["p/changed", "p/created", "p/deleted", "p/same", "p/unseen"])
@pytest.mark.parametrize("is_atomic", [True, False])
def test_a_write_after_the_preview_is_kept_and_named(damaged, router, shardraft, answer, monkeypatch, key, is_atomic):
    monkeypatch.setattr(reverting, "CLIENT_OPERATIONS_MAX", 4 if is_atomic else 3)
    answer(lambda: router.put(key, b"later"))
    output = shardraft(*REVERT, "--json", code=1)
    assert records(output)[:-1] == [{"action": "conflict", "key": key}]
    assert f"written after the preview: {key}\n" in output.err
    assert ("not atomic" in output.err) != is_atomic
    assert dict(router.scan()) == (DAMAGED if is_atomic else SAVED) | {key.encode(): b"later"}


@pytest.mark.parametrize("is_atomic", [True, False])
def test_writes_just_before_a_batch_are_kept_and_named(damaged, router, shardraft, monkeypatch, is_atomic):
    monkeypatch.setattr(reverting, "CLIENT_OPERATIONS_MAX", 4 if is_atomic else 2)
    later = dict.fromkeys([b"p/changed", b"p/created", b"p/deleted"], b"later")
    around_batches(monkeypatch, router, lambda number, send: (number or router.put_many(later), send()))
    *conflicts, _ = records(shardraft(*REVERT, "--yes", "--json", code=1))
    assert [each["key"].encode() for each in conflicts] == list(later)
    assert dict(router.scan()) == (DAMAGED if is_atomic else SAVED) | later


def test_a_key_that_is_already_deleted_is_no_conflict(damaged, router, shardraft, monkeypatch):
    around_batches(monkeypatch, router, lambda number, send: (router.delete("p/created"), send()))
    assert "deleted 0" in shardraft(*REVERT, "--yes").out
    assert dict(router.scan()) == SAVED


@pytest.mark.parametrize(("error", "code"), [(DeadlineExceeded("", applied="unknown"), 4), (KeyboardInterrupt(), 130)])
def test_an_interrupted_revert_is_completed_by_another_run(damaged, router, shardraft, monkeypatch, error, code):
    def lose_second_reply(number, send):
        send()
        if number == 1:
            raise error

    monkeypatch.setattr(reverting, "CLIENT_OPERATIONS_MAX", 1)
    around_batches(monkeypatch, router, lose_second_reply)
    assert "1 of 4 keys written, 1 unknown" in shardraft(*REVERT, "--yes", code=code).err
    assert shardraft(*REVERT, "--yes").out == "created 2 keys, changed 0 and deleted 0\n"
    assert dict(router.scan()) == SAVED


def test_ttls_lose_the_elapsed_time_and_renewals_are_kept(router, previewed):
    ttls = {  # In the backup, in the cluster, and after the revert. 0 stands for an absent key.
        b"p/deleted": (50_000, 0, 40_000),
        b"p/overdue": (5_000, 0, 0),
        b"p/overdue-but-renewed": (5_000, 20_000, 20_000),
        b"p/renewed": (50_000, 90_000, 90_000),
        b"p/shortened": (50_000, 10_000, 40_000),
        b"p/ttl-added": (None, 10_000, None),
        b"p/ttl-removed": (50_000, None, 40_000),
    }
    for key, (_, live, _) in ttls.items():
        if live != 0:
            router.put(key, b"", ttl_seconds=live)
    revert = previewed([(key, b"", saved) for key, (saved, _, _) in ttls.items()], age_seconds=10_000)
    revert.apply()
    found = {item.key: item.ttl_seconds and round(item.ttl_seconds, -4) for item in router.scan().items()}
    assert found == {key: after for key, (_, _, after) in ttls.items() if after != 0}
    assert "run out (2): p/overdue, p/overdue-but-renewed" in next(revert.warnings.lines())


def test_ttls_run_while_the_command_asks_and_never_grow(router, previewed):
    now = [time.time()]
    revert = previewed([(b"p/long", b"", 30_000), (b"p/short", b"", 5_000)], -90_000, clock=lambda: now[0])
    now[0] += 10_000
    revert.apply()
    assert [(item.key, round(item.ttl_seconds, -4)) for item in router.scan().items()] == [(b"p/long", 20_000)]


@pytest.mark.parametrize("ttl_seconds", [None, 1_000])
def test_a_renewal_after_the_preview_is_a_conflict(router, previewed, ttl_seconds):
    router.put("p/session", b"", ttl_seconds=ttl_seconds)
    revert = previewed([])
    router.keep("p/session", 9_000)
    revert.apply()
    assert (list(revert.conflicts()), router.count()) == ([b"p/session"], 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "size", "is_atomic"),
    [(4096, 1010, True), (4096, 1011, False), (4097, 0, False), (5, 1 << 20, False)],
)
def test_a_revert_is_atomic_exactly_up_to_the_limits_of_a_batch(router, previewed, count, size, is_atomic):
    revert = previewed((b"p/%04d" % number, bytes(size), 9_000) for number in range(count))
    revert.apply()
    assert (revert.is_atomic, router.count()) == (is_atomic, count)


def test_a_value_above_the_limit_of_the_cluster_fails_the_preview(previewed):
    with pytest.raises(TooLarge, match="p/large has 1048577 bytes"):
        previewed([(b"p/large", bytes((1 << 20) + 1), None)])


@pytest.mark.slow
def test_a_preview_and_du_keep_no_keys_in_memory(previewed):
    def keys():
        return (b"p/%0400d" % number for number in range(3_000))

    previewed([])  # This opens the connection.
    tracemalloc.start()
    try:
        assert previewed((key, key, None) for key in keys()).planned.total() == 3_000
        with scratch_database() as database:
            assert sum(row[1] for row in usage_by_child(database, ((key, 1) for key in keys()), b"p/", b"/")) == 3_000
            assert database.execute("PRAGMA cache_size").fetchone() == (-CACHE_BYTES_MAX // 1024,)
        assert tracemalloc.get_traced_memory()[1] < 3_000 * 400
    finally:
        tracemalloc.stop()


def test_a_full_scratch_database_names_the_remedy():
    with pytest.raises(StorageError, match="set TMPDIR"), scratch_database() as database:
        database.executescript("PRAGMA max_page_count = 1; CREATE TABLE any (key)")


@pytest.mark.parametrize("path", sorted(FORMATS.glob("backup-*.bin")), ids=lambda path: path.name)
def test_every_sample_backup_is_reverted_with_its_warnings(router, shardraft, path):
    warnings = shardraft("revert", "--prefix", "", "--only-missing", "--from", path, "--yes").err
    assert "another cluster" in warnings
    assert ("a stale backup" in warnings) == ("stale" in path.name)
    permanent = {key: value for key, value, ttl in read_backup(path).items() if ttl is None}
    assert router.get_many(permanent) == permanent != {}


def test_a_key_of_an_unfinished_transaction_is_named(router, shardraft, tmp_path):
    write_backup(tmp_path / "backup", {b"p/held": Stored(1, b"old")}, held=b"p/held", stale=True)
    assert "unfinished transaction to these keys (1): p/held" in shardraft(*REVERT, "--yes").err
    assert router.get("p/held") == b"old"


@pytest.fixture
def archive(tmp_path):
    """The directory "archive" has ``SAVED`` from second 1, and ``DAMAGED`` from second 2 until its end at second 3."""
    scripted = ScriptedArchive(tmp_path / "archive")
    for second, writes in ((1, SAVED), (2, dict.fromkeys(SAVED) | DAMAGED)):
        for key, value in writes.items():
            scripted.write(second, key, value)
    scripted.end_round(3)
    return scripted.directory


@pytest.mark.slow
def test_an_archive_is_reverted_and_saved_at_any_time(archive, router, shardraft):
    for text, second, expected in (("2026-01-01T00:00:01Z", 1, SAVED), ("latest", 3, DAMAGED)):
        notes = shardraft("revert", "--prefix=p/", "--from", archive, "--at", text, "--yes").err
        assert "uncertainty" in notes
        assert f"give --at {format_time(date(second))}" in notes
        assert dict(router.scan()) == expected
        (summary,) = records(shardraft("backup", "past", "--from", archive, "--at", text, "--json"))
        assert (summary["replayed"], summary["taken"]) == (True, f"2026-01-01T00:00:0{second}Z")
        assert {key: value for key, value, _ in read_backup("past").items()} == expected


def test_the_preview_has_the_exact_time(archive, router, shardraft):
    at = "2026-01-01T00:00:01.871824Z"
    assert f"reverting to {at}" in shardraft("revert", "--prefix=p/", "--from", archive, "--at", at, "--dry-run").out


def test_a_replay_onto_a_full_disk_names_the_file(archive, tmp_path, capsys, monkeypatch):
    def write(file, chunk):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("shardraft.storage.backup_file.BackupFile.write", write)
    assert run(["backup", str(tmp_path / "past"), f"--from={archive}", "--at=latest"]) != 0
    assert f"make room for {tmp_path / 'past'}" in capsys.readouterr().err


def test_a_backup_from_an_archive_is_piped_without_a_cluster(archive, tmp_path, capsysbinary):
    assert run(["backup", "-", f"--from={archive}", "--at=latest"]) == 0
    (tmp_path / "past").write_bytes(capsysbinary.readouterr().out)
    assert run(["backup", "--check", str(tmp_path / "past")]) == 0
    assert b"replayed from an archive" in capsysbinary.readouterr().out


def test_a_time_that_the_source_lacks_is_refused(archive, damaged, router, shardraft, tmp_path):
    for words in (("revert", "--prefix=p/", "--yes"), ("backup", "past")):
        for options, reason in (
            ("--from=archive", "needs --at"),
            ("--from=backup --at=latest", "only an archive"),
            ("--at=latest", "with --from"),
            ("--from=archive --at=2026-01-01T00:00:04Z", "it can restore from"),
            ("--from=archive --at=latest --at=1m", "takes one value"),
        ):
            assert reason in shardraft(*words, *options.split(), code=2).err
    for words in ("past --stale", "past --check", "archive/past"):
        shardraft("backup", *words.split(), "--from=archive", "--at=latest", code=2)
    assert (dict(router.scan()), list(tmp_path.rglob("past*"))) == (DAMAGED, [])


def test_du_lists_the_largest_children_of_a_cluster_or_a_backup(router, shardraft):
    router.put_many({"p/": b"", "p/a/1": b"1", "p/a/2/3": b"", "p/\x1b": bytes(2045), "q": b""})
    shardraft("backup", "backup")
    for source in ([], ["--from", "backup"]):
        found = [tuple(each.values()) for each in records(shardraft("du", "p/", "--json", *source))]
        assert found == [("p/\x1b", 1, 2048), ("p/a/", 2, 13), ("p/", 1, 2)]
    assert " ".join(shardraft("du", "p/", "--limit", 1).out.split()) == r"2 KiB 1 key p/\x1b total: 2 KiB in 4 keys"
    assert records(shardraft("du", "--separator", "/a", "--json"))[1] == {"key": "p/a", "keys": 2, "bytes": 13}
    assert shardraft("du", "none").out == "total: 0 B in 0 keys\n"
    shardraft("du", "--separator", "", code=2)


def test_a_dry_run_of_delete_deletes_nothing(damaged, router, shardraft):
    assert shardraft("delete", "--prefix", "p/c", "--dry-run").out == "p/changed\np/created\nwould delete 2 keys\n"
    shardraft("delete", "p/same", "--dry-run", code=2)
    assert dict(router.scan()) == DAMAGED


def test_keys_that_only_resemble_those_of_locks_and_machines_are_ordinary():
    keys = [head + b"0" * 32 for head in (b"a/.locks/", b".locks/a/", b".locks/{a}", b".locks/{a}/0", b"{}.locks/")]
    keys += [b"a/.machine{b}/head", b"a/b/.machine{b}/head", b"a/.machine{a}", b"/.machine{}/head"]
    assert [key for key in keys if lock_of(key) or machine_of(key)] == []


class Stock:
    def __init__(self):
        self.count = 0

    @command
    def add(self, count):
        self.count += count


def check_locks_and_machines(router, shardraft, tmp_path):
    with router.machine("p/stock", Stock) as stock, router.lock("p/{old}"):
        stock.do(Stock.add, 1)
        shardraft("backup", "backup")
        (tmp_path / "all").write_text(shardraft("scan", "--json").out)
        stock.do(Stock.add, 10)
    with router.lock("p/{new}", ttl_seconds=600):
        before = dict(router.scan())
        everything = ("revert", "--prefix", "", "--only-missing", "--from", "backup", "--yes")
        warnings = shardraft(*everything).err
        assert "p/{old}\n" in warnings
        assert ": p/stock\n" in warnings
        for arguments in (("import", "all"), ("export", "out", "--from", "backup")):
            assert "p/{old}\n" in shardraft(*arguments, "--exclude", ".machine{*").err
        shardraft(*REVERT, "--yes")
        assert (dict(router.scan()), (tmp_path / "out").read_text()) == (before, "")
        router.put("p/other", b"")
        preview = shardraft("delete", "--prefix", "p/", "--dry-run")
        refusal = shardraft("delete", "--prefix", "p/", "--yes", code=2).err
        assert (preview.out, dict(router.scan())) == ("p/other\nwould delete 1 key\n", before)
        assert refusal.endswith("; deleted 1 key\n")
        (advised,) = {text.split("'")[1] for text in (preview.err, refusal)}
        *listed, summary = records(shardraft("delete", "--prefix", advised, "--dry-run", "--json"))
        (deletion,) = records(shardraft("delete", "--prefix", advised, "--yes", "--json"))
        assert len(listed) == summary["deleted"] == deletion["deleted"] == len(before) - 1


def test_locks_and_machines_are_skipped_and_named(router, shardraft, tmp_path):
    check_locks_and_machines(router, shardraft, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [{"partitioning": "range", "tls": True}], indirect=True)
def test_range_partitioning_and_a_certificate_for_the_prefix(hosts, damaged, router, shardraft, tmp_path):
    folder = hosts.certificates.parent
    assert run(["certificates", "client", "app", "--role=write", "--prefix=p/", f"--dir={folder}"]) == 0
    limited = f"--certificates={folder / 'app'}"
    assert "outside its prefix" in shardraft("revert", "--prefix=q/", "--from=backup", "--yes", limited, code=1).err
    shardraft("revert", "p/changed", "--from=backup", "--yes", limited)
    assert "warning" not in shardraft(*REVERT, "--yes", limited).err
    assert dict(router.scan()) == SAVED
    assert "4 keys" in shardraft("du", "p/", limited).out
    assert "4 keys" in shardraft("delete", "--prefix=p/", "--dry-run", limited).out
    router.delete_prefix("p/")
    check_locks_and_machines(router, shardraft, tmp_path)
