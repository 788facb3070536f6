"""This version's client and commands at a cluster of 0.11.0 that does not use ``LEVEL_MIN`` yet."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial

import pytest

from shardraft.cli.main import run
from shardraft.levels import LEVEL_MIN
from shardraft_router.blocking import DeadlineExceeded, Stale, Unimplemented, open_router
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster
from tests.upgrade.conftest import run_command, versions

pytestmark = pytest.mark.slow

LEARNER = 101
KEYS = [b"key/%d" % number for number in range(8)]


@pytest.fixture
def cluster(tmp_path, released):
    cluster = ProcessCluster(tmp_path, shards=2, learners={LEARNER: (1,)})
    for process in cluster.processes.values():
        process.source_tree = released
    yield cluster
    cluster.destroy()


def enter(manager):
    with manager:
        pass


def calls_of(router):
    """Return one call of each kind that reads or writes."""
    return [
        partial(router.put, KEYS[0], b""),
        partial(router.get, KEYS[0]),
        partial(router.read, KEYS[0], policy=Stale()),
        partial(router.get_many, KEYS),
        partial(router.add, "counter", 1),
        partial(router.count, prefix="key/"),
        partial(router.transact, lambda transaction: [transaction.put(key, b"") for key in KEYS]),
        partial(router.transact, lambda transaction: transaction.get(KEYS[0])),
        lambda: list(router.scan(prefix="key/")),
        lambda: enter(router.lock("job", ttl_seconds=60)),
        lambda: enter(router.follow(prefix="key/")),
        lambda: enter(router.open_replica(prefix="key/")),
    ]


@versions("0.11.0")
def test_calls_at_a_held_cluster_name_the_remedy_and_work_after_it(cluster, tmp_path):
    for host in cluster.hosts:
        cluster.processes[host].more_arguments = (f"--hold-feature-level={LEVEL_MIN - 1}",)
    cluster.start()
    cluster.wait_until_ready()
    target = ("--endpoint", cluster.voter_endpoints[0], "--timeout=60")
    with open_router(cluster.voter_endpoints, timeout_seconds=60) as router:
        for call in calls_of(router):
            with pytest.raises(Unimplemented, match="shardraft level --release"):
                call()
        assert "level --release" in run_command(None, "export", tmp_path / "keys.jsonl", *target, expected=1)
        assert not (tmp_path / "keys.jsonl").exists()
        assert f"held at {LEVEL_MIN - 1}" in run_command(None, "level", *target)
        assert f"feature level {LEVEL_MIN - 1} is in use" in run_command(None, "status", *target)
        eventually(lambda: run(["health", *target]) == 0, within_seconds=60)  # A change of leader shows for a moment.

        run_command(None, "level", "--release", *target)
        for call in calls_of(router):
            call()
        assert router.get_many(KEYS) == dict.fromkeys(KEYS, b"")


@versions("0.11.0")
def test_a_program_that_starts_before_the_last_founder_waits_for_it(cluster):
    cluster.start(1, 2)
    eventually(lambda: cluster.status(1) and cluster.status(2), within_seconds=60)
    assert cluster.status(1).level.in_use < LEVEL_MIN
    with ExitStack() as stack:
        router = stack.enter_context(open_router(cluster.voter_endpoints, timeout_seconds=60))
        put = stack.enter_context(ThreadPoolExecutor()).submit(router.put, KEYS[0], b"early")
        for seconds in (3, 20):  # On a busy machine, a short timeout may end before any reply.
            with pytest.raises(DeadlineExceeded) as raised:
                router.get(KEYS[0], timeout_seconds=seconds)
            if "is starting" in str(raised.value):
                break
        raised.match("is starting")
        cluster.start(3)
        put.result()
        assert router.get(KEYS[0]) == b"early"
