"""Real hosts and learners restart at new addresses (docs/operate/maintenance.md)."""

import json
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from shardraft.cli.main import run
from shardraft.requests import MapRequest
from shardraft_router import Unreachable
from shardraft_router.blocking import open_router
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster, free_endpoint
from tests.process.server_process import ServerProcess
from tests.process.wire_client import ask

pytestmark = pytest.mark.slow

KEYS = {b"key/%d" % number: b"value" for number in range(20)}
LEARNER = 101


class MovingCluster(ProcessCluster):
    """Three founders. ``start`` builds each command line from ``endpoints`` and ``given``."""

    def __init__(self, directory):
        super().__init__(directory, shards=2)
        self.given = self.endpoints
        """The addresses in --peer, --join and --parent."""

    def start(self, *hosts):
        for host in hosts or self.processes:
            kind, options = "host", ["--shards=2", *(f"--peer={peer}={self.given[peer]}" for peer in (1, 2, 3))]
            if host == LEARNER:
                kind, options = "learner", [f"--parent={self.given[4]}"]
            elif host > 3:
                options = [f"--join={self.given[1]}"]
            directory = self.directory / str(host)
            self.processes[host] = ServerProcess(kind, host, self.endpoints[host], directory, *options)
            self.processes[host].start()
        for host in hosts or self.processes:
            self.processes[host].wait_for_event("started")

    def kill(self, *hosts):
        for host in hosts or self.processes:
            self.processes[host].kill()

    def renumber(self, *hosts):
        self.endpoints.update({host: free_endpoint() for host in hosts or self.processes})

    def command(self, line):
        return run([*line.split(), "--endpoint", str(self.endpoints[1])])

    def addresses_at(self, host):
        return {each.host: each.endpoint for each in ask(self.endpoints[host], MapRequest(1)).shard_map.hosts}

    def assert_serves(self):
        """Each running process learns the addresses of all running hosts, and a client can start from it."""
        running = [host for host, process in self.processes.items() if process.runs]
        expected = {(host, str(self.endpoints[host])) for host in running if host != LEARNER}
        eventually(lambda: all(expected <= self.addresses_at(host).items() for host in running), within_seconds=60)
        for host in running:
            with open_router(str(self.endpoints[host]), timeout_seconds=30) as router:
                assert dict(router.scan()) == KEYS
                router.put_many(KEYS)

    def voters(self):
        return [sorted(shard.voters) for shard in self.wait_until_ready().shards]


@pytest.fixture
def cluster(tmp_path):
    cluster = MovingCluster(tmp_path)
    try:
        cluster.start()
        cluster.wait_until_ready()
        with open_router(cluster.voter_endpoints) as router:
            router.put_many(KEYS)
        yield cluster
    finally:
        cluster.destroy()


@contextmanager
def adding(router):
    """Increment a counter throughout the block. No call may fail, and each must apply exactly once."""
    is_over = threading.Event()

    def add():
        total = 0
        while not is_over.is_set():
            total += 1
            assert router.add("counter") == total

    with ThreadPoolExecutor(1) as pool:
        adder = pool.submit(add)
        try:
            yield
        finally:
            is_over.set()
        adder.result()


@pytest.mark.nightly
def test_a_rolling_move_keeps_busy_and_idle_clients_that_have_both_addresses(cluster):
    old, new = cluster.voter_endpoints, {host: free_endpoint() for host in cluster.hosts}
    both = [*old, *map(str, new.values())]
    with (
        open_router(both, timeout_seconds=30) as busy,
        open_router(both, timeout_seconds=30) as idle,
        open_router(old, timeout_seconds=30) as unprepared,
    ):
        for router in (idle, unprepared):
            router.put_many(KEYS)
        with adding(busy):
            for host, endpoint in new.items():
                eventually(lambda host=host: cluster.command(f"health --can-stop {host}") == 0)
                assert cluster.processes[host].stop() == 0
                cluster.endpoints[host] = endpoint  # So --peer has the address at which each host is now.
                cluster.start(host)
                eventually(lambda: cluster.command("health") == 0)
        busy.delete("counter")
        assert dict(idle.scan()) == KEYS
        idle.put_many(KEYS)
        with pytest.raises(Unreachable):
            unprepared.get("counter", timeout_seconds=1)

    # Host 1 restarts with two outdated entries in --peer, and then with the final list.
    cluster.kill(1)
    cluster.processes[1].start()
    cluster.wait_until_ready()
    cluster.kill(1)
    cluster.start(1)
    cluster.assert_serves()


def test_hosts_shows_the_true_addresses_after_one_founder_got_the_final_list_too_early(cluster, capsys):
    cluster.kill(1)
    cluster.renumber(1)
    cluster.given = {1: cluster.endpoints[1], 2: free_endpoint(), 3: free_endpoint()}
    cluster.start(1)

    def shown():
        capsys.readouterr()
        if run(["hosts", "--json", "--endpoint", ",".join(cluster.voter_endpoints)]) != 0:
            return []
        hosts = json.loads(capsys.readouterr().out)["hosts"]
        return all(each["state"] == "up" for each in hosts) and [each["endpoint"] for each in hosts]

    assert eventually(shown) == cluster.voter_endpoints

    cluster.kill(1)
    cluster.given = cluster.endpoints
    cluster.start(1)
    cluster.assert_serves()


@pytest.mark.nightly
def test_a_grown_cluster_moves_swaps_addresses_and_restarts(cluster):
    eventually(lambda: cluster.command("plan --off") == 0)
    cluster.hosts, cluster.learners = (1, 2, 3, 4, 5), {LEARNER: (4,)}
    cluster.renumber(4, 5, LEARNER)
    cluster.start(4, 5, LEARNER)
    assert cluster.command("member replace --host 2 --by 4") == 0
    assert cluster.command("member replace --host 3 --by 5 --shard 1") == 0
    cluster.processes.pop(2).kill()
    cluster.hosts = (1, 3, 4, 5)
    voters = cluster.voters()

    # While host 3 is down, no shard has a quorum without a joined host.
    cluster.kill()
    cluster.renumber()
    cluster.start(1, 4, 5, LEARNER)
    cluster.assert_serves()
    cluster.start(3)
    cluster.assert_serves()

    cluster.kill(3, 4, LEARNER)
    cluster.endpoints.update({3: cluster.endpoints[4], 4: cluster.endpoints[LEARNER], LEARNER: cluster.endpoints[3]})
    cluster.start(3, 4, LEARNER)
    cluster.assert_serves()
    assert cluster.command("member set-address --host 5 --at " + str(cluster.endpoints[5])) == 0

    # Host 5 restarts alone, so it can have the addresses only from its disk.
    cluster.kill()
    cluster.start(5)
    assert list(cluster.addresses_at(5).values()) == cluster.voter_endpoints
    cluster.start(1, 3, 4, LEARNER)
    cluster.assert_serves()
    assert cluster.voters() == voters
    eventually(lambda: cluster.command("health") == 0)


def test_the_command_moves_founders_without_a_quorum_or_a_new_peer_list(cluster, capsys):
    cluster.given = dict(cluster.endpoints)
    cluster.kill()
    cluster.renumber(1, 2)
    cluster.start(1, 2)
    for host in (1, 2):
        assert cluster.command(f"member set-address --host {host} --at {cluster.endpoints[host]} --json") == 0
    result = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert result == {"host": 2, "address": str(cluster.endpoints[2]), "not_updated": [str(cluster.endpoints[3])]}
    cluster.assert_serves()

    for arguments, codes, text in [
        (f"--host 9 --at {cluster.endpoints[2]}", {2}, "there is no host 9"),
        (f"--host 3 --at {cluster.endpoints[2]}", {1}, "host 2 answers at"),
        # The outcome is unknown (4) if the deadline passes while the last attempt is in flight.
        (f"--host 2 --at {free_endpoint()} --timeout 5", {3, 4}, "cannot reach host 2"),
    ]:
        assert cluster.command(f"member set-address {arguments}") in codes
        assert text in capsys.readouterr().err

    cluster.kill(1, 2)
    cluster.start()
    cluster.assert_serves()


def test_an_old_copy_of_a_host_does_not_take_over_its_address(cluster):
    directory, copy, address = cluster.directory / "3", cluster.directory / "copy", str(cluster.endpoints[3])
    cluster.kill(3)
    shutil.copytree(directory, copy)
    cluster.start(3)
    cluster.processes[3].wait_for_event("peer-connected", peer=1)
    cluster.kill()
    shutil.rmtree(directory)
    copy.rename(directory)

    # The copy runs where host 1 looks for host 2. It must not find host 1, whose rejection would stop it.
    cluster.processes[1].more_arguments = (f"--advertise={free_endpoint()}",)
    cluster.processes[1].start()
    cluster.endpoints[3] = cluster.endpoints[2]
    cluster.given = {1: free_endpoint(), 2: free_endpoint(), 3: cluster.endpoints[3]}
    cluster.start(3)
    cluster.processes[1].wait_for_event("peer-address-refused", peer=3, reason="old copy")
    assert cluster.addresses_at(1)[3] == address
