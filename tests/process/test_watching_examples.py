"""The configuration service and the job queue of ``examples/``, while their processes and the hosts are killed."""

from __future__ import annotations

import json
import os
import select
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from shardraft.testing import BlockingCluster, cluster
from shardraft_router.blocking import open_router
from tests.eventually import eventually

pytestmark = pytest.mark.slow

EXAMPLES = Path(__file__).parents[2] / "examples"
SECONDS_MAX = 90


@contextmanager
def running(hosts: BlockingCluster, name: str, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run an example during the body, and kill it with SIGKILL on exit."""
    command = [sys.executable, str(EXAMPLES / name), *arguments]
    environment = {**os.environ, "SHARDRAFT_ENDPOINT": ",".join(hosts.endpoints)}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, bufsize=0) as process:
        try:
            yield process
        finally:
            process.kill()


def run(hosts: BlockingCluster, name: str, *arguments: str) -> None:
    with running(hosts, name, *arguments) as process:
        assert process.wait(SECONDS_MAX) == 0


def next_line(*processes: subprocess.Popen[bytes]) -> str:
    ready = select.select([process.stdout for process in processes if process.stdout], [], [], SECONDS_MAX)[0]
    assert ready, "nothing was printed"
    line = ready[0].readline()
    assert line, "the program ended"
    return line.decode().strip()


def test_a_service_has_its_configuration_after_all_hosts_and_itself_were_killed() -> None:
    with cluster(hosts=3, shards=1) as hosts:
        with running(hosts, "configuration.py", "serve") as service:
            assert json.loads(next_line(service)) == {}
            run(hosts, "configuration.py", "set", "colour=red", "workers=8")
            assert json.loads(next_line(service)) == {"colour": "red", "workers": "8"}
            for host in (1, 2, 3):
                hosts.kill(host)
                hosts.restart(host)
            run(hosts, "configuration.py", "set", "colour=green", "workers=")
            assert json.loads(next_line(service)) == {"colour": "green"}
        with running(hosts, "configuration.py", "serve") as service:
            while json.loads(next_line(service)) != {"colour": "green"}:  # The first listing may be stale.
                pass


@pytest.mark.nightly
def test_each_job_is_finished_once_although_its_worker_and_the_leader_are_killed() -> None:
    with cluster(hosts=3, shards=1) as hosts:
        run(hosts, "job_queue.py", "submit", *"abcdefgh")
        with running(hosts, "job_queue.py", "work", "1000") as doomed:
            assert next_line(doomed).startswith("started ")
        with (
            running(hosts, "job_queue.py", "work", "0") as one,
            running(hosts, "job_queue.py", "work", "0") as other,
            open_router(hosts.endpoints, timeout_seconds=60) as router,
        ):
            next_line(one, other)
            hosts.kill_leader()
            eventually(lambda: router.count(prefix="{jobs}/") == 0, within_seconds=SECONDS_MAX)
            assert b"".join(sorted(value for _, value in router.scan(prefix="results/"))) == b"ABCDEFGH"
