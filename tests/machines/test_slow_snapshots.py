"""Short programs keep writing after a slow, abandoned or refused snapshot, and the log stays bounded."""

import threading
from contextlib import suppress

import anyio
import pytest

from shardraft import testing
from shardraft_router import DeadlineExceeded, LeaseLost, TooLarge, blocking, open_router
from shardraft_router.core.machines.definition import Definition
from shardraft_router.core.machines.format import INITIAL_POSITION, decode_manifest
from shardraft_router.core.machines.writer import FINISH_SNAPSHOT_US_MAX, REPEATED_ATTEMPT_US_MAX
from tests.machines.simulated import KEYS, Copy, Table, create_as_an_earlier_version, stored_later
from tests.machines.test_releases import Forgetful, Hooked
from tests.sim.cluster import Cluster


@pytest.fixture
def cluster():
    return Cluster(hosts=1)


def observed(base, on_check):
    """Return a class that calls ``on_check`` whenever a state with commands is restored."""

    class Observed(base):
        def restore(self, data):
            super().restore(data)
            if self.writes:
                on_check()

    return Observed


def short_program(cluster, cls, value="", **options):
    copy = Copy(cluster, cls, **options)
    try:
        copy.do(Table.set, 1, value)
    finally:
        copy.local.close()
    return copy


@pytest.mark.parametrize("is_corrected", [False, True])
def test_an_abandoned_snapshot_is_repeated_only_when_due_or_by_a_corrected_class(cluster, is_corrected):
    create_as_an_earlier_version(cluster)  # Trials would restore the state too.
    short_program(cluster, Hooked, "x" * 2000)
    killed = Copy(cluster, observed(Hooked, lambda: killed.local.close()))
    killed.run([killed.submit(Table.set, 1, "").call])
    checks = []
    cls = observed(Hooked, lambda: checks.append(1))
    for value in ("", "", "" if is_corrected else "x" * 2000):
        short_program(cluster, cls, value)
    assert not Copy(cluster, cls).local.state._hashes  # Opening does not encode the state either.
    assert checks == stored_later(cluster, KEYS.chunks) == []
    short_program(cluster, Hooked if is_corrected else cls)
    assert stored_later(cluster, KEYS.chunks)
    assert Copy(cluster, cls).state().writes == 5


@pytest.mark.parametrize("pause_us", [0, REPEATED_ATTEMPT_US_MAX + 1])
def test_new_processes_repeat_a_lossy_snapshot_only_if_it_is_quick(cluster, pause_us):
    def pause():
        first.client.clock._origin_us += pause_us
        first.client._wake_us = None  # Its timer was set before the clock jumped.

    cls = observed(Forgetful, pause)
    first = Copy(cluster, cls)
    for value in ("x" * 2000, ""):
        first.do(Table.set, 1, value)
    assert first.warnings
    assert bool(short_program(cluster, cls).warnings) == (not pause_us)
    short_program(cluster, Hooked)
    assert stored_later(cluster, KEYS.chunks)


def test_every_new_process_is_refused_for_the_size_without_a_check_of_the_snapshot(cluster):
    checks = []
    cls = observed(Hooked, lambda: checks.append(1))
    short_program(cluster, cls, "x" * 2000)
    for _ in range(3):
        with pytest.raises(TooLarge, match="state_bytes_max"):
            short_program(cluster, cls, state_bytes_max=2000)
    assert not checks


@pytest.mark.parametrize(
    ("name", "former", "corrected"),
    [
        ("snapshot_version", 1, 2),
        ("FIELDS", ("a",), ("a", "b")),
        ("fields", lambda self: ("a",), lambda self: ("a", "b")),
        ("convert", staticmethod(lambda row: row.a), staticmethod(lambda row: row.b)),
    ],
)
def test_a_correction_changes_the_fingerprint(name, former, corrected):
    classes = [type("Release", (Hooked,), {name: each}) for each in (former, former, corrected)]
    first, same, other = (Definition(cls).snapshots.fingerprint for cls in classes)
    assert first == same != other


def test_the_wait_for_a_snapshot_that_the_host_does_not_store_has_a_limit(cluster, monkeypatch):
    monkeypatch.setattr("tests.machines.simulated.TIMEOUT_US", 10 * FINISH_SNAPSHOT_US_MAX)
    copy = Copy(cluster, observed(Hooked, lambda: cluster.world.crash(1)))
    copy.do(Table.set, 1, "x" * 2000)
    copy.run([copy.submit(Table.set, 1, "", timeout_us=1_000_000).call])
    began_us = copy.client.clock.now_us()
    copy.run(copy.writer.finish_snapshot())
    assert copy.writer.is_taking_snapshot
    assert copy.client.clock.now_us() - began_us == pytest.approx(FINISH_SNAPSHOT_US_MAX, rel=0.1)


@pytest.fixture(scope="module")
def host():
    with testing.cluster(hosts=1) as started:
        yield started


@pytest.fixture
def router(host):
    """A router of a real cluster, in whose machine the next command finds a snapshot due."""
    with blocking.open_router(host.endpoints, timeout_seconds=60) as opened:
        opened.delete_prefix(KEYS.prefix)
        with opened.machine("m", Hooked) as machine:
            machine.do(Table.set, 1, "x" * 2000)
        yield opened


def has_snapshot(router):
    return decode_manifest(KEYS.manifest, router.get(KEYS.manifest)).position > INITIAL_POSITION


@pytest.mark.slow
def test_a_program_whose_timeout_and_lock_end_during_the_pause_still_stores_the_snapshot(host, router):
    paused = []
    cls = observed(Hooked, lambda: paused.append(threading.Event().wait(2.5)))
    with blocking.open_router(host.endpoints, timeout_seconds=60) as own, own.machine("m", cls) as machine:
        with suppress(DeadlineExceeded, LeaseLost), own.lock("job", ttl_seconds=2):
            machine.do(Table.set, 2, 2, timeout_seconds=1)
        was_paused = bool(paused)  # On a stalled computer, the call can time out before the snapshot begins.
    assert has_snapshot(router) or not was_paused


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_a_cancelled_program_stores_its_snapshot_before_it_closes(host, router, backend):
    async def main():
        async with open_router(host.endpoints, timeout_seconds=60) as own:
            with anyio.CancelScope() as scope:
                async with own.machine("m", observed(Hooked, scope.cancel)) as machine:
                    await machine.do(Table.set, 2, 2)
        assert scope.cancelled_caught

    anyio.run(main, backend=backend)
    assert has_snapshot(router)
