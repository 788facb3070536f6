"""The table of peers checks results, names the faster systems, and skips those that are not installed."""

import pytest

from bench.peers import ports
from bench.peers.__main__ import cells_of, installed
from bench.peers.workers import WORKLOADS, Caller, WorkerError


class MemoryClient(dict):
    create = put = dict.__setitem__

    def increment(self, key):
        self[key] = b"%d" % (int(self[key]) + 1)

    def lock(self, name):
        pass

    def values_in(self, directory):
        return [value for key, value in self.items() if key.startswith(f"{directory}/")]


def test_a_lost_increment_a_lost_put_and_an_incomplete_list_fail_the_run():
    client = MemoryClient()
    caller = Caller(client, 0)
    for workload in WORKLOADS:
        caller.call(workload)
    caller.verify(1)
    with pytest.raises(WorkerError, match="a wrong result"):
        caller.verify(2)
    client.put = lambda key, value: None
    caller.call("put")
    with pytest.raises(WorkerError, match="a wrong result"):
        caller.verify(1)
    del client["list-100/050"]
    with pytest.raises(WorkerError, match="a wrong result"):
        caller.call("list-100")


def test_a_row_names_the_other_systems_that_are_conclusively_faster():
    rates = {"shardraft": [4, 4], "with leases": [9, 9], "etcd": [2, 2], "NATS": [3, 9], "Valkey": [5, 7]}
    assert list(map(str, cells_of(rates))) == ["2.00 (2.00 to 2.00)", "Valkey", "4", "9", "2", "6", "6"]


def test_a_missing_system_is_skipped_with_its_reason(monkeypatch, capsys):
    monkeypatch.setattr(ports, "find_program", lambda name: None)
    peers = installed(["zookeeper", "consul", "nats", "valkey", "postgresql", "leases"])
    assert [peer.name for peer in peers] == ["shardraft", "with leases"]
    assert capsys.readouterr().out.count(" is skipped: ") == 5
