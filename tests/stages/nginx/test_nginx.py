"""``make test-nginx``: real clusters behind examples/deploy/nginx.conf."""

import http.client
import json
import os
import signal
import ssl
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import anyio
import pytest

from bench.proxied_cluster import HOSTS, LEARNER, ProxiedCluster
from shardraft.gateway import Gateway
from shardraft.requests import StatusReply
from shardraft.types import Endpoint
from shardraft_router import PermissionDenied, Stale, blocking, open_router
from tests.eventually import eventually
from tests.gateway.calling import Response, served


def wait_for(condition):
    return eventually(condition, within_seconds=120)


def https(port, ca, certificate=None):
    context = ssl.create_default_context(cafile=ca)
    if certificate:
        context.load_cert_chain(certificate / "tls.crt", certificate / "tls.key")

    def call(method, path, body=None, **headers):
        with closing(http.client.HTTPSConnection("127.0.0.1", port, context=context, timeout=120)) as connection:
            connection.request(method, path, body, headers)
            with connection.getresponse() as response:
                is_stream = response.headers.get_content_type() == "text/event-stream"
                return Response(
                    response.status, response.headers, response.readline() if is_stream else response.read()
                )

    return call


def answering(router):
    return {each.host for each in router.status(timeout_seconds=5) if isinstance(each, StatusReply)}


def remote_ports(pid):
    """The remote ports of the process's TCP connections."""
    sockets = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(OSError):
            sockets.add(os.readlink(descriptor))
    rows = [line.split() for line in Path(f"/proc/{pid}/net/tcp").read_text().splitlines()[1:]]
    return {int(row[2].partition(":")[2], 16) for row in rows if f"socket:[{row[9]}]" in sockets}


class Writers:
    """Each client writes numbered keys and a counter, which would show a write that was applied twice."""

    def __init__(self, url, certificates):
        self.counts = {"blocking": 0, "trio": 0, "asyncio": 0}
        self._options = {"endpoints": url, "certificates": certificates, "timeout_seconds": 60}
        self._stop = threading.Event()
        self._pool = ThreadPoolExecutor(3)
        self._futures = [self._pool.submit(anyio.run, self._write, name, backend=name) for name in ("trio", "asyncio")]
        self._futures.append(self._pool.submit(self._write_blocking, "blocking"))

    async def _write(self, name):
        async with open_router(**self._options) as router:
            while not self._stop.is_set():
                await router.put(f"shop/keys/{name}/{self.counts[name]}", name.encode())
                assert await router.add(f"shop/count/{name}", 1) == self.counts[name] + 1
                self.counts[name] += 1

    def _write_blocking(self, name):
        with blocking.open_router(**self._options) as router:
            while not self._stop.is_set():
                router.put(f"shop/keys/{name}/{self.counts[name]}", name.encode())
                assert router.add(f"shop/count/{name}", 1) == self.counts[name] + 1
                self.counts[name] += 1

    def wait_for_progress(self):
        before = dict(self.counts)
        wait_for(lambda: all(self.counts[name] > count + 30 for name, count in before.items()))

    def close(self):
        self._stop.set()
        self._pool.shutdown()
        for future in self._futures:
            future.result()


@pytest.fixture(scope="class")
def cluster(request, tmp_path_factory):
    with (
        closing(ProxiedCluster(tmp_path_factory.mktemp("nginx"), tls=request.cls.tls)) as cluster,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setenv("SSL_CERT_FILE", str(cluster.web_ca))
        cluster.start_nginx()
        # The cluster without TLS is founded through the gateway of one of its own hosts.
        cluster.start_hosts("--shards=3", "--via", cluster.url if request.cls.tls else f"http://{cluster.gateways[1]}")
        cluster.admin = cluster.authority.issue("admin", "admin") if request.cls.tls else False
        with blocking.open_router(cluster.url, certificates=cluster.admin, timeout_seconds=60) as cluster.router:
            wait_for(lambda: cluster.processes.check() or answering(cluster.router) == set(HOSTS))
            yield cluster


class TestWithRoles:
    tls = True

    def test_roles_apply_in_the_tunnel(self, cluster):
        for role, key in (("read", "shop/key"), ("write", "other/key")):
            folder = cluster.authority.issue(role, role, prefix=b"shop/")
            with blocking.open_router(cluster.url, certificates=folder, timeout_seconds=60) as router:
                assert router.get("shop/key") is None
                with pytest.raises(PermissionDenied):
                    router.put(key, b"")
        with blocking.open_router(cluster.url, certificates=False) as anonymous:
            wait_for(lambda: "gateway requires TLS" in str(anonymous.status()[0].error))
            wait_for(lambda: "port requires TLS" in str(anonymous.status_of(cluster.addresses[1]).error))

    def test_rest_and_the_page_need_passthrough_and_a_certificate(self, cluster):
        shop = cluster.authority.issue("rest", "write", prefix=b"shop/")
        call = https(cluster.passthrough_port, shop / "ca.crt", shop)
        assert call("PUT", "/v1/kv/shop/rest", b"1").status == 200
        assert call("PUT", "/v1/kv/other", b"1").status == 403
        for path in ("/v1/kv/shop/rest", "/ui/"):
            assert call("GET", path).status == 200
            assert https(cluster.passthrough_port, shop / "ca.crt")("GET", path).status == 403
            assert https(cluster.port, cluster.web_ca)("GET", "/store" + path).status == 403

    def test_nothing_is_lost_when_the_leader_is_killed_and_nginx_restarts(self, cluster):
        router, processes = cluster.router, cluster.processes
        cluster.start("learner", LEARNER, "--via", cluster.url, *(f"--parent={cluster.addresses[n]}" for n in HOSTS))
        wait_for(lambda: LEARNER in answering(router))
        shop = cluster.authority.issue("shop", "write", prefix=b"shop/")
        with router.watch(prefix="shop/keys/") as changes:
            with closing(Writers(cluster.url, shop)) as writers:
                writers.wait_for_progress()
                self.check_no_direct_connections(cluster)
                leader = wait_for(lambda: router.admin.view().shards[0].leader)
                processes.kill(f"host-{leader}")
                writers.wait_for_progress()
                processes.kill("nginx")
                processes.start_again("nginx")
                writers.wait_for_progress()
            written = {
                f"shop/keys/{name}/{n}".encode(): name.encode()
                for name, count in writers.counts.items()
                for n in range(count)
            }
            assert {changes.next(timeout_seconds=60).key for _ in written} == set(written)
        processes.start_again(f"host-{leader}")
        wait_for(lambda: answering(router) == {*HOSTS, LEARNER})
        assert dict(router.scan(prefix="shop/keys/")) == written
        router.prefer(cluster.addresses[LEARNER])
        for key, value in written.items():
            wait_for(lambda key=key, value=value: (read := router.read(key, Stale())).tier == 1 and read.value == value)

    def check_no_direct_connections(self, cluster):
        ports = {member: Endpoint.of(address).port for member, address in cluster.addresses.items()}
        pids = {host: cluster.processes.pid_of(f"host-{host}") for host in HOSTS}
        for member, pid in {**pids, LEARNER: cluster.processes.pid_of(f"learner-{LEARNER}"), 0: os.getpid()}.items():
            found = remote_ports(pid)
            assert cluster.port in found
            assert not found & {port for other, port in ports.items() if other != member}

    def test_a_host_joins_and_commands_work(self, cluster, tmp_path):
        cluster.router.admin.switch_planner(on=False)  # Its moves would conflict with the replacement below.
        cluster.start("host", 4, "--via", cluster.url, "--join", cluster.addresses[1])
        wait_for(lambda: 4 in answering(cluster.router))
        environment = {**os.environ, "SHARDRAFT_ENDPOINT": cluster.url, "SHARDRAFT_CERTIFICATES": str(cluster.admin)}
        for command in ("member replace --host 3 --by 4", "lock job -- true", "backup file", "hosts --json"):
            arguments = [sys.executable, "-m", "shardraft", *command.split()]
            ran = subprocess.run(arguments, env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=180)
            assert ran.returncode == 0, (command, ran.stderr)
        assert json.loads(ran.stdout)


def test_the_allow_list_applies_while_hosts_still_accept_plain_text(tmp_path):
    with closing(ProxiedCluster(tmp_path, tls=True)) as cluster:
        host, admin = cluster.addresses[1], cluster.authority.issue("admin", "admin")
        cluster.start("host", 1, f"--peer=1={host}", "--shards=1", "--tls=prefer")
        # Each member's own port can stand in for the proxy on its machine.
        cluster.start("learner", LEARNER, f"--parent={host}", f"--via=http://{{host}}:{Endpoint.of(host).port}")
        with (
            served(Gateway(host, tunnel=True, certificates=admin)) as call,
            blocking.open_router(f"http://127.0.0.1:{call.port}", certificates=admin) as router,
        ):
            wait_for(lambda: "allow-list" in str(router.status_of(cluster.addresses[LEARNER]).error))


class TestWithoutTls:
    tls = False

    @pytest.fixture
    def call(self, cluster):
        call = https(cluster.port, cluster.web_ca)
        wait_for(lambda: all(call("GET", "/store/readyz").status == 200 for _ in HOSTS))
        return call

    def test_keys_values_and_origins_pass_unchanged(self, cluster, call):
        origin, value = f"https://127.0.0.1:{cluster.port}", bytes(1 << 20)
        keys = {"a//b": b"a//b", "c/%2E%2E/d": b"c/../d", "e%2F%2Ff%3F%25%FF": b"e//f?%\xff"}
        for path, key in keys.items():
            assert call("PUT", f"/store/v1/kv/{path}", value, Origin=origin).status == 200
            assert cluster.router.get(key) == value
        assert call("PUT", "/store/v1/kv/a", b"", Origin="https://other.example").status == 403
        assert call("GET", "/store/v1/watch").body == b"event: ready\n"

    def test_the_page_is_served_below_the_sub_path(self, call):
        assert call("GET", "/store/ui/").headers.get_content_type() == "text/html"

    def test_a_lock_wait_and_an_idle_tunnel_outlast_the_default_timeout_of_nginx(self, cluster, call):
        assert call("POST", "/store/v1/locks/job?ttl=65").status == 200
        assert call("POST", "/store/v1/locks/job?wait=110").status == 200
        assert "while proxying upgraded connection" not in "".join(
            line for line in cluster.processes.log_path("nginx").read_text().splitlines() if "timed out" in line
        )

    def test_a_new_client_gets_past_a_hung_host(self, cluster):
        pid = cluster.processes.pid_of("host-1")
        os.kill(pid, signal.SIGSTOP)
        try:
            with blocking.open_router(cluster.url, certificates=False, timeout_seconds=60) as router:
                assert router.add("hung", 1) == 1
        finally:
            os.kill(pid, signal.SIGCONT)
        wait_for(lambda: answering(cluster.router) == set(HOSTS))

    def test_a_lost_majority_is_recovered_through_the_url(self, cluster):
        cluster.router.put("before", b"1")
        cluster.router.prefer(cluster.addresses[1])
        wait_for(lambda: cluster.router.read("before", Stale()).value)
        for host in (2, 3):
            cluster.processes.kill(f"host-{host}")
        with blocking.open_router(cluster.url, certificates=False, timeout_seconds=60) as router:
            wait_for(lambda: answering(router) == {1} and not any(each.leader for each in router.admin.view().shards))
            router.admin.recover([2, 3])
            assert router.get("before") == b"1"
