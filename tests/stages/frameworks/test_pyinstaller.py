"""A client that is frozen with PyInstaller works without options. ``make test-frameworks`` runs this file."""

import subprocess
import sys

import pytest

import shardraft
from shardraft import testing

PROGRAM = """
import asyncio, sys
import shardraft
from shardraft_router.blocking import open_router

options = {"certificates": sys.argv[2], "timeout_seconds": 60}

async def read():
    async with shardraft.open_router(sys.argv[1], **options) as router:
        return await router.bucket("b/", shardraft.JSON).get("key")

with open_router(sys.argv[1], **options) as router:
    router.bucket("b/", shardraft.JSON).put("key", [1])
print(asyncio.run(read()), shardraft.build())
"""
UNUSED = ("numpy", "matplotlib", "pytest", "_pytest", "setuptools", "rich", "pygments", "gevent", "IPython", "tkinter")
"""Leaving these out only makes the build faster."""


@pytest.mark.timeout(900)
def test_a_frozen_client_writes_and_reads_over_tls(tmp_path):
    (tmp_path / "client.py").write_text(PROGRAM)
    excluded = [f"--exclude-module={name}" for name in UNUSED]
    subprocess.run([sys.executable, "-m", "PyInstaller", "client.py", *excluded], cwd=tmp_path, check=True)
    with testing.cluster(hosts=1, tls=True) as cluster:
        command = [tmp_path / "dist" / "client" / "client", cluster.endpoint, cluster.certificates]
        assert subprocess.check_output(command, cwd=tmp_path, text=True) == f"[1] {shardraft.build()}\n"
