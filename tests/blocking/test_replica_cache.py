"""An in-memory replica's cache file, and its reads while no host answers."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import anyio
import attrs
import pytest

import shardraft_router
from shardraft_router.blocking import AtLeast, Bounded, DeadlineExceeded, Linearizable, Stale, TooStale, open_router
from shardraft_router.runtime.replica_cache import CachedState, CacheFile
from tests.blocking.conftest import paused
from tests.blocking.test_router import run_program
from tests.eventually import eventually

STATE = CachedState(b"cluster", b"founding", {b"p/\xff\n": b"", b"p/a": b"\n1"}, {b"p/\xff\n": 3, b"p/a": 1 << 50}, 409)


@pytest.fixture(autouse=True)
def _short_wait(monkeypatch):
    monkeypatch.setattr("shardraft_router.replica.ANSWER_WAIT_US", 20_000)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "new" / "flags.cache"


def save(cluster, prefix, path):
    with open_router(cluster.endpoints, timeout_seconds=60) as router:
        revision = router.put(f"{prefix}a", b"saved")
        router.open_replica(prefix, cache_file=path).open().close()
    return revision


def test_a_replica_opens_from_its_file_answers_only_stale_reads_and_catches_up(cluster, router, path):
    revision = save(cluster, "outage/", path)
    assert (stat.S_IMODE(path.stat().st_mode), list(path.parent.iterdir())) == (0o600, [path])
    token = AtLeast(router.causal().token)
    router.put("outage/a", b"current")
    with open_router(cluster.endpoints, timeout_seconds=60) as other:
        with paused(cluster):
            with pytest.raises(DeadlineExceeded, match=r"policy=Stale\(\) to open it from its cache_file"):
                other.open_replica("outage/", cache_file=path, timeout_seconds=0.05).open()
            empty_token = other.causal().token
            flags = other.open_replica("outage/", Stale(), cache_file=path).open()
            reading, version = flags.read("outage/a"), flags.version
            assert (reading.value, reading.revision, reading.age_seconds) == (b"saved", revision, None)
            assert flags.get_all() == flags.get_many(["outage/a", "outage/b"]) == {b"outage/a": b"saved"}
            assert (flags.get("outage/b"), flags.age_seconds, flags.size_bytes) == (None, None, 213)
            assert other.causal().token == empty_token
            for key, policy in [("outside", None), *(("outage/a", each) for each in (Bounded(600), Linearizable()))]:
                with pytest.raises((DeadlineExceeded, TooStale)):
                    flags.get(key, policy, timeout_seconds=0.01)
            for policy in (token, other.causal()):
                with pytest.raises(DeadlineExceeded):
                    flags.get_all(policy, timeout_seconds=0.01)
        assert flags.wait_for_change(version, timeout_seconds=60)
        assert flags.get("outage/a") == b"current"


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_an_async_replica_saves_changes_and_a_task_that_only_reads_leaves_the_cache(cluster, path, backend):
    async def main():
        async with shardraft_router.open_router(cluster.endpoints, timeout_seconds=60) as router:
            flags = await router.bucket(f"{backend}/").open_replica(Stale(), cache_file=str(path)).open()
            version = flags.version
            await router.put(f"{backend}/a", b"[1]")
            await flags.wait_for_change(version)
        async with shardraft_router.open_router(cluster.endpoints, timeout_seconds=60) as router:
            with paused(cluster):
                flags = await router.bucket(f"{backend}/").open_replica(Stale(), cache_file=path).open()
                assert await flags.get_all() == {"a": [1]}
            while (await flags.read("a")).raw.applied_index == 0:
                pass

    anyio.run(main, backend=backend)


def test_changes_are_saved_in_the_background(router, path, monkeypatch):
    monkeypatch.setattr("shardraft_router.runtime.replica_saver.SAVE_INTERVAL_US", 1000)
    with router.open_replica("background/", cache_file=path):
        for value in (b"first", b"second"):
            router.put("background/a", value)
            eventually(lambda value=value: value in path.read_bytes())


@pytest.mark.parametrize("field", ["cluster_id", "founding_id"])
def test_the_state_of_another_cluster_is_dropped(cluster, path, caplog, field):
    save(cluster, "foreign/", path)
    with open_router(cluster.endpoints, timeout_seconds=60) as router:
        file = CacheFile(path, b"foreign/", router._find()[0].endpoints)
        file.save(attrs.evolve(file.load(1000), values={b"foreign/a": b"foreign"}, **{field: b"another"}), 1)
        with paused(cluster):
            flags = router.open_replica("foreign/", Stale(), cache_file=path).open()
            assert flags.get("foreign/a") == b"foreign"
        router.get("foreign/a")
        assert flags.get("foreign/a") == b"saved"
    eventually(lambda: "of another cluster" in caplog.text)


def test_an_unusable_file_is_ignored_with_a_warning_and_replaced(cluster, router, path, caplog):
    save(cluster, "one/", path)
    with paused(cluster), pytest.raises(DeadlineExceeded):
        router.open_replica("two/", Stale(), cache_file=path, timeout_seconds=0.05).open()
    eventually(lambda: f"ignores its cache file {str(path)!r}: it is for another prefix, b'one/'" in caplog.text)
    path.write_bytes(path.read_bytes()[:30])
    with router.open_replica("one/", Stale(), cache_file=path):
        assert b"saved" in path.read_bytes()


def test_a_file_that_cannot_be_saved_is_reported_once_and_left_alone(router, tmp_path, caplog):
    os.mkfifo(pipe := tmp_path / "pipe")
    with router.open_replica("unsaved/", cache_file=pipe) as flags:
        router.put("unsaved/a", b"1")
        assert flags.get("unsaved/a", router.causal()) == b"1"
    assert (eventually(lambda: caplog.text.count("cannot save its cache file")), pipe.is_fifo()) == (1, True)


def test_only_an_empty_file_or_a_cache_is_replaced_or_deleted(router, tmp_path, caplog):
    (path := tmp_path / "defaults.json").write_text("{}")
    router.open_replica("defaults/", Stale(), cache_file=path).open().close()
    with pytest.raises(OSError, match="not a cache file"):
        CacheFile(path, b"p/", []).save(None, 1)
    assert (path.read_text(), eventually(lambda: caplog.text.count("it is left unchanged"))) == ("{}", 1)
    path = tmp_path / "another"  # A background save of the closed replica may still try the first file.
    for content in (b"", b"shardraft replica cache 2\n"):
        path.write_bytes(content)
        CacheFile(path, b"p/", []).save(STATE, 1)
        assert CacheFile(path, b"p/", []).load(1000) == STATE


def test_each_kind_of_unusable_file_is_refused(path, monkeypatch):
    def refusal(prefix=b"p/", endpoints=("b:1", "a:1"), bytes_max=409):
        with pytest.raises(ValueError, match=r"^(it|other) ") as raised:
            CacheFile(path, prefix, endpoints).load(bytes_max)
        return str(raised.value)

    CacheFile(path, b"p/", ["a:1", "b:1"]).save(STATE, 1)
    assert CacheFile(path, b"p/", ["b:1", "a:1"]).load(409) == STATE
    assert "another prefix" in refusal(prefix=b"p")
    assert refusal(endpoints=["a:1"]) == "it is for other endpoints"
    assert "bytes_max=408" in refusal(bytes_max=408)
    with monkeypatch.context() as patch:
        patch.setattr(os, "geteuid", lambda: path.stat().st_uid + 1)
        assert "another user" in refusal()
    content = path.read_bytes()
    for index in range(len(content)):
        for damaged in (content[:index], content[:index] + bytes([content[index] ^ 1]) + content[index + 1 :]):
            path.write_bytes(damaged)
            assert "damaged" in refusal()
    path.chmod(0o620)
    assert "other users can write" in refusal()


def test_a_failed_or_late_save_leaves_the_previous_file_and_abandoned_files_are_deleted(path, monkeypatch):
    def fail(_):
        raise OSError("disk full")

    file, empty = CacheFile(path, b"p/", []), attrs.evolve(STATE, values={})
    path.parent.mkdir()
    (abandoned := path.with_name(f"{file._temporary_prefix}x")).touch()
    os.utime(abandoned, (0, 0))
    file.save(STATE, 2)
    file.save(empty, 1)
    file.save(empty, 2)  # Opening a replica and its background task may both save the same change.
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="disk full"):
        file.save(empty, 3)
    assert (file.load(1000), list(path.parent.iterdir())) == (STATE, [path])


def test_the_sample_of_format_1_opens(path):
    path.parent.mkdir()
    path.touch(0o600)
    path.write_bytes((Path(__file__).parents[1] / "formats" / "replica-cache-1.bin").read_bytes())
    assert CacheFile(path, b"p/", ["127.0.0.1:7400"]).load(1000) == STATE


FORKING = """
import os, pathlib, signal, shardraft_router.replica
from shardraft_router.blocking import Stale, open_router
shardraft_router.replica.ANSWER_WAIT_US = 20_000
router = open_router()
router.put("forked/key", b"parent")
replica = router.open_replica("forked/", Stale()).open()
os.kill({pid}, signal.SIGSTOP)
try:
    while ") T " not in pathlib.Path("/proc/{pid}/stat").read_text():
        pass
    if os.fork() == 0:
        reading = replica.read("forked/key", Stale()) if replica.get_all() else None
        os._exit((reading.value, reading.age_seconds) != (b"parent", None))
    assert os.wait()[1] == 0
finally:
    os.kill({pid}, signal.SIGCONT)
"""


@pytest.mark.slow
def test_a_child_that_is_forked_during_an_outage_serves_its_parents_state(cluster):
    run_program(cluster, FORKING.format(pid=cluster.pids[1]))
