"""Starts and stops the processes of a run, and runs commands."""

import json
import os
import signal
import subprocess
import sys
import threading
from collections import Counter, defaultdict
from contextlib import contextmanager
from pathlib import Path

from shardraft_router.blocking import HostUnreachable, ShardraftError, open_router
from tests.system import keyspace
from tests.system.clock import now, wait_until
from tests.system.world import HOSTS, PROGRAMS, SPLIT_BYTES, id_of

ROOT = Path(__file__).parents[2]
SHARDRAFT = [sys.executable, "-m", "shardraft"]
MIRROR = str(ROOT / "examples" / "mirror.py")
DISK_MIB = 2048
LEASE_MS = 400
PATIENCE_SECONDS = 180
"""The wait for something that normally takes seconds. Even a very busy machine must not exceed it."""

_PLANNER = {"settle_ms": 500, "manual_ms": 5000, "idle_poll_ms": 2000, "split_cooldown_ms": 1000, "free_bytes_min": 0}
"""With the default times, the planner would hardly act within a run."""


class CommandFailed(Exception):
    pass


class Cluster:
    def __init__(self, world, network, directory, recorder, trees):
        """``trees`` has the product's directory for each node, and for "commands", that does not run this checkout."""
        self.world, self.network, self.directory, self.recorder = world, network, directory, recorder
        self.hosts, self.learners = list(world.hosts), dict(world.learners)
        self.limits = defaultdict(dict)
        """The settings of ``[limits]`` for the next start of each server."""
        self.processes = {}
        self.archive = directory / "archive"
        self.mirror_file = directory / "files" / "mirror.db"
        self.layout = ["--shards", world.shards, "--partitioning", world.partitioning]
        self.trees, self.began = trees, now()
        self._starts = Counter()
        self._reservations = {node: threading.Lock() for node in world.nodes}

    @property
    def servers(self):
        return [*self.hosts, *self.learners]

    def endpoints(self, nodes):
        return ",".join(self.network.endpoints[node] for node in nodes)

    def certificates(self, identity="operator"):
        return str(self.directory / "pki" / identity) if self.world.has_tls else None

    def issue_certificates(self):
        gateway_address = self.endpoints(["gateway"]).partition(":")[0]
        for arguments in (
            ["init", "--cluster", "system"],
            ["host", *map(id_of, HOSTS)],
            ["learner", *[id_of(node) for node in self.world.servers if node not in HOSTS]],
            ["client", "operator", "--role", "admin"],
            ["client", "program", "--role", "write", "--serves", gateway_address],
        ):
            self.command("certificates", *arguments, "--dir", self.directory / "pki")

    def open_router(self, nodes, timeout_seconds=10):
        return open_router(self.endpoints(nodes), certificates=self.certificates(), timeout_seconds=timeout_seconds)

    def disk(self, node):
        path = self.directory / "disks" / node
        if not path.exists():
            path.mkdir(parents=True)
            if self.network.is_private:
                self.network.set_free_space(path, DISK_MIB)
        return path

    @contextmanager
    def reserved(self, nodes):
        """Yield those of the nodes that run, and that no other fault or step is stopping and starting."""
        taken = [node for node in nodes if self._reservations[node].acquire(blocking=False)]
        try:
            yield [node for node in taken if node in self.processes]
        finally:
            for node in taken:
                self._reservations[node].release()

    def start(self, node, command=None):
        self._starts[node] += 1
        command = [str(word) for word in command or self._command_of(node)]
        with open(self.directory / "logs" / f"{node}.log", "a") as log, self.network.inside(node):
            self.processes[node] = subprocess.Popen(
                command,
                env=self._environment(node),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # Linux shares the cores among sessions, so a busy node then starves no other. Without namespaces, all
                # must stay in the process group by which the run is ended.
                start_new_session=self.network.is_private,
            )

    def upgrade(self, node):
        """Make the node run the version of the commands from its next start."""
        self.trees[node] = self.trees.get("commands")

    def kill(self, node):
        self._end(node, signal.SIGKILL, expected_code=-signal.SIGKILL)

    def stop(self, node):
        self._end(node, signal.SIGTERM, expected_code=0)

    def _end(self, node, number, expected_code):
        process = self.processes[node]
        had_exited = process.poll() is not None
        process.send_signal(number)
        code = self.await_exit(node, PATIENCE_SECONDS)
        # A process that is still starting has no handler for SIGTERM yet.
        is_expected = not had_exited and code in (expected_code, -number)
        self.recorder.expect("nothing_crashes", f"{node} ends as told (exit code {code})", is_expected, True)

    def await_exit(self, node, seconds):
        """Return the exit code, or None if the process had to be killed after ``seconds``."""
        process = self.processes[node]
        try:
            code = process.wait(seconds)
        except subprocess.TimeoutExpired:
            code = None
            process.kill()
            process.wait()
        del self.processes[node]
        self.recorder.note("exit", subject=self._process_name(node), is_hung=code is None)
        return code

    def await_ready(self, nodes, seconds):
        """Return whether the hosts and learners among the nodes became ready in time."""
        waiting = [node for node in nodes if node in self.world.servers]

        def are_ready():
            while waiting and (waiting[0] not in self.processes or self._is_ready(waiting[0])):
                del waiting[0]
            return not waiting

        return wait_until(are_ready, seconds, 0.5)

    def _is_ready(self, node):
        try:
            with self.open_router([node], 2) as router:
                status = router.status_of(endpoint := self.endpoints([node]))
        except ShardraftError:
            return False
        if isinstance(status, HostUnreachable):
            found = status.endpoint, isinstance(status.error, ShardraftError)
            self.recorder.expect("results_are_consistent", f"the unreachable {node}", found, (endpoint, True))
            return False
        return status.readiness.ready

    def command(self, *arguments, accepted_codes=(0,)):
        """Run a command of ``shardraft``, and return the finished process."""
        words = [str(word) for word in arguments]
        environment = self._environment("commands") | {"SHARDRAFT_ENDPOINT": self.endpoints(self.hosts)}
        if self.world.has_tls:
            environment["SHARDRAFT_CERTIFICATES"] = self.certificates()
        with self.recorder.during("command", words=words) as event:
            done = subprocess.run(
                [*SHARDRAFT, *words], env=environment, input=b"", capture_output=True, timeout=2 * PATIENCE_SECONDS
            )
            self.recorder.update(event, code=done.returncode, errors=done.stderr.decode()[-3000:])
        if done.returncode not in accepted_codes:
            raise CommandFailed(f"{' '.join(words)} exited with {done.returncode}: {event.errors[-400:]}")
        return done

    def query(self, *arguments, **options):
        return json.loads(self.command(*arguments, "--json", **options).stdout)

    def server_command(self, node, identity=None):
        """Return the command line that all hosts and learners have in common."""
        identity, disk = identity or node, self.disk(node)
        planner = _PLANNER | ({"split_bytes": SPLIT_BYTES} if self.world.grows else {})
        tables = {"limits": self.limits[node], "planner": planner}
        if self.world.has_leases and identity in HOSTS:
            tables["raft"] = {"lease_ms": LEASE_MS}
        settings = [f"{table}.{name} = {value}\n" for table, each in tables.items() for name, value in each.items()]
        config = self.directory / "logs" / f"{node}.toml"
        config.write_text("".join(settings))
        command = [*SHARDRAFT, identity.partition("-")[0], "--id", id_of(identity), "--listen", self.endpoints([node])]
        return [*command, "--data-dir", disk / "data", "--config", config, *self._security(identity)]

    def _security(self, identity):
        return ["--certificates", self.certificates(identity)] if self.world.has_tls else ["--insecure"]

    def _process_name(self, node):
        return f"{node}.{self._starts[node]}"

    def _command_of(self, node):
        world = self.world
        if node in self.learners:
            return [*self.server_command(node), "--parent", self.endpoints(self.learners[node])]
        hold = ["--hold-feature-level", world.held_level] if world.held_level else []
        if node in world.hosts:
            founding = [f"--peer={id_of(host)}={self.endpoints([host])}" for host in world.hosts]
            return [*self.server_command(node), "--domain", node, *hold, *founding, *self.layout]
        if node in HOSTS:
            return [*self.server_command(node), "--domain", node, *hold, "--join", self.endpoints(world.hosts[:2])]
        if node == "archiver":
            security = self._security("operator") if world.has_tls else []
            return [*SHARDRAFT, "archive", self.archive, "--endpoint", self.endpoints(self.hosts), *security]
        if node == "mirror":
            return [sys.executable, MIRROR, keyspace.ACCOUNTS, self.mirror_file]
        endpoints = self.endpoints(
            each for each in (*world.hosts, *world.learners) if each not in world.hidden_from(node)
        )
        gateway = self.endpoints(["gateway"])
        if node == "gateway":
            return [*SHARDRAFT, "gateway", "--endpoint", endpoints, "--http", gateway, *self._security("program")]
        assert node in (*PROGRAMS, "flood")
        settings = {"seed": world.seed, "accounts": world.accounts, "certificates": self.certificates("program")}
        settings |= {"endpoints": endpoints, "gateway": gateway}
        settings["servers"] = {self.endpoints([each]): each for each in world.servers}
        program = [sys.executable, "-m", "tests.system.programs"]
        return [*program, self.directory, self._process_name(node), json.dumps(settings)]

    def _environment(self, node):
        environment = {name: value for name, value in os.environ.items() if not name.startswith("SHARDRAFT_")}
        environment["TMPDIR"] = str(self.directory / "files")
        if self.world.wants_compression(node):
            environment["SHARDRAFT_LEARNER_COMPRESS"] = "true"
        if node == "mirror":
            environment["SHARDRAFT_ENDPOINT"] = self.endpoints([*self.world.hosts, *self.world.learners])
            environment |= {"SHARDRAFT_CERTIFICATES": self.certificates("program")} if self.world.has_tls else {}
        if tree := self.trees.get(node):
            environment |= {"PYTHONSAFEPATH": "1", "PYTHONPATH": f"{tree}:{tree}/router:{ROOT}"}
        return environment
