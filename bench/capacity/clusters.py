"""Clusters that ``shardraft.testing`` cannot start: with hosts that join, or with advertised addresses."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from bench.capacity.callers import DATA, TIMEOUT_SECONDS, Deployment
from bench.harness.launching import LOOPBACK, StartError, free_ports
from shardraft.local.fork_server import FORK_SERVER, SHARDRAFT, Fork
from shardraft_router.blocking import open_router

FOUNDERS = 3
WAIT_SECONDS_MAX = 180
_POLL_SECONDS = 0.5
_STABLE_POLLS = 8
_CROWDED = """
planner = {settle_ms = 3000}
raft = {heartbeat_ms = 300, election_timeout_ms = 3000, commit_push_ms = 30}
"""
"""The planner starts sooner, and Raft's timers suit hosts that get a small share of a core."""


def free_addresses(count: int) -> list[str]:
    return [f"{LOOPBACK}:{port}" for port in free_ports(count)]


class Members:
    """The hosts and learners of one cluster. They run until ``stack`` closes."""

    def __init__(self, stack: ExitStack, config: str = "") -> None:
        self._stack = stack
        self._directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="capacity-")))
        (self._directory / "config.toml").write_text(config)
        self.forks: dict[int, Fork] = {}

    def start(self, role: str, member: int, address: str, *options: str) -> None:
        command = [*SHARDRAFT, role, "--exit-with-parent", f"--id={member}", f"--listen={address}", *options]
        command += [f"--data-dir={self._directory}/{member}", f"--config={self._directory}/config.toml"]
        with (self._directory / f"{member}.log").open("ab") as log:
            self.forks[member] = FORK_SERVER.start(command, log.fileno())
        self._stack.callback(self.forks[member].close)

    def wait_until(self, condition: Callable[[], object], what: str) -> None:
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while not condition():
            for member, fork in self.forks.items():
                if fork.returncode is not None:
                    log = (self._directory / f"{member}.log").read_text()
                    raise StartError(f"member {member} exited with code {fork.returncode}: {log[-500:]}")
            if time.monotonic() > deadline:
                raise StartError(f"timed out after {WAIT_SECONDS_MAX} s while waiting for {what}")
            time.sleep(_POLL_SECONDS)


class GrowingCluster(Members):
    """Three hosts found the cluster, the others join in three failure domains, and the planner places the shards."""

    def __init__(self, stack: ExitStack, addresses: list[str], shards: int) -> None:
        super().__init__(stack, _CROWDED)
        self._addresses = addresses
        peers = [f"--peer={host}={address}" for host, address in enumerate(addresses[:FOUNDERS], 1)]
        for host in range(1, FOUNDERS + 1):
            self._start_host(host, f"--shards={shards}", *peers)

    def _start_host(self, host: int, *options: str) -> None:
        self.start("host", host, self._addresses[host - 1], f"--domain=machine-{host % FOUNDERS}", *options)

    def grow(self) -> None:
        """Write the data, and start the other hosts."""
        hosts, endpoint = len(self._addresses), ",".join(self._addresses[:FOUNDERS])
        with open_router(endpoint, timeout_seconds=TIMEOUT_SECONDS) as router:
            router.put_many(DATA)
            self.wait_until(lambda: router.admin.view().level.in_use, "a feature level")
            router.admin.switch_planner(on=True)
            for host in range(FOUNDERS + 1, hosts + 1):
                self._start_host(host, f"--join={endpoint}")

    def settle(self) -> Deployment:
        """Wait until the placement no longer changes, and stop the planner, so that all rounds have that placement."""
        hosts, endpoint = len(self._addresses), ",".join(self._addresses[:FOUNDERS])
        with open_router(endpoint, timeout_seconds=TIMEOUT_SECONDS) as router:
            self.wait_until(lambda: len(router.admin.view().hosts) == hosts, "the hosts to join")
            placements = []

            def is_settled() -> bool:
                placement = [(shard.leader, shard.voters) for shard in router.admin.view().shards]
                placements.append(placement)
                used = {host for _, voters in placement for host in voters}
                is_spread = len(used) == min(hosts, FOUNDERS * len(placement))
                return is_spread and placements[-_STABLE_POLLS:] == [placement] * _STABLE_POLLS

            self.wait_until(is_settled, "the planner")
            router.admin.switch_planner(on=False)
        print(f"{hosts} hosts; the leader and the voters of each shard: {placements[-1]}", flush=True)
        return Deployment([endpoint], [fork.pid for fork in self.forks.values()])
