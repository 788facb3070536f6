"""Memory, descriptors and disk space level off under ``churn``: ``make test-soak``, for MINUTES (default 30).

The budgets are so small that they fill during the first third of the run. The last third is then compared with the
second. The process "client" is this test, with its long-lived router.
"""

import asyncio
import os
import re
import time
from contextlib import suppress
from pathlib import Path
from statistics import median

import pytest

from bench.harness.process import cpu_seconds
from shardraft_router import open_router
from tests.process.churn import Churn
from tests.process.cluster import process_cluster

MINUTES_MIN = 3
"""The budgets take a minute to fill, so a shorter run is extended to this length."""
SECONDS = 60 * max(float(os.environ.get("MINUTES") or 30), MINUTES_MIN)
ROWS = 15
MIB = 1 << 20
GROWTH_MAX = {"memory MiB": 2, "descriptors": 3, "disk MiB": 2}
"""By how much the median of each resource may rise from the second third of the run to the last."""
ERROR_SHARE_MAX = 0.01

BUDGETS = """
[limits]
log_bytes_max = 262144
host_log_cache_bytes_max = 524288
history_bytes_max = 65536
host_history_bytes_max = 262144
past_bytes_max = 65536
write_buffer_bytes_max = 524288
flush_age_ms_max = 5000
session_timeout_ms = 61000
session_idle_ms_min = 61000
"""


def disk_bytes(directory):
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                total += 512 * Path(parent, name).stat().st_blocks
    return total


def measure(pids, directories):
    """Return the use of each resource by each process. Memory excludes mapped files, which the kernel can evict."""
    sample = {}
    for name, pid in pids.items():
        status = Path(f"/proc/{pid}/status").read_text()
        sample["memory MiB", name] = sum(map(int, re.findall(r"(?:RssAnon|VmSwap):\s+(\d+)", status))) / 1024
    sample |= {("descriptors", name): len(list(Path(f"/proc/{pid}/fd").iterdir())) for name, pid in pids.items()}
    return sample | {("disk MiB", name): disk_bytes(directory) / MIB for name, directory in directories.items()}


def medians(samples):
    return {column: median(sample[column] for sample in samples) for column in samples[0]}


def print_header(columns):
    resources = [resource for resource, _ in columns]
    print("\n" + " " * 24 + "".join(f" {name} ".center(7 * resources.count(name), "-") for name in GROWTH_MAX))
    print("minute operations cores " + "".join(f"{name:>7}" for _, name in columns))


async def record_rows(cluster, churn, began):
    """Sample each second, and print and return the medians of ``ROWS`` equal periods."""
    pids = {host: process.pid for host, process in cluster.processes.items()} | {"client": os.getpid()}
    directories = {host: process.data_dir for host, process in cluster.processes.items()}
    print_header(measure(pids, directories))
    rows, period = [], SECONDS / ROWS
    for number in range(1, ROWS + 1):
        samples, used = [], sum(map(cpu_seconds, pids.values()))
        while not samples or time.monotonic() < began + number * period:
            for host, process in cluster.processes.items():
                assert process.runs, f"process {host} has exited: {process.events}"
                del process.events[:-20]  # The collected logs would count as the client's memory.
            samples.append(measure(pids, directories))
            await asyncio.sleep(0.93)  # Not a whole second, which would always meet the same phase of the load.
        rows.append(medians(samples))
        cores = (sum(map(cpu_seconds, pids.values())) - used) / period
        figures = "".join(f"{value:7.1f}" for value in rows[-1].values())
        print(f"{number * period / 60:6.1f} {churn.completed.total():10} {cores:5.2f} {figures}", flush=True)
    return rows


async def soak(cluster):
    endpoint, began = ",".join(cluster.voter_endpoints), time.monotonic()
    async with open_router(endpoint) as router, asyncio.TaskGroup() as tasks:
        churn = Churn(router, endpoint)
        tasks.create_task(churn.run(began + SECONDS))
        return churn, await record_rows(cluster, churn, began)


@pytest.mark.timeout(SECONDS + 600)
def test_memory_descriptors_and_disk_level_off(tmp_path):
    with process_cluster(tmp_path, learners={101: (1, 2)}, limits=BUDGETS) as cluster:
        churn, rows = asyncio.run(soak(cluster))
        cluster.wait_until_ready()
    print(f"completed: {dict(churn.completed)}; {len(churn.errors)} failed", *churn.errors[:10], sep="\n")
    assert len(churn.completed) == len(churn.rates)
    assert len(churn.errors) <= ERROR_SHARE_MAX * churn.completed.total()
    second, last = medians(rows[ROWS // 3 : -ROWS // 3]), medians(rows[-ROWS // 3 :])
    growing = [
        f"{resource} of process {name} rose from {second[resource, name]:.1f} to {value:.1f}"
        for (resource, name), value in last.items()
        if value > second[resource, name] + GROWTH_MAX[resource]
    ]
    assert not growing
