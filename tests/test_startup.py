"""The entry points that short programs use import only what they need, because imports dominate their CPU time."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

import shardraft
import shardraft_router
from shardraft import testing

THIRD_PARTY = {"attr", "attrs", "capnp"}
"""The only libraries that a blocking client imports. pycapnp itself imports asyncio, and with it ssl."""
UNUSED = (
    *(f"shardraft.{name}" for name in ("admin", "placement", "host", "raft", "learner", "server", "transport")),
    *(f"shardraft.{name}" for name in ("gateway", "sim", "storage.store", "tls.authority", "tunnel.websocket")),
    *(f"shardraft_router.{name}" for name in ("admin", "machine", "core.machines", "runtime.async_driver")),
    "importlib.resources",
)
REPORT = """
import sys, sysconfig
installed = sysconfig.get_path("purelib"), sysconfig.get_path("platlib")
for name in sys.modules.keys() - before:
    print(name, str(getattr(sys.modules[name], "__file__", "")).startswith(installed), file=sys.stderr)
"""


def unexpected_imports(program: str, libraries: set[str] = THIRD_PARTY) -> list[str]:
    """Run ``program``, and return the libraries beyond ``libraries`` and the ``UNUSED`` modules that it imported."""
    text = f"import sys\nbefore = set(sys.modules)\n{program}\n{REPORT}"
    ran = subprocess.run([sys.executable, "-c", text], capture_output=True, text=True, timeout=120, check=False)
    assert ran.returncode == 0, ran.stderr
    modules = dict(line.split() for line in ran.stderr.splitlines())
    found = {name.partition(".")[0] for name, is_installed in modules.items() if is_installed == "True"}
    found -= {*libraries, "shardraft", "shardraft_router", "shardraft__mypyc"}
    return sorted(found | (modules.keys() & UNUSED))


@pytest.mark.slow
def test_the_blocking_client() -> None:
    assert unexpected_imports("import shardraft_router.blocking") == []


@pytest.mark.slow
def test_the_async_client_is_found_to_import_more() -> None:
    found = unexpected_imports("from shardraft_router import open_router")
    assert {"anyio", "shardraft_router.runtime.async_driver"} <= set(found)


def test_the_common_errors() -> None:
    assert unexpected_imports("from shardraft import Conflict, ShardraftError", set()) == []


def test_policies_operations_and_codecs_are_exported_by_both_packages() -> None:
    policies = ("ReadPolicy", "Linearizable", "Stale", "Bounded", "Causal", "AtLeast")
    for name in (*policies, "Put", "Delete", "Keep", "UNCONDITIONAL", "Codec", "BYTES", "JSON", "TEXT"):
        assert getattr(shardraft, name) is getattr(shardraft_router, name)


@pytest.mark.slow
def test_the_data_commands(tmp_path: Path) -> None:
    def imported_by(*commands):
        program = f"""
import os
from shardraft.cli.common import explaining
from shardraft.cli import main
explaining.EXPLAIN_AFTER_SECONDS = 600  # A command that waits imports the diagnosis.
os.chdir({str(tmp_path)!r})
errors, sys.stderr = sys.stderr, sys.stdout
for command in {commands!r}:
    assert main.run([*command.split(), "--endpoint", {cluster.endpoints[0]!r}]) == 0
sys.stderr = errors
"""
        return unexpected_imports(program, THIRD_PARTY | {"click"})

    with testing.cluster(hosts=1, shards=1) as cluster:
        listings = "scan", "scan --count", "watch --follow --limit 1", "export keys.jsonl"
        assert imported_by("put key 1", "add key", "get key", *listings, "delete key", "delete --prefix / --yes") == []
        assert not {"trio", "rich"} & set(imported_by("import keys.jsonl"))


@pytest.mark.slow
def test_a_program_that_opens_an_existing_local_store(tmp_path: Path) -> None:
    program = f"import shardraft\nwith shardraft.open_local({str(tmp_path)!r}) as store: store.get('key')"
    unexpected_imports(program)  # The first start also chooses a port.
    assert unexpected_imports(program) == []
