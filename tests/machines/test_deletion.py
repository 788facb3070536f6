"""Deleting prefixes and machines, also while they are in use, on a simulated cluster."""

import re

import pytest

from shardraft.errors import Conflict, InvalidArgument
from shardraft.requests import Consistency
from shardraft_router.core import RouterLimits
from shardraft_router.core.machines.format import MachineKeys, Manifest
from shardraft_router.core.prefix_deletion import NAMED_MACHINES_MAX, PrefixDeletion, describe_kept_machines
from tests.machines.simulated import KEYS, TIMEOUT_US, Copy, Table, stored
from tests.sim.cluster import Cluster

DELETED = "deleted while it was open"


@pytest.fixture
def cluster():
    return Cluster(hosts=1)


def deleting(cluster, prefix=KEYS.prefix):
    """Return a generator that deletes ``prefix`` in small pages, and yields the count after each request."""
    client = cluster.world.add_client(RouterLimits(page_entries_max=2))
    known = client.core.read(b"key", Consistency.LINEARIZABLE, client.clock.now_us() + TIMEOUT_US)
    client.pump()
    cluster.wait(known)
    deletion = PrefixDeletion(client.core, prefix)
    for call in deletion.run(lambda: client.clock.now_us() + TIMEOUT_US):
        client.pump()
        cluster.wait(call)
        yield deletion.count
    deletion.close()
    yield deletion.count


def delete(cluster, prefix=KEYS.prefix):
    return [*deleting(cluster, prefix)][-1]


def unaware_copy(cluster):
    """Return a copy that is too busy to read its watch."""
    copy = Copy(cluster)
    copy.write_until_snapshot()
    copy.local._watcher.on_ready = lambda: None
    return copy


@pytest.mark.parametrize("prefix", [b"m", b"m/", b"m/.", b"m/.machin"])
def test_a_shorter_prefix_keeps_a_machine_and_names_the_prefix_that_deletes_it(cluster, prefix):
    copy = Copy(cluster)
    copy.do(Table.set, 1, 1)
    keys = stored(cluster)
    for key in b"m/.machinery", b"m/.machine{other}/head":
        cluster.write(key, b"")
    with pytest.raises(InvalidArgument, match="All other keys were deleted") as raised:
        delete(cluster, prefix)
    assert stored(cluster, b"m") == keys
    assert copy.do(Table.set, 2, 2) == 2
    delete(cluster, re.search("'(.*)'", str(raised.value))[1].encode())
    assert (stored(cluster, b"m"), Copy(cluster).state().rows) == ([], {})


@pytest.mark.parametrize("prefix", [b"m/.machine", b"m/.machine{", b"m/.machine{m}", KEYS.prefix])
def test_a_prefix_that_reaches_the_machine_deletes_and_counts_its_keys(cluster, prefix):
    Copy(cluster).write_until_snapshot()
    count = len(stored(cluster))
    assert (delete(cluster, prefix), stored(cluster), delete(cluster, prefix)) == (count, [], 0)


def test_the_prefix_of_one_machine_keeps_a_machine_whose_name_begins_with_it(cluster):
    other = MachineKeys(b"m/.machines/a").manifest
    cluster.write(other, Manifest("creator").encode())
    with pytest.raises(InvalidArgument, match="a state machine"):
        delete(cluster, b"m/.machine")
    assert stored(cluster, other)


def test_the_error_names_a_limited_number_of_machines():
    text = describe_kept_machines([b"\xff%d" % number for number in range(NAMED_MACHINES_MAX + 1)])
    assert (text.count("b'\\xff"), f"{NAMED_MACHINES_MAX + 1} state machines" in text) == (NAMED_MACHINES_MAX, True)


def test_a_command_for_a_deleted_machine_does_not_reach_its_successor(cluster):
    former = unaware_copy(cluster)
    delete(cluster)
    successor = Copy(cluster)
    successor.do(Table.set, "owner", 2)
    with pytest.raises(InvalidArgument, match=DELETED) as raised:
        former.do(Table.set, "guest", 1)
    assert (raised.value.applied, successor.state().rows) == ("no", {"owner": 2})


def test_a_copy_that_has_missed_a_snapshot_still_appends_once(cluster):
    unaware, other = unaware_copy(cluster), Copy(cluster)
    other.write_until_snapshot()
    writes = other.state().writes
    pending = unaware.submit(Table.set, 1, 1)
    unaware.client.pump()
    cluster.run(seconds=0.5)
    unaware.local._wake()
    unaware.local._watcher.on_ready = unaware.local._wake
    unaware.run([pending.call])
    assert unaware.writer.result_of(pending) == other.state().writes == writes + 1


@pytest.mark.parametrize("steps", range(8))
def test_a_command_at_any_step_of_a_deletion_leaves_no_key(cluster, steps):
    copy, deletion = unaware_copy(cluster), deleting(cluster)
    for _ in range(steps):
        next(deletion, None)
    copy.submit(Table.set, 1, 1)
    copy.client.pump()
    list(deletion)
    cluster.run(seconds=0.5)
    assert (stored(cluster), Copy(cluster).state().rows) == ([], {})


def test_a_snapshot_in_progress_leaves_no_key(cluster):
    copy = unaware_copy(cluster)
    manifest = copy.local.state.manifest
    storing = copy.local.storage.store_snapshot(Manifest(manifest.creator, 0, 999, manifest.position), b"data", b"")
    copy.run([next(storing)])
    delete(cluster)
    with pytest.raises(Conflict):
        copy.run(storing)
    assert not stored(cluster)


@pytest.mark.parametrize("steps", range(1, 10))
def test_a_delayed_deletion_does_not_damage_a_successor(cluster, steps):
    Copy(cluster).write_until_snapshot()
    delayed = deleting(cluster)
    for _ in range(steps):
        next(delayed, None)
    delete(cluster)
    Copy(cluster).write_until_snapshot()
    cluster.run(seconds=1)
    keys = stored(cluster)
    list(delayed)
    assert stored(cluster) == keys


def test_opening_waits_for_a_deletion_in_progress(cluster):
    former = Copy(cluster)
    former.do(Table.set, "former", 1)
    cluster.wait(cluster.delete(KEYS.manifest))

    def delete_later():
        core = former.local.core
        yield core.tasks.timer(former.client.clock.now_us() + 1_000_000)
        yield from PrefixDeletion(core, KEYS.prefix).run(lambda: core.tasks.now_us + TIMEOUT_US)

    former.local.core.tasks.spawn(delete_later())
    former.client.pump()
    assert Copy(cluster).do(Table.set, "successor", 1) == 1


def test_the_advice_after_an_interrupted_deletion_frees_the_name(cluster):
    Copy(cluster).do(Table.set, 1, 1)
    next(deleting(cluster))
    with pytest.raises(InvalidArgument, match=re.escape(f"delete the prefix {KEYS.prefix!r}")):
        Copy(cluster)
    delete(cluster)
    assert Copy(cluster).state().rows == {}
