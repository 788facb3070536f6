"""shardraft works beside tools that change the interpreter: truststore, freezegun, threads and second imports."""

import os
import shutil
import subprocess
import sys

import freezegun
import pytest
import truststore

from shardraft import testing
from shardraft.errors import ProtocolError, Unavailable
from shardraft.testing import clusters
from shardraft.tls.authority import Authority
from shardraft.tls.credentials import Credentials
from shardraft.tls.session import TlsSession
from shardraft.tunnel.https import HttpsSession
from shardraft.types import Endpoint
from shardraft_router.blocking import open_router


@pytest.fixture
def with_truststore():
    truststore.inject_into_ssl()
    yield
    truststore.extract_from_ssl()


def exchange(client, server):
    server.open(client.seal(b"hello"))
    client.open(server.seal(b""))
    return server.open(client.seal(b""))


def run(program, *arguments, **variables):
    command = [sys.executable, "-c", program, *arguments]
    ran = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout.strip()


@pytest.mark.parametrize("distrusting", ["host", "client"])
def test_mutual_tls_trusts_only_its_own_cas_under_truststore(with_truststore, tmp_path, monkeypatch, distrusting):
    authority, other = (Authority.create(tmp_path / name, "prod") for name in ("ours", "other"))
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.folder / "ca.crt"))
    host, client = authority.issue("host", "host", host=1), authority.issue("client", "read")
    assert exchange(TlsSession(Credentials(client)), TlsSession(Credentials(host), accepts=True)) == b"hello"
    shutil.copy(other.folder / "ca.crt", authority.folder / distrusting)
    with pytest.raises(ProtocolError, match="signed by a CA that is not in"):
        exchange(TlsSession(Credentials(client)), TlsSession(Credentials(host), accepts=True))


def test_the_https_of_a_tunnel_trusts_the_system_under_truststore(with_truststore, tmp_path, monkeypatch):
    proxy = Credentials(Authority.create(tmp_path, "prod").issue("proxy", "read", serves=["localhost"]), for_http=True)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.crt"))
    assert exchange(HttpsSession(Endpoint("localhost", 443), None), TlsSession(proxy, accepts=True)) == b"hello"


@pytest.mark.slow
def test_a_local_store_works_if_every_process_starts_with_truststore(tmp_path):
    """pip-system-certs has this effect."""
    (tmp_path / "sitecustomize.py").write_text("import truststore\ntruststore.inject_into_ssl()\n")
    program = "import shardraft, sys\nwith shardraft.open_local(sys.argv[1]) as store: print(store.add('key'))"
    path = os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")]))
    assert run(program, tmp_path / "store", PYTHONPATH=path) == "1"


@pytest.mark.slow
@pytest.mark.parametrize("date", ["2020-01-01", "2090-01-01"])
def test_a_tls_cluster_starts_on_a_frozen_clock(date):
    with (
        freezegun.freeze_time(date, tz_offset=9),
        testing.cluster(hosts=1, shards=1, tls=True) as cluster,
        open_router(cluster.endpoints, certificates=cluster.certificates, timeout_seconds=60) as router,
    ):
        assert router.add("key") == 1


@pytest.mark.slow
def test_the_wait_for_a_cluster_ends_on_a_frozen_clock(monkeypatch):
    monkeypatch.setattr(clusters, "WAIT_SECONDS_MAX", 0.01)
    monkeypatch.setattr(clusters, "is_cluster_ready", lambda *_: False)
    with freezegun.freeze_time(), pytest.raises(Unavailable, match="did not get ready"):
        testing.cluster(hosts=1, shards=1).__enter__()


@pytest.mark.slow
def test_threads_can_import_different_parts_at_once():
    program = """
import shardraft, sys
from concurrent.futures import ThreadPoolExecutor
sys.setswitchinterval(0.0001)
names = ["open_router", "open_local", "open_host", "Stale", "JSON"]
print(len(list(ThreadPoolExecutor(5).map(lambda name: getattr(shardraft, name), names))))
"""
    assert run(program) == "5"


@pytest.mark.parametrize(
    "statement",
    [
        "from shardraft_router import Change",
        "from shardraft_router import blocking",
        *(
            pytest.param(f"from shardraft import {name}", marks=pytest.mark.slow)
            for name in ("open_router", "open_local", "open_host", "gateway")
        ),
    ],
)
def test_a_package_that_imports_its_modules_is_locked_before_them(statement):
    """Otherwise two threads could take the import locks in opposite orders."""
    program = """
import sys
from importlib._bootstrap import _module_locks

class Finder:
    def find_spec(self, name, *_):
        if name in ("shardraft.requests", "shardraft_router.core", "shardraft_router.blocking"):
            print(*(locked for locked in _module_locks if locked.startswith(f"{name}.")))

sys.meta_path.insert(0, Finder())
"""
    assert run(program + statement) == ""


@pytest.mark.slow
def test_both_clients_work_after_a_second_import():
    program = """
import sys
from unittest import mock
sys.modules.pop("typing", None)  # Some versions of Python have not imported it at this point.
with mock.patch.dict(sys.modules):
    import shardraft_router.blocking, shardraft_router.shared_router
import anyio, shardraft
from shardraft_router.blocking import Conflict, open_router

async def read():
    async with shardraft.open_router(sys.argv[1], timeout_seconds=60) as router:
        return await router.get("key")

with open_router(sys.argv[1], timeout_seconds=60) as router:
    for _ in range(20):  # The first calls do not take the fast path.
        router.put("key", b"value")
    try:
        router.put("key", b"other", if_absent=True)
    except Conflict:
        print(anyio.run(read), anyio.run(read, backend="trio"))
"""
    with testing.cluster(hosts=1, shards=1) as cluster:
        assert run(program, cluster.endpoint) == "b'value' b'value'"
