"""Test clusters and local stores on macOS. GitHub also runs this file on a real Mac."""

import ctypes
import re
import shutil
from pathlib import Path

from shardraft import open_local, testing


def check_a_test_cluster_leaves_no_named_semaphore():
    with testing.cluster() as cluster:
        headers = b"\0".join(path.read_bytes()[:256] for path in cluster.data_dir.rglob("lock.mdb"))
        names = re.findall(rb"/MDB[rw][!-~]+", headers)
        assert len(names) == 6
        cluster.restart(1)
        cluster.kill(2)
        shutil.rmtree(cluster.data_dir / "host-2")
    assert [name for name in names if ctypes.CDLL(None).sem_unlink(name) == 0] == []


def check_a_local_store_with_a_long_path_keeps_its_data():
    for count in (1, 2):
        with open_local(Path("long" * 30), timeout_seconds=60) as store:
            assert store.add("count") == count
