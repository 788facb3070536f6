"""``router.open_replica`` on real hosts, in blocking code and under both event loops."""

from __future__ import annotations

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from inspect import CO_COROUTINE

import anyio
import pytest

import shardraft_router
from shardraft import testing
from shardraft_router.blocking import (
    AtLeast,
    Bounded,
    DeadlineExceeded,
    InvalidArgument,
    Linearizable,
    Put,
    Stale,
    TooLarge,
    TooStale,
    Unimplemented,
    open_router,
)
from tests.blocking.conftest import paused
from tests.blocking.test_router import run_program
from tests.eventually import eventually
from tests.rules import ROOT


def test_reads_come_from_memory_when_their_policy_allows(router):
    revision = router.put("read/é", b"1")
    router.put("outside", b"2")
    threads = set(threading.enumerate())
    with router.open_replica("read/", Bounded(600)) as replica:
        reading = replica.read("read/é")
        assert (reading.value, reading.revision, reading.served_by, reading.tier) == (b"1", revision, "local", 1)
        assert 0 < reading.age_seconds < 600
        assert reading.key == "read/é".encode()
        with pytest.raises(Unimplemented, match="does not track TTLs"):
            _ = reading.ttl_seconds
        assert [replica.get(key) for key in ("read/é", b"read/absent", "outside")] == [b"1", None, b"2"]
        assert list(replica.get_many(["outside", "read/é"]).values()) == [b"2", b"1"]
        for policy in (None, Linearizable(), Bounded(0)):
            assert (replica.read("read/é", policy).served_by == "local") == (policy is None)
            assert replica.get_all(policy) == replica.get_many(["read/é", "read/"], policy) == {"read/é".encode(): b"1"}
        router.delete("read/é")
        token = AtLeast(router.causal().token)
        assert replica.get("read/é", router.causal()) is None
        eventually(lambda: replica.read("read/é", token).served_by == "local")
        assert (replica.get_all(), replica.size_bytes) == ({}, 0)
    eventually(lambda: set(threading.enumerate()) <= threads)


def test_misuse_is_refused(router):
    for arguments in ({"age_seconds_max": 0.09}, {"policy": Bounded(0)}, {"bytes_max": 0}, {"prefix": "k" * 481}):
        with pytest.raises(InvalidArgument):
            router.open_replica(**{"prefix": "misuse/", **arguments}).open()
    with router.open_replica("misuse/") as replica:
        with pytest.raises(RuntimeError, match="already open"):
            replica.open()
        with pytest.raises(InvalidArgument):
            replica.get("misuse/" * 100)
        with pytest.raises(TypeError, match="a read policy is"):
            replica.get("misuse/key", b"")
    with pytest.raises(RuntimeError, match="not open"):
        replica.get("misuse/key")
    replica.open()
    router.close()
    with pytest.raises(RuntimeError, match="closed"):
        replica.get("misuse/key")
    replica.close()


def test_the_memory_limit_applies_while_opening_and_afterwards(router):
    router.put("big/1", bytes(795))
    with pytest.raises(TooLarge, match="bytes_max=999"):
        router.open_replica("big/", bytes_max=999).open()
    with router.open_replica("big/", bytes_max=1000) as replica:
        assert replica.size_bytes == 1000
        router.put("big/2", b"")
        eventually(lambda: replica.size_bytes == 0)
        with pytest.raises(TooLarge, match="higher bytes_max"):
            replica.get("big/1")
        router.delete("big/2")
        assert replica.open().get("big/1") == bytes(795)


@pytest.mark.heavy
@pytest.mark.parametrize("policy", [None, Stale()])
def test_a_thread_never_sees_part_of_a_batch_that_spans_pages(router, policy):
    router.delete_prefix("{batch}")
    keys = [b"{batch}%d" % number for number in range(3000)]
    interval = sys.getswitchinterval()
    with router.open_replica("{batch}", Stale()) as replica, ThreadPoolExecutor(1) as pool:
        sys.setswitchinterval(1e-4)
        try:
            writes = [pool.submit(router.batch, [Put(key, value) for key in keys]) for value in (b"1", b"2", b"3")]
            while (first := replica.get(keys[0], policy) or b"") != b"3":
                assert (replica.get(keys[-1], policy) or b"") >= first
                assert not writes[-1].done() or writes[-1].result()
        finally:
            sys.setswitchinterval(interval)


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_a_task_that_only_reads_still_sees_changes(cluster, router, backend):
    async def main():
        async with (
            shardraft_router.open_router(cluster.endpoints, timeout_seconds=60) as other,
            other.open_replica(backend, Stale(), age_seconds_max=0.1) as replica,
        ):
            router.put(backend, b"on")
            while await replica.get(backend) is None:
                pass
            assert (await replica.read(backend)).served_by == "local"
        with pytest.raises(RuntimeError, match="closed"):
            await replica.get(backend)

    anyio.run(main, backend=backend)


def test_every_waiting_thread_sees_the_next_change_and_none_is_missed(router):
    with ThreadPoolExecutor(3) as pool, router.open_replica("wait/", age_seconds_max=0.1) as replica:
        version = replica.version
        router.put("outside", b"1")
        assert not replica.wait_for_change(timeout_seconds=0.05)
        waiting = [pool.submit(replica.wait_for_change, version) for _ in range(3)]
        router.put("wait/a", b"1")
        assert [each.result(60) for each in waiting] == [True] * 3
        assert replica.get("wait/a") == b"1"
        assert replica.wait_for_change(version, timeout_seconds=0)
        with pytest.raises(TypeError, match="timeout_seconds"):
            replica.wait_for_change(0.5)
        closed = pool.submit(replica.wait_for_change)
        eventually(lambda: replica._inner._updates._signals)
    assert closed.result(60) is False


def test_a_buckets_replica_has_its_codec_and_relative_keys(router):
    bucket = router.bucket("typed/")
    revision = bucket.put("ui/theme", {"dark": True})
    bucket.put("other", 1)
    with bucket.open_replica(Stale(), prefix="ui/") as replica:
        replica.get("ui/theme").clear()
        assert replica.get_all() == replica.get_many(["ui/theme", "ui/absent"]) == {"ui/theme": {"dark": True}}
        reading, version = replica.read("ui/theme"), replica.version
        assert (reading.revision, reading.raw.served_by, replica.get("other")) == (revision, "local", 1)
        bucket.delete("ui/theme", if_unchanged=reading)
        assert replica.wait_for_change(version, timeout_seconds=60)
        assert (replica.get("ui/theme"), replica.size_bytes) == (None, 0)


def test_a_buckets_replica_reads_one_key_without_a_coroutine(router):
    bucket, flags = router.bucket("plain/"), []
    bucket.put("key", 1)
    with bucket.open_replica(Stale()) as replica:
        sys.setprofile(lambda frame, *_: flags.append(frame.f_code.co_flags))
        try:
            values = replica.get("key"), replica.read("key").value
        finally:
            sys.setprofile(None)
    assert values == (1, 1)
    assert not any(each & CO_COROUTINE for each in flags)


def test_the_manuals_feature_flag_example_answers_during_an_outage(cluster, tmp_path, monkeypatch, capsys):
    example = (ROOT / "docs/integrations/replicas.md").read_text().split("```python\n")[1].split("```")[0]
    setup, _, rest = example.partition("\nprint")
    monkeypatch.setenv("SHARDRAFT_ENDPOINT", cluster.endpoint)
    monkeypatch.chdir(tmp_path)
    running, restarted = {}, {}
    exec(setup, running)
    with running["router"], paused(cluster):
        exec("\n".join(line for line in setup.splitlines() if ".put(" not in line), restarted)
        with restarted["router"]:
            eventually(lambda: running["flags"].age_seconds > 1)
            for names in (running, restarted):
                exec(f"print{rest}", names)
                assert capsys.readouterr().out == "True\nFalse\n"


FORKING = """
import os
from shardraft_router.blocking import Stale, open_router
router = open_router()
replica = router.open_replica("fork/", Stale(), age_seconds_max=0.1).open()
if os.fork() == 0:
    router.put("fork/key", b"child")
    while replica.get("fork/key") is None or replica.read("fork/key").served_by != "local":
        pass
    replica.close()
    os._exit(0)
assert os.wait()[1] == 0
while replica.get("fork/key") is None:
    pass
"""


@pytest.mark.slow
def test_a_forked_child_loads_its_own_replica(cluster):
    run_program(cluster, FORKING)


@pytest.mark.slow
def test_a_replica_opens_from_a_learner_serves_through_an_outage_and_catches_up():
    with testing.cluster(hosts=1, learners=(1,)) as cluster, open_router(cluster.endpoints) as writer:
        learner = max(cluster.pids)
        writer.put("flags/a", b"1")
        eventually(lambda: writer.read("flags/a", Bounded(0)).tier == 1)
        cluster.kill(1)
        with open_router(cluster.endpoint_of(learner)) as router, router.open_replica("flags/", Stale()) as flags:
            with pytest.raises(DeadlineExceeded, match=r"policy=Stale\(\)"):
                router.open_replica("flags/", timeout_seconds=1).open()
            cluster.kill(learner)
            assert flags.get("flags/a") == b"1"
            assert flags.read("flags/a").age_seconds > 1
            with pytest.raises((TooStale, DeadlineExceeded)):
                flags.get("flags/a", Bounded(1), timeout_seconds=0.05)
            cluster.restart(1)
            writer.put("flags/a", b"2")
            eventually(lambda: flags.get("flags/a") == b"2" and (flags.age_seconds or 1) < 1)
