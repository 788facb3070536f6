"""Real hosts and learners with TLS, and the operator who repairs them in a drill."""

from __future__ import annotations

import io
import shutil
from contextlib import redirect_stderr, redirect_stdout

from shardraft.cli.main import run
from shardraft.tls.authority import Authority
from shardraft.types import Endpoint
from shardraft_router import Bounded
from shardraft_router.blocking import open_router
from tests.drills import drill
from tests.eventually import eventually
from tests.ports import reserve_ports
from tests.process.server_process import ServerProcess

_QUICK_PLANNER = {"settle_ms": 0, "manual_ms": 0, "poll_ms": 200, "idle_poll_ms": 1000, "free_bytes_min": 0}


class Site:
    """A cluster that remembers its acknowledged writes. Machine N has the address 127.0.0.N."""

    def __init__(self, directory):
        self.directory = directory
        self.authority = Authority.create(directory / "ca", "drills")
        self.certificates = self.authority.issue("operator", "admin")
        """The operator's certificates. Set this to False before ``found`` for a cluster without TLS."""
        self.processes = {}
        self.endpoints = []
        """The endpoints that the operator and the clients are given."""
        self.acknowledged = {}
        self._all_processes = []
        self.configure()

    def configure(self, planner=(), **limits):
        """Write the settings that each process reads at its next start."""
        sections = {"limits": limits, "planner": _QUICK_PLANNER | dict(planner)}
        lines = [f"{section}.{name} = {value}\n" for section, each in sections.items() for name, value in each.items()]
        (self.directory / "settings.toml").write_text("".join(lines))

    def prepare(self, *arguments, machines=(1, 1, 1), shards=1):
        """Create a founding host on each of ``machines``, with ids from 1."""
        endpoints = {host: _endpoint_on(machine) for host, machine in enumerate(machines, 1)}
        peers = [f"--peer={host}={endpoint}" for host, endpoint in endpoints.items()]
        for host, endpoint in endpoints.items():
            self._create("host", host, endpoint, f"--shards={shards}", *peers, *arguments)
        self.endpoints = [str(each) for each in endpoints.values()]

    def prepare_peers_of(self, existing, *hosts):
        """Create founding ``hosts`` whose list of peers also has the host ``existing``."""
        endpoints = {existing: self.processes[existing].endpoint} | {host: _endpoint_on(1) for host in hosts}
        peers = [f"--peer={host}={endpoint}" for host, endpoint in endpoints.items()]
        for host in hosts:
            self._create("host", host, endpoints[host], "--shards=1", *peers)

    def found(self, *arguments, **layout):
        """Start the hosts, after ``prepare`` unless the test has called that, and write some keys."""
        if not self.processes:
            self.prepare(*arguments, **layout)
        self.start(*self.processes)
        self.write()
        self.await_healthy()

    def join(self, host, *arguments, machine=1):
        process = self._create("host", host, _endpoint_on(machine), f"--join={','.join(self.endpoints)}", *arguments)
        process.start()
        self.wait(lambda: str(process.endpoint) in self.output("hosts")[1])
        self.endpoints.append(str(process.endpoint))

    def add_learner(self, learner, *arguments, parent=1):
        parent = f"--parent={self.processes[parent].endpoint}"
        process = self._create("learner", learner, _endpoint_on(1), parent, *arguments)
        process.start()
        return process

    def _create(self, kind, host, endpoint, *arguments):
        arguments += (f"--config={self.directory / 'settings.toml'}",)
        if self.certificates:
            arguments += (f"--certificates={self.issue(host, kind)}",)
        process = ServerProcess(kind, host, endpoint, self.directory / f"data-{endpoint.port}", *arguments)
        self.processes[host] = process
        self._all_processes.append(process)
        return process

    def issue(self, host, kind="host", **options):
        """Issue or renew the certificate of a process, and return its directory."""
        return self.authority.issue(f"{kind}-{host}", kind, host=host, siblings=[host + 1000], **options)

    def start(self, *hosts):
        for host in hosts:
            self.processes[host].start()

    def kill(self, *hosts):
        for host in hosts:
            self.processes[host].kill()

    def erase(self, *hosts):
        self.kill(*hosts)
        for host in hosts:
            shutil.rmtree(self.processes[host].data_dir)

    def restart(self, *hosts):
        for host in hosts:
            assert self.processes[host].stop() == 0
        self.start(*hosts)

    def destroy(self):
        for process in self._all_processes:
            process.destroy()
            print(f"the last events of process {process.host}:", *process.events[-5:], sep="\n")

    # The clients.

    def router(self, **options):
        return open_router(self.endpoints, **{"certificates": self.certificates, "timeout_seconds": 60} | options)

    def write(self, count=8, size_bytes=1, prefix=b""):
        first = len(self.acknowledged)
        items = {b"%s%d" % (prefix, number): bytes(size_bytes) for number in range(first, first + count)}
        with self.router() as router:
            router.put_many(items)
        self.acknowledged |= items

    def check_writes(self):
        """Check that the cluster takes writes, and that its leaders and a nearest replica have all earlier ones."""
        self.write()
        with self.router() as router:
            assert router.get_many(self.acknowledged) == self.acknowledged
            assert {key: router.read(key, Bounded(0)).value for key in self.acknowledged} == self.acknowledged

    def status(self, host):
        """Wait until the process answers, and return its status."""
        with self.router() as router:
            endpoint = str(self.processes[host].endpoint)
            return self.wait(lambda: hasattr(reply := router.status_of(endpoint), "shards") and reply)

    # The operator.

    @property
    def _tls_options(self):
        return [f"--certificates={self.certificates}"] if self.certificates else []

    def output(self, *arguments):
        """Run a command, and return its exit code and all its output."""
        output = io.TextIOWrapper(io.BytesIO(), write_through=True)
        with redirect_stdout(output), redirect_stderr(output):
            code = run([*map(str, arguments), f"--endpoint={','.join(self.endpoints)}", *self._tls_options])
        return code, output.buffer.getvalue().decode()

    def run(self, *arguments):
        code, text = self.output(*arguments)
        assert code == 0, text
        return text

    def findings(self, can_stop=None):
        options = [*self._tls_options, "--timeout=3", *([f"--can-stop={can_stop}"] if can_stop else [])]
        return drill.printed_findings(*self.endpoints, options=options)()

    def reported(self, code, remedy, can_stop=None):
        return drill.reported(lambda: self.findings(can_stop), code, remedy=remedy)

    def cleared(self, *codes, can_stop=None):
        """Wait until ``codes`` are gone and the cluster is healthy, and check the acknowledged writes."""
        drill.cleared(lambda: self.findings(can_stop), *codes)
        self.await_healthy()
        self.check_writes()

    def await_healthy(self):
        drill.await_findings(self.findings, lambda found: all(each.severity == "warning" for each in found))

    def wait(self, check):
        return eventually(check, within_seconds=drill.SECONDS_MAX)


def _endpoint_on(machine):
    return Endpoint(f"127.0.0.{machine}", reserve_ports(2)[0])  # The second port is for a sibling.
