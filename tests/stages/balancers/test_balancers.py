"""``make test-balancers``: rolling restarts under load, behind the examples for HAProxy and nginx."""

import http.client
import re
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pytest

from shardraft.tls.authority import Authority
from tests.eventually import eventually
from tests.gateway.access import trusting
from tests.gateway.calling import TIMEOUT_SECONDS, Caller, head
from tests.gateway.test_processes import children_of, running, status_of
from tests.ports import reserve_port
from tests.rules import ROOT

CALLERS = 8


class Gateways:
    """Processes with an HTTP port each. ``commands`` have their arguments, apart from that port."""

    def __init__(self, stack, commands):
        self.ports = [reserve_port() for _ in commands]
        self._stack, self._commands = stack, commands
        self._processes = [self._start(index) for index in range(len(commands))]
        for index in range(len(commands)):
            self._await_ready(index)

    def _start(self, index):
        return self._stack.enter_context(running(*self._commands[index], f"--http=127.0.0.1:{self.ports[index]}"))

    def _await_ready(self, index):
        # Two processes take connections in turn. One that is stopped while it still starts serves none of them.
        call = Caller(self.ports[index])
        eventually(lambda: status_of(call, "/readyz") == status_of(call, "/readyz") == 200, within_seconds=120)

    def restart(self, index):
        self._processes[index].terminate()
        assert self._processes[index].wait(120) == 0
        self._processes[index] = self._start(index)
        self._await_ready(index)

    @contextmanager
    def paused(self, index):
        self._processes[index].send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._processes[index].send_signal(signal.SIGCONT)

    def example(self, name, replacements):
        """Return an example configuration, in which every address is one of these gateways."""
        text = (ROOT / "examples/deploy" / name).read_text()
        text = re.sub(rf".*10\.0\.0\.[{len(self.ports) + 1}-9]:.*\n", "", text)
        text = re.sub(r"10\.0\.0\.(\d):74\d\d", lambda found: f"127.0.0.1:{self.ports[int(found[1]) - 1]}", text)
        for old, new in replacements.items():
            assert old in text, old
            text = text.replace(old, new)
        assert "10.0.0." not in text
        return text


@contextmanager
def proxy(*command, stderr=None):
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=stderr) as process:
        try:
            yield process
        finally:
            process.terminate()


@contextmanager
def load(call, path, *, keeps_alive):
    """Add to a counter from several callers. Every request must succeed, and be counted exactly once."""
    is_over = threading.Event()

    def add():
        count, options = 0, {"context": call.tls} if call.tls else {}
        kind = http.client.HTTPSConnection if call.tls else http.client.HTTPConnection
        with closing(kind("127.0.0.1", call.port, timeout=TIMEOUT_SECONDS, **options)) as connection:
            while not is_over.is_set():
                connection.request("POST", path, headers={} if keeps_alive else {"Connection": "close"})
                response = connection.getresponse()
                assert (response.status, response.read()[:9]) == (200, b'{"value":')
                count += 1
        return count

    before = call("POST", path).json["value"]
    with ThreadPoolExecutor(CALLERS) as pool:
        callers = [pool.submit(add) for _ in range(CALLERS)]
        try:
            yield
        finally:
            is_over.set()
    assert call("POST", path).json["value"] - before - 1 == sum(each.result() for each in callers) > CALLERS


def commands_of(kind, cluster, directory):
    if kind != "host":
        return [[*kind.split(), "--endpoint", cluster.endpoint]] * 3
    addresses = {host: f"127.0.0.1:{reserve_port()}" for host in (1, 2, 3)}
    shared = ["host", "--shards=1", *(f"--peer={host}={address}" for host, address in addresses.items())]
    return [[*shared, f"--id={n}", f"--listen={addresses[n]}", f"--data-dir={directory / str(n)}"] for n in addresses]


@pytest.mark.parametrize("kind", ["gateway", "gateway --processes=2", "host"])
def test_haproxy_loses_no_request_in_a_rolling_restart_and_passes_on_a_disconnect(kind, cluster, tmp_path):
    call, config = Caller(reserve_port()), tmp_path / "haproxy.cfg"
    with ExitStack() as stack:
        gateways = Gateways(stack, [[*each, "--http-drain=5"] for each in commands_of(kind, cluster, tmp_path)])
        config.write_text(gateways.example("haproxy.cfg", {"bind :7480": f"bind 127.0.0.1:{call.port}"}))
        stack.enter_context(proxy("haproxy", "-db", "-f", str(config)))
        eventually(lambda: status_of(call, "/readyz") == 200)
        with load(call, "/v1/add/haproxy", keeps_alive=True):
            for index in range(3):
                gateways.restart(index)
        lock = f"/v1/locks/{call.port}"
        assert call("POST", f"{lock}?ttl=600").status == 200
        with call.connect(head("POST", f"{lock}?ttl=600&wait=600")):
            eventually(lambda: call("GET", lock).json["waiting"] == 1)
        eventually(lambda: call("GET", lock).json["waiting"] == 0)


def test_haproxy_loses_no_request_with_two_gateways_if_each_is_marked_up_before_the_next_stops(cluster, tmp_path):
    call, config, log = Caller(reserve_port()), tmp_path / "haproxy.cfg", tmp_path / "haproxy.log"
    with ExitStack() as stack:
        gateways = Gateways(stack, [["gateway", "--endpoint", cluster.endpoint, "--http-drain=5"]] * 2)
        config.write_text(gateways.example("haproxy.cfg", {"bind :7480": f"bind 127.0.0.1:{call.port}"}))
        stack.enter_context(proxy("haproxy", "-db", "-f", str(config), stderr=stack.enter_context(log.open("w"))))
        eventually(lambda: status_of(call, "/readyz") == 200)
        with load(call, "/v1/add/two-gateways", keeps_alive=True):
            gateways.restart(0)
            eventually(lambda: "gateway-1 is UP" in log.read_text())
            gateways.restart(1)


def nginx_setup(tmp_path):
    """Return a caller of nginx, the path for its configuration, and the replacements for the example."""
    web = Authority.create(tmp_path / "web", "web").issue("nginx", "read", serves=["127.0.0.1"])
    call, config = Caller(reserve_port(), trusting(web)), tmp_path / "nginx.conf"
    replacements = {
        "listen 443": f"listen 127.0.0.1:{call.port}",
        "listen 7443": f"listen 127.0.0.1:{reserve_port()}",
        "/etc/nginx/web": str(web),
        "/run/nginx.pid": str(tmp_path / "nginx.pid"),
        "/var/log/nginx/error.log": "stderr",
    }
    return call, config, replacements


def has_keepalive_to(port):
    """Return whether a connection to ``port`` has a keepalive timer, which the kernel lists as timer 2."""
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
    return any(row[2].endswith(f":{port:04X}") and row[5].startswith("02:") for row in rows)


@pytest.mark.parametrize("name", ["haproxy.cfg", "nginx.conf"])
def test_a_proxy_ends_the_watch_of_a_silent_gateway_but_not_a_longer_wait_for_a_lock(name, cluster, tmp_path):
    if name == "nginx.conf":
        call, config, replacements = nginx_setup(tmp_path)
        replacements["proxy_read_timeout 60s"] = "proxy_read_timeout 3s"
        root, command = "/store", ("nginx", "-g", "daemon off;", "-c")
    else:
        call, config = Caller(reserve_port()), tmp_path / name
        replacements = {"bind :7480": f"bind 127.0.0.1:{call.port}", "server 60s": "server 3s"}
        root, command = "", ("haproxy", "-db", "-f")
    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        gateways = Gateways(stack, [["gateway", "--endpoint", cluster.endpoint]])
        config.write_text(gateways.example(name, replacements))
        stack.enter_context(proxy(*command, str(config)))
        eventually(lambda: status_of(call, f"{root}/readyz") == 200)
        lock, direct = f"/v1/locks/{call.port}", Caller(gateways.ports[0])
        fencing = direct("POST", f"{lock}?ttl=600").json["fencing"]
        waiter = pool.submit(call, "POST", f"{root}{lock}?ttl=600&wait=600")
        eventually(lambda: direct("GET", lock).json["waiting"] == 1)
        eventually(lambda: has_keepalive_to(gateways.ports[0]))
        tcp = call.connect(b"")
        with call.tls.wrap_socket(tcp, server_hostname="127.0.0.1") if call.tls else tcp as stream:
            stream.sendall(head("GET", f"{root}/v1/watch?prefix=silent/"))
            assert stream.recv(4096).startswith(b"HTTP/1.1 200")
            with gateways.paused(0), suppress(ConnectionError):
                while stream.recv(4096):  # This times out unless the proxy ends the stream.
                    pass
        direct("DELETE", f"{lock}?fencing={fencing}")
        assert waiter.result().status == 200


def test_nginx_loses_no_request_if_each_gateway_is_marked_down_first(cluster, tmp_path):
    call, config, replacements = nginx_setup(tmp_path)

    def reload(text):
        former = set(children_of(nginx.pid))
        config.write_text(text)
        subprocess.run(["nginx", "-c", str(config), "-s", "reload"], check=True)
        eventually(lambda: former.isdisjoint(children_of(nginx.pid)))

    with ExitStack() as stack:
        gateways = Gateways(stack, commands_of("gateway", cluster, tmp_path))
        config.write_text(text := gateways.example("nginx.conf", replacements))
        nginx = stack.enter_context(proxy("nginx", "-c", str(config), "-g", "daemon off;"))
        eventually(lambda: status_of(call, "/store/readyz") == 200)
        # A reload itself closes the idle connections of nginx's callers.
        with load(call, "/store/v1/add/nginx", keeps_alive=False):
            for index, port in enumerate(gateways.ports):
                reload(text.replace(f"server 127.0.0.1:{port} ", f"server 127.0.0.1:{port} down "))
                gateways.restart(index)
                reload(text)
