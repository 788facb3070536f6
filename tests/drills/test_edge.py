"""Takes two tiers of learners with TLS, gateways and programs through an outage, a restart and a restore."""

from __future__ import annotations

import http.client
import json
import shutil
import ssl
import subprocess
from contextlib import ExitStack, closing, suppress

import pytest

from shardraft.errors import ShardraftError
from shardraft.local.layout import LOOPBACK, SHARDRAFT
from shardraft.tls.authority import Authority
from shardraft_router import Bounded, Stale
from shardraft_router.blocking import open_router
from tests.drills.drill import SECONDS_MAX, cleared, commands_in, drill, printed_findings, reported
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster, free_endpoint

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

UPPER, LOWER, SEPARATE = 101, 201, "separate"
KEY = "flags/a"


class Edge:
    """Three hosts, two tiers of learners with their own gateways, and a separate gateway at the lower learner."""

    def __init__(self, directory, stack):
        self.directory, self.stack = directory, stack
        self.cluster = ProcessCluster(directory, shards=2, learners={UPPER: [1, 2], LOWER: [UPPER]})
        stack.callback(self.cluster.destroy)
        self.processes = self.cluster.processes
        self.endpoints = {host: str(endpoint) for host, endpoint in self.cluster.endpoints.items()}
        self.http = {each: free_endpoint() for each in (UPPER, LOWER, SEPARATE)}
        authority = Authority.create(directory / "ca", "prod")
        self.admin = authority.issue("ops", "admin")
        self.serving = authority.issue("gateway", "write", serves=[LOOPBACK])
        for host, process in self.processes.items():
            role = "learner" if host in self.http else "host"
            process.more_arguments = ("--certificates", str(authority.issue(f"{role}-{host}", role, host=host)))
            if host in self.http:
                process.more_arguments += ("--http", str(self.http[host]), "--http-certificates", str(self.serving))
        self.gateway = None

    def restart_gateway(self):
        if self.gateway is not None:
            self.gateway.terminate()
            self.gateway.wait()
        options = ["--endpoint", self.endpoints[LOWER], "--http", str(self.http[SEPARATE])]
        command = [*SHARDRAFT, "gateway", *options, "--certificates", self.serving]
        self.gateway = self.stack.enter_context(subprocess.Popen(command))
        self.stack.callback(self.gateway.terminate)

    def program(self, *hosts):
        endpoints = [self.endpoints[host] for host in hosts]
        return self.stack.enter_context(open_router(endpoints, certificates=self.admin, timeout_seconds=60))

    def run(self, *arguments, at=None):
        target = [] if at is None else ["--endpoint", self.endpoints[at], "--certificates", self.admin]
        done = subprocess.run(
            [*SHARDRAFT, *arguments, *target], cwd=self.directory, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def fetch(self, gateway, path):
        context = ssl.create_default_context(cafile=self.admin / "ca.crt")
        context.load_cert_chain(self.admin / "tls.crt", self.admin / "tls.key")
        connection = http.client.HTTPSConnection(str(self.http[gateway]), context=context, timeout=60)
        with suppress(OSError), closing(connection):
            connection.request("GET", path)
            with connection.getresponse() as response:
                return response.status, response.read().decode()
        return 0, ""

    def await_response(self, gateway, path, status, text):
        def matches():
            found_status, body = self.fetch(gateway, path)
            return found_status == status and text in body

        eventually(matches, within_seconds=SECONDS_MAX)

    def await_gateways(self, value, *, status=200, text="ready"):
        for gateway in self.http:
            self.await_response(gateway, f"/v1/kv/{KEY}?policy=stale", 200, value)
            self.await_response(gateway, "/readyz", status, text)

    def stop(self, *hosts):
        assert [self.processes[host].stop() for host in hosts] == [0] * len(hosts)

    def empty(self, learner):
        self.stop(learner)
        shutil.rmtree(self.processes[learner].data_dir)
        self.cluster.start(learner)


@pytest.fixture
def edge(tmp_path):
    with ExitStack() as stack:
        yield Edge(tmp_path, stack)


def lose_the_voters(edge):
    """Leave a write that only the upper learner has: neither the backup nor the lower learner."""
    edge.cluster.start()
    edge.restart_gateway()
    writer = edge.program(1, 2, 3)
    writer.put(KEY, b"saved")
    edge.run("backup", "nightly.backup", at=1)
    edge.await_gateways("saved")
    edge.stop(LOWER)
    writer.put(KEY, b"newest")
    writer.close()
    edge.await_response(UPPER, f"/v1/kv/{KEY}?policy=stale", 200, "newest")
    with edge.program(UPPER) as running:
        assert running.read(KEY, Bounded(300)).value == b"newest"
        for host in edge.cluster.hosts:
            edge.processes[host].kill()
        assert running.read(KEY, Stale()).value == b"newest"
    edge.await_response(UPPER, "/readyz", 200, "learner 101 has no parent")


def restart_the_edge(edge):
    edge.stop(UPPER)
    edge.cluster.start(LOWER, UPPER)
    edge.restart_gateway()
    edge.await_gateways("newest")
    assert [each["child"] for each in json.loads(edge.run("tree", "--json", at=UPPER))["tree"]] == [UPPER, LOWER]


def restore_the_hosts(edge):
    ticket = []
    for host in edge.cluster.hosts:
        directory = edge.processes[host].data_dir
        shutil.rmtree(directory)
        output = edge.run("restore", "nightly.backup", "--id", str(host), "--data-dir", directory, "--json", *ticket)
        ticket = ["--ticket", json.loads(output)["ticket"]]
    edge.cluster.start(*edge.cluster.hosts)


@drill("learner-stranded")
def test_the_edge_survives_an_outage_a_restart_and_a_restore(edge, caplog):
    lose_the_voters(edge)
    restart_the_edge(edge)
    running = edge.program(1, 2, 3, LOWER)
    assert running.read(KEY, Stale()).value == b"newest"

    restore_the_hosts(edge)
    edge.await_gateways("newest", status=503, text="start each stranded learner on an empty data directory")
    eventually(lambda: running.read(KEY, Stale()).value == b"newest" and "stays on the former cluster" in caplog.text)
    with pytest.raises(ShardraftError):
        running.put(KEY, b"refused", timeout_seconds=1)
    restarted = edge.program(UPPER, LOWER, 1, 2, 3)
    assert restarted.get(KEY) == b"saved"
    restarted.put("flags/b", b"after the restore")
    assert edge.run("tree", at=UPPER).count("stranded") == 2
    assert "newest" in edge.run("export", "-", "--stale", at=LOWER)

    findings = printed_findings(edge.endpoints[1], options=["--certificates", str(edge.admin)])
    finding = reported(findings, "learner-stranded", remedy="start each stranded learner on an empty data directory")
    (backup,) = commands_in(finding.remedy.replace("LEARNER", edge.endpoints[UPPER]).replace("FILE", "edge.backup"))
    edge.run(*backup, "--certificates", edge.admin)
    edge.empty(LOWER)
    edge.processes[LOWER].wait_for_event("connection-refused", text="an empty learner waits")
    edge.empty(UPPER)
    edge.await_response(LOWER, "/readyz", 200, "ready")
    edge.await_response(SEPARATE, "/readyz", 503, "restart their programs and gateways")
    edge.restart_gateway()
    edge.await_gateways("saved")
    cleared(findings, "learner-stranded")

    edge.run("export", "edge.jsonl", "--from", "edge.backup")
    edge.run("import", "edge.jsonl", at=1)
    edge.await_gateways("newest")
    assert edge.program(LOWER).get("flags/b") == b"after the restore"
