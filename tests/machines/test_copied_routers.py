"""Copies of a process that has an open machine write under different writer ids."""

import pytest

from shardraft.sim.network import both_ways
from shardraft_router import DeadlineExceeded, Diverged
from tests.machines.simulated import Copy, Table
from tests.sim.cluster import Cluster


def restore(copy):
    """Give the router the signs of a restored process: the wall clock has jumped, and its sockets are silent."""
    copy.cluster.world.swallow(both_ways([copy.client.node], [1]))
    copy.client.core.suspect_connections(copy.client.clock.now_us())


def test_the_commands_of_all_copies_are_applied_and_each_gets_its_own_results():
    cluster = Cluster(hosts=1)
    copies = [Copy(cluster) for _ in range(3)]
    for copy in copies:
        copy.do(Table.set, "before", 0)
        copy.local.writer = copy.local.state.writer = copies[0].local.writer
    for number, copy in enumerate(copies):
        restore(copy)
        assert copy.do(Table.set, number, 0) == 4 + number
    assert len({copy.local.writer for copy in copies}) == 3
    with pytest.raises(KeyError):
        copies[0].do(Table.pop, "absent")
    copies[0].write_until_snapshot()


def test_a_pause_on_a_live_connection_keeps_the_writer_id():
    copy = Copy(Cluster(hosts=1))
    copy.do(Table.set, "key", 0)
    writer = copy.local.writer
    copy.client.core.suspect_connections(copy.client.clock.now_us())
    assert (copy.do(Table.set, "key", 1), copy.local.writer) == (2, writer)


def test_a_command_that_times_out_before_the_confirmation_is_not_applied():
    copy = Copy(Cluster(hosts=1))
    restore(copy)
    with pytest.raises(DeadlineExceeded) as caught:
        copy.do(Table.set, "key", 0, timeout_us=100_000)
    assert (caught.value.applied, copy.do(Table.set, "key", 1)) == ("no", 1)


def test_a_copy_that_stops_during_the_confirmation_appends_no_checkpoint():
    """The checksum in that entry could make correct copies raise ``Diverged``."""
    copy = Copy(Cluster(hosts=1))
    copy.do(Table.set, "key", "makes a snapshot due" * 100)
    position = copy.local.state.position
    restore(copy)
    copy.submit(Table.set, "key", 0)
    copy.client.pump()
    copy.cluster.run(seconds=0.1)
    copy.local.stop(Diverged("the checksums differ"))
    copy.cluster.run(seconds=5)
    assert Copy(copy.cluster).local.state.position == position
