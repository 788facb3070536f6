"""The fast path gives the results of the ordinary path, whatever interrupts it and wherever.

Only a compiled build has a fast path, so ``make test-compiled`` runs these tests. A *step* is a point at which other
code can run during a call: the check of leases, each side of a poll, the end of encrypting or decrypting through the
``ssl`` module, and in Python 3.11 each garbage collection.
"""

from __future__ import annotations

import asyncio
import gc
import os
import select
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from random import Random
from typing import Any

import attrs
import pytest

from shardraft.kv.commands import Expiring
from shardraft.platform.at_once import wait_readable
from shardraft.tls.authority import Authority
from shardraft_router.blocking import (
    AtLeast,
    Bounded,
    DeadlineExceeded,
    Linearizable,
    Router,
    ShardraftError,
    Stale,
    connection,
    handover,
    open_router,
)
from shardraft_router.blocking.driver import _THREADS_INSIDE
from shardraft_router.blocking.fast_path import CONTENDED_CALLS, OPENINGS_MAX
from shardraft_router.core.speculation import WRITE_BYTES_MAX
from tests.blocking.test_router import TimeLimit, driver_of, handling, raise_time_limit
from tests.blocking.threaded_server import ThreadedServer
from tests.eventually import eventually

pytestmark = [
    pytest.mark.skipif(not handover.IS_ATOMIC, reason="plain Python has no fast path"),
    pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning"),
]

SEED = int(os.environ.get("FAST_PATH_SEED", "1"))
LARGE = Random(1).randbytes(30_000)
ELSEWHERE = ("{a}", "{b}", "{c}", "{d}")
Operation = Callable[[Router, str], Any]


def _read(policy_of: Callable[[Router], Any]) -> Operation:
    def read(router: Router, key: str) -> Any:
        reading = router.read(key, policy_of(router))
        return reading.value, reading.revision == router.read(key).revision, reading.key == key.encode()

    return read


def _written(write: Operation) -> Operation:
    """Revisions differ between keys, so compare only whether the returned revision is the key's."""
    return lambda router, key: write(router, key) == router.read(key).revision


def _increment(transaction: Any, key: str) -> Any:
    found = transaction.get_many([key, key + "absent"])
    transaction.put(key, b"%d" % (int(found[key.encode()]) + 1))
    return list(found.values())


def _read_across_shards(transaction: Any, key: str) -> Any:
    """The fake cluster cannot check conditions across shards, so this leaves before the commit."""
    raise Read(list(transaction.get_many([key, *ELSEWHERE]).values()))


def _write_across_shards(transaction: Any, key: str) -> None:
    for each in (key, *(name + " written" for name in ELSEWHERE)):
        transaction.put(each, b"6")


class Read(asyncio.CancelledError):
    """Carries values out of a transaction. As a cancellation, it is not followed by a validation."""


OPERATIONS: dict[str, Operation] = {
    "get": lambda router, key: router.get(key),
    "get of bytes": lambda router, key: router.get(key.encode(), timeout_seconds=30),
    "get of an absent key": lambda router, key: router.get(key + "absent"),
    "linearizable read": _read(lambda _: Linearizable()),
    "stale read": _read(lambda _: Stale()),
    "bounded read": _read(lambda _: Bounded(5)),
    "causal read": _read(lambda router: router.causal()),
    "read with a token": _read(lambda router: AtLeast(router.causal().token)),
    "put": _written(lambda router, key: router.put(key, b"6")),
    "large put": _written(lambda router, key: router.put(key, LARGE)),
    "put with a TTL": _written(lambda router, key: router.put(key, b"6", ttl_seconds=600)),
    "put if unchanged": _written(lambda router, key: router.put(key, b"6", if_unchanged=router.read(key))),
    "put that keeps a TTL": _written(lambda router, key: router.put(key, b"6", keep_ttl=True)),
    "put that conflicts": lambda router, key: router.put(key, b"6", if_absent=True),
    "delete": lambda router, key: router.delete(key) is None,
    "delete of an absent key": lambda router, key: router.delete(key + "absent"),
    "delete that conflicts": lambda router, key: router.delete(key, if_revision=1 << 40),
    "add": lambda router, key: router.add(key, -7),
    "add if present": lambda router, key: router.add(key, 2, if_present=True, ttl_seconds=600),
    "add through a bucket": lambda router, key: router.bucket(key[:-1].encode()).add(key[-1]),
    "transaction": lambda router, key: router.transact(lambda each: _increment(each, key)),
    "transaction of one read": lambda router, key: router.transact(lambda each: each.get(key)),
    "transaction that reads across shards": lambda router, key: router.transact(lambda t: _read_across_shards(t, key)),
    "transaction that writes across shards": lambda router, key: router.transact(
        lambda t: _write_across_shards(t, key)
    ),
}
NEED_THE_CORE = {"put that conflicts", "delete that conflicts"}


def outcome_of(operation: Callable[[], Any]) -> Any:
    try:
        return operation()
    except ShardraftError as error:
        return type(error), error.applied
    except Read as read:
        return read.args


class Rig:
    """A router whose steps are observed, and one without a fast path, on the same fake cluster."""

    def __init__(self, server: ThreadedServer, certificates: Any) -> None:
        self.server = server
        self.router = open_router(server.endpoints, certificates=certificates)
        self.ordinary = open_router(server.endpoints, certificates=certificates)
        self.ordinary.get("connect")
        self.ordinary.put_many(dict.fromkeys(ELSEWHERE, b"elsewhere"))
        self.ordinary._opened.fast_path = None
        driver_of(self.ordinary)._open_fast_path = lambda: None
        self.driver = driver_of(self.router)
        self.fast_path = self.driver.fast_path
        self.driver.dispatcher.check_leases = lambda: self.step("planning")
        self.on_step: Callable[[str], object] | None = None
        self._tags = 0
        self._ballast: list[object] = []

    def step(self, name: str) -> None:
        on_step, is_main = self.on_step, threading.current_thread() is threading.main_thread()
        if on_step is not None and is_main and threading.get_ident() not in _THREADS_INSIDE:
            self.on_step = None
            try:
                on_step(name)
            finally:
                self.on_step = on_step

    def observed_wait(self, descriptors: tuple[int, ...], milliseconds: int) -> list[int]:
        self.step("before a poll")
        readable = wait_readable(descriptors, milliseconds)
        self.step("after a poll")
        return readable

    def observe_tls(self, tls: Any) -> None:
        """The ``ssl`` module runs signal handlers after OpenSSL has done its work."""

        def observed(method: Callable[[Any], Any], name: str) -> Callable[[Any], Any]:
            def call(argument: Any) -> Any:
                result = method(argument)
                self.step(name)
                return result

            return call

        tls._encrypt, tls._decrypt = observed(tls._encrypt, "encrypting"), observed(tls._decrypt, "decrypting")

    @contextmanager
    def collecting(self) -> Iterator[None]:
        """Make nearly every allocation of a container start a collection, and each of those in a flight a step."""

        def collected(phase: str, _: object) -> None:
            if phase == "stop":
                if self._is_planning_or_flying:
                    self.step("collecting")
                # Keep the count of new objects above the threshold, although objects are also freed.
                self._ballast += [{number} for number in range(8)]

        thresholds = gc.get_threshold()
        gc.callbacks.append(collected)
        gc.set_threshold(1, 1 << 30, 1 << 30)
        try:
            yield
        finally:
            gc.set_threshold(*thresholds)
            gc.callbacks.remove(collected)
            self._ballast.clear()

    @property
    def _is_planning_or_flying(self) -> bool:
        """Compiled code has no frames, so the collection's caller is then a method of the router."""
        return sys._getframe(2).f_globals["__name__"].startswith("shardraft_router.blocking.fast_")

    def new_tag(self) -> str:
        self._tags += 1
        return f"{{{self._tags}}}"

    def warm_up(self, name: str, tag: str) -> None:
        """Repeat an operation on another key of the same shard, until it needs no takeover and no ordinary call."""

        def is_fast() -> bool:
            self.fast_path._contended_calls = 0
            self.router.put(tag + "warm", b"5")
            generation, completed = self.fast_path._generation, self.fast_path.calls_completed
            outcome_of(lambda: OPERATIONS["put" if name in NEED_THE_CORE else name](self.router, tag + "warm"))
            return 0 < self.fast_path.calls_completed - completed == self.fast_path._generation - generation

        eventually(lambda: is_fast() or is_fast() or is_fast())
        self.fast_path._open_until_us += 60_000_000  # Or it could expire before the next call.

    def stored(self, key: str) -> tuple[bytes, bool] | None:
        with self.server.lock:
            stored = self.server.cluster.stored(key.encode())
        return stored and (stored.value, isinstance(stored, Expiring))

    def assert_settled(self) -> None:
        """Assert that the router works, and that no request, sequence number or call slot has leaked."""
        key = self.new_tag()
        assert (self.router.add(key), self.router.get(key)) == (1, b"1")

        def is_settled() -> bool:
            self.ordinary.get(key)
            self.router.get_many([key])
            lanes = self.driver.core._lanes
            return not any(lane.session.outstanding for lane in lanes.writes.values())

        eventually(is_settled)
        assert (self.driver.fault, self.driver.dispatcher.in_flight) == (None, 0)


@pytest.fixture(params=[False, True], ids=["plain", "tls"])
def uses_tls(request: pytest.FixtureRequest) -> bool:
    return request.param


@pytest.fixture
def rig(uses_tls: bool, tmp_path: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Rig]:
    authority = Authority.create(tmp_path, "test") if uses_tls else None
    server = ThreadedServer(authority)
    rig = Rig(server, authority.issue("client", "write") if authority else False)
    channel = connection.Channel

    def observed_channel(endpoint: str, descriptor: int, tls: Any) -> Any:
        if tls is not None:
            rig.observe_tls(tls)
        return channel(endpoint, descriptor, tls)

    monkeypatch.setattr(connection, "Channel", observed_channel)
    monkeypatch.setattr(handover, "wait_readable", rig.observed_wait)
    monkeypatch.setattr(handover, "TLS_WAIT_US_MAX", 20_000)
    try:
        with rig.router, rig.ordinary:
            yield rig
    finally:
        server.close()


# --- interruptions


class Case:
    """One operation on ``key``, and the interruptions that can strike it."""

    def __init__(self, rig: Rig, random: Random) -> None:
        self.rig, self.random, self.tag = rig, random, rig.new_tag()
        self.key = self.tag + "fast"
        self.others = 0
        """The number of additions that interruptions have made to another key of the same shard."""
        self.totals: list[int] = []
        self.threads: list[threading.Thread] = []
        self.pid = os.getpid()
        self.child_repeated = False

    def _add(self) -> None:
        self.totals.append(self.rig.router.add(self.tag + "other"))

    def _start_thread(self) -> threading.Thread:
        self.others += 1
        self.threads.append(threading.Thread(target=self._add))
        self.threads[-1].start()
        return self.threads[-1]

    def thread_runs_concurrently(self) -> None:
        generation = self.rig.fast_path._generation
        thread = self._start_thread()
        while thread.is_alive() and self.rig.fast_path._generation == generation:
            thread.join(0.0001)

    def thread_runs_first(self) -> None:
        self._start_thread().join()

    def handler_calls(self) -> None:
        self.others += 1
        with handling(self._add):
            signal.raise_signal(signal.SIGUSR1)

    def handler_raises(self) -> None:
        with handling(raise_time_limit):
            signal.raise_signal(signal.SIGUSR1)

    def handler_calls_and_raises(self) -> None:
        self.handler_calls()
        self.handler_raises()

    def fork(self) -> None:
        """The child uses the router, and then returns into the call that its parent began."""
        self.others += 1
        with self.rig.server.lock:  # The server's thread must not hold one of OpenSSL's locks.
            child = os.fork()
        if child == 0:
            self._add()
            return
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        assert code in (0, 1)
        self.totals.append(1)
        self.child_repeated = code == 1

    def _shard(self) -> Any:
        return self.rig.server.cluster.shard_map.locate(self.key.encode())[0]

    def leader_changes(self) -> None:
        with self.rig.server.lock:
            leaders, shard = self.rig.server.cluster.leaders, self._shard().shard
            leaders[shard] = leaders[shard] % 3 + 1

    def leader_dies(self) -> None:
        with self.rig.server.lock:
            self.rig.server.disconnect(self.rig.server.cluster.leaders[self._shard().shard])
            self.leader_changes()

    def shard_splits(self) -> None:
        with self.rig.server.lock:
            cluster, shard = self.rig.server.cluster, self._shard()
            boundary = cluster.shard_map.routing_key(self.key.encode())[:2]
            if boundary > shard.key_range.start:
                cluster.split(shard.shard, max(cluster.machines) + 1, boundary)

    def run(self, name: str, on_step: Callable[[str], object], *, collects: bool = False) -> None:
        """Run an operation with ``on_step``, and compare its outcome with that of the ordinary path."""
        rig, operation, reference = self.rig, OPERATIONS[name], self.tag + "ordinary"
        rig.ordinary.put_many({self.key: b"5", reference: b"5"})
        rig.warm_up(name, self.tag)
        code = 2
        try:
            with rig.collecting() if collects else nullcontext():
                rig.on_step = on_step
                found = outcome_of(lambda: operation(rig.router, self.key))
            code = 1
        except TimeLimit:
            found = TimeLimit
        except RuntimeError as error:
            code = 0 if "started in the parent process" in str(error) else 2
            raise
        finally:
            if os.getpid() != self.pid:
                os._exit(code if self.totals == [1] else 2)
            rig.on_step = None
        for thread in self.threads:
            thread.join()
        rig.assert_settled()
        assert sorted(self.totals) == list(range(1, self.others + 1))
        assert rig.ordinary.get(self.tag + "other") == (b"%d" % self.others if self.others else None)
        if self.child_repeated:  # The fork preceded the request, so both processes have made the call.
            outcome_of(lambda: operation(rig.ordinary, reference))
        expected = outcome_of(lambda: operation(rig.ordinary, reference))
        if found is TimeLimit:
            assert rig.stored(self.key) in (rig.stored(reference), (b"5", False))
        else:
            assert (found, rig.stored(self.key)) == (expected, rig.stored(reference))


INTERRUPTIONS = (
    *(Case.thread_runs_concurrently, Case.thread_runs_first, Case.handler_calls, Case.handler_raises),
    *(Case.handler_calls_and_raises, Case.fork, Case.leader_changes, Case.leader_dies, Case.shard_splits),
)
KINDS = (
    ("get", "get of bytes", "get of an absent key", "linearizable read"),
    ("stale read", "bounded read", "causal read", "read with a token"),
    tuple(name for name in OPERATIONS if name.startswith(("put", "large", "delete"))),
    tuple(name for name in OPERATIONS if name.startswith("add")),
    tuple(name for name in OPERATIONS if name.startswith("transaction")),
)


def strike(case: Case, name: str, interrupt: Callable[[Case], None], step: str, skipped: int = 0) -> bool:
    """Interrupt an operation once, at a step after ``skipped`` of the same name. Returns whether there was one."""
    seen = []

    def on_step(each: str) -> None:
        if each == step:
            seen.append(each)
            if len(seen) == skipped + 1:
                interrupt(case)

    try:
        case.run(name, on_step, collects=step == "collecting")
    except AssertionError as error:
        error.add_note(f"seed {SEED}: {interrupt.__name__} at {step!r} {skipped} of {name!r}")
        raise
    return len(seen) > skipped


@pytest.mark.parametrize("interrupt", INTERRUPTIONS, ids=lambda each: each.__name__)
def test_an_interruption_at_any_step_changes_no_result(
    rig: Rig, uses_tls: bool, interrupt: Callable[[Case], None]
) -> None:
    random = Random(f"{SEED} {interrupt.__name__}")
    tls_steps = ("encrypting", "decrypting") if uses_tls else ()
    for step in ("planning", "before a poll", "after a poll", *tls_steps):
        for names in random.sample(KINDS, 2) if interrupt is Case.fork else KINDS:  # Forks are slow.
            # After a fork, an operation of several calls would run partly in both processes.
            name = random.choice([each for each in names if interrupt is not Case.fork or each != "put if unchanged"])
            # On a slow machine, the driver may take over before the step.
            assert any(strike(Case(rig, random), name, interrupt, step) for _ in range(20)), (name, step)


@pytest.mark.parametrize("interrupt", [Case.thread_runs_first, Case.handler_calls], ids=lambda each: each.__name__)
def test_a_call_during_any_garbage_collection_changes_no_result(rig: Rig, interrupt: Callable[[Case], None]) -> None:
    random = Random(f"{SEED} {interrupt.__name__}")
    for names in KINDS:
        name, skipped = random.choice(names), 0
        while strike(Case(rig, random), name, interrupt, "collecting", skipped):
            skipped += 1
        assert skipped or sys.version_info >= (3, 12), "from Python 3.12 on, an allocation starts no collection"


@pytest.mark.parametrize("fault", ["lost", "in two pieces", "cut short", "in two pieces, around a call"])
def test_a_damaged_delivery_of_a_reply_changes_no_result(rig: Rig, fault: str) -> None:
    random = Random(f"{SEED} {fault}")
    for name in [random.choice(names) for names in KINDS * 2]:
        case, rest, is_sent, steps = Case(rig, random), [], threading.Event(), []

        def deliver(peer: Any, data: bytes, rest: list[Any] = rest, is_sent: threading.Event = is_sent) -> None:
            cut = 0 if fault == "lost" else random.choice([1, 4, 8, random.randrange(1, len(data)), len(data) - 1])
            if "pieces" in fault and rig.fast_path._flight is None:
                cut = len(data)  # A due timer has left the call to the driver, so no step would send the rest.
            peer.socket.sendall(data[:cut])
            if fault in ("lost", "cut short"):
                rig.server.disconnect(peer.host)
            else:
                rest.append(lambda: peer.socket.sendall(data[cut:]))
            is_sent.set()

        def on_step(step: str, case=case, rest=rest, is_sent=is_sent, steps=steps, deliver=deliver) -> None:
            if step == "planning" and not steps:
                steps.append(step)
                rig.server.deliver = deliver
                rig.fast_path.polled_us += 10**6  # No poll before the request.
            elif step == "before a poll" and len(steps) < 3:
                steps.append(step)
                assert is_sent.wait(60)
                if len(steps) == 3 and rest:  # The first piece has been read.
                    rest.pop()()
                    if fault.endswith("around a call"):
                        case.handler_calls()

        case.run(name, on_step)
        assert is_sent.is_set()


def test_a_request_that_the_socket_accepts_in_part_is_completed_by_the_driver(rig: Rig) -> None:
    case, partial, continue_sending = Case(rig, Random(SEED)), [], connection.PolledConnection.continue_sending

    def observed(self: Any, transfer: Any, sent_us: int) -> None:
        partial.append(0 < transfer.sent_bytes < len(transfer.outgoing))
        continue_sending(self, transfer, sent_us)

    def on_step(step: str) -> None:
        for each in rig.driver._connections.values():
            each.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
            each.continue_sending = observed.__get__(each)

    case.run("large put", on_step)
    assert any(partial)


@pytest.mark.parametrize("fails", [False, True])
def test_a_first_attempt_that_read_a_stale_value_runs_again(rig: Rig, fails: bool) -> None:
    rig.warm_up("transaction", "{tag}")
    rig.ordinary.put("{tag}key", b"1")
    seen, batches = [], len(rig.server.cluster.batches)

    def double(transaction: Any) -> None:
        seen.append(int(transaction.get("{tag}key")))
        if len(seen) == 1:
            rig.ordinary.put("{tag}key", b"2")
            if fails:
                raise ValueError("caused by the stale value")
        transaction.put("{tag}key", b"%d" % (2 * seen[-1]))

    rig.router.transact(double)
    assert (seen, rig.router.get("{tag}key")) == ([1, 2], b"4")
    assert len(rig.server.cluster.batches) - batches == (2 if fails else 3), "a refused commit is not sent again"


def test_a_fast_read_outside_a_transaction_makes_it_validate_its_only_key(rig: Rig) -> None:
    rig.ordinary.put("{tag}guard", b"1")
    seen = []

    def read(transaction: Any) -> None:
        seen.append(transaction.get("{tag}guard"))
        with rig.server.lock:  # A call of another router in this process would also be counted.
            machine = rig.server.cluster.machines[rig.server.cluster.shard_map.locate(b"{tag}")[0].shard]
            if len(seen) == 1:
                batch = attrs.evolve(guard_write, session=bytes(16), opens_session=True, values=[b"2"])
                rig.server.cluster._apply_batch(machine, batch)
        rig.router.get("{tag}guarded")

    guard_write = rig.server.cluster.batches[-1]
    rig.warm_up("transaction", "{tag}")
    rig.router.transact(read)
    assert seen == [b"1", b"2"]


@pytest.mark.parametrize("is_changed", [False, True])
def test_a_read_only_transaction_runs_again_only_after_a_change(rig: Rig, is_changed: bool) -> None:
    keys = ["{tag}first", "{tag}second"]
    rig.ordinary.put_many(dict.fromkeys(keys, b"1"))
    rig.warm_up("transaction", "{tag}")
    seen = []

    def read(transaction: Any) -> None:
        seen.append(list(transaction.get_many(keys).values()))
        if is_changed and len(seen) == 1:
            rig.ordinary.put(keys[1], b"2")

    rig.router.transact(read)
    assert seen == ([[b"1", b"1"], [b"1", b"2"]] if is_changed else [[b"1", b"1"]])


# --- coverage and limits


def test_each_operation_uses_the_fast_path(rig: Rig) -> None:
    for name in OPERATIONS:
        steps: list[str] = []
        for _ in range(3):  # As in the warm-up, a single call may take the ordinary path.
            Case(rig, Random(SEED)).run(name, steps.append)  # Its warm-up fails unless a call bypasses the driver.
            if "after a poll" in steps:
                break
        assert "after a poll" in steps, name


INVALID_CALLS = (
    lambda router: router.get(""),
    lambda router: router.get(7),
    lambda router: router.get("\ud800"),
    lambda router: router.get(b"k" * 481),
    lambda router: router.get("key", timeout_seconds=0),
    lambda router: router.read("key", "stale"),
    lambda router: router.read("key", AtLeast("damaged")),
    lambda router: router.put("key", "text"),
    lambda router: router.put("key", bytearray(1)),
    lambda router: router.put("key", b"", ttl_seconds=-1),
    lambda router: router.put("key", b"", if_revision="1"),
    lambda router: router.put("key", b"", if_revision=2, if_absent=1),
    lambda router: router.put("key", b"", if_unchanged=None),
    lambda router: router.delete("key", if_revision=-1),
    lambda router: router.add("key", True),
    lambda router: router.add("key", 1 << 63),
    lambda router: router.add("key", ttl_seconds="1"),
)


def test_invalid_arguments_raise_as_on_the_ordinary_path(rig: Rig) -> None:
    for call in INVALID_CALLS:
        rig.warm_up("put", "")
        errors = []
        for router in (rig.router, rig.ordinary):
            with pytest.raises((TypeError, ShardraftError)) as caught:
                call(router)
            errors.append((caught.type, str(caught.value)))
        assert errors[0] == errors[1]


def test_an_explicit_if_revision_of_none_is_refused(rig: Rig) -> None:
    rig.warm_up("put", "")
    with pytest.raises(TypeError, match="if_unchanged"):
        rig.router.put("warm", b"", if_revision=None)


@pytest.mark.parametrize("write", [lambda r: r.put("warm", b""), lambda r: r.delete("warm"), lambda r: r.add("sum")])
def test_a_write_in_a_transaction_is_refused(rig: Rig, write) -> None:
    rig.warm_up("put", "")
    with pytest.raises(RuntimeError, match="inside the function of a transaction"):
        rig.router.transact(lambda _: write(rig.router))


def test_a_put_that_meets_a_ttl_is_refused_after_one_run_of_the_function(rig: Rig) -> None:
    rig.ordinary.put("held", b"held", ttl_seconds=600)
    rig.warm_up("put", "")
    runs = []
    with pytest.raises(TypeError, match="keep_ttl"):
        rig.router.transact(lambda transaction: runs.append(transaction.put("held", b"sold")))
    assert (len(runs), rig.router.get("held")) == (1, b"held")


def test_causal_tokens_cover_fast_writes_and_reads(rig: Rig) -> None:
    rig.warm_up("put", "{tag}")
    rig.ordinary.put("{tag}other", b"")
    rig.router.get("{tag}other")
    assert rig.router.causal().token_for("{tag}") == rig.ordinary.causal().token_for("{tag}")
    rig.router.put("{tag}other", b"")
    rig.ordinary.get("{tag}other")
    assert rig.router.causal().token_for("{tag}") == rig.ordinary.causal().token_for("{tag}")


def test_a_silent_host_makes_the_call_time_out_with_an_unknown_outcome(rig: Rig) -> None:
    rig.warm_up("put", "{tag}")
    with rig.server.lock, pytest.raises(DeadlineExceeded) as caught:
        rig.router.add("{tag}counter", timeout_seconds=0.02)
    assert caught.value.applied == "unknown"
    rig.assert_settled()


def test_a_value_above_the_limit_takes_the_ordinary_path(rig: Rig) -> None:
    rig.warm_up("put", "{tag}")
    steps: list[str] = []
    rig.on_step = steps.append
    rig.router.put("{tag}large", bytes(WRITE_BYTES_MAX + 1))
    assert steps == []


@pytest.mark.parametrize("name", ["get", "read"])
def test_a_read_in_the_function_of_a_transaction_is_fast_and_is_checked(rig: Rig, name: str) -> None:
    attempts: list[bool] = []

    def is_fast() -> bool:
        rig.fast_path._contended_calls, completed = 0, rig.fast_path.calls_completed
        getattr(rig.router, name)("{tag}key")
        return rig.fast_path.calls_completed > completed

    def function(transaction: Any) -> None:
        attempts.append(is_fast())
        if len(attempts) == 1:
            rig.ordinary.add("{tag}key")
        transaction.put("{tag}key", b"0")

    def has_fast_first_attempt() -> bool:
        attempts.clear()
        rig.warm_up("get", "{tag}")
        rig.router.transact(function)
        assert len(attempts) == 2
        return attempts[0]

    eventually(has_fast_first_attempt)


def test_the_fast_path_stays_closed_after_contention_and_while_nobody_uses_it(rig: Rig) -> None:
    assert strike(Case(rig, Random(SEED)), "get", Case.handler_calls, "after a poll")
    completed = rig.fast_path.calls_completed
    for _ in range(CONTENDED_CALLS // 2):
        rig.router.get("key")
    assert rig.fast_path.calls_completed == completed
    eventually(lambda: [rig.router.get("key") for _ in range(CONTENDED_CALLS)] and rig.fast_path.is_active)
    for _ in range(OPENINGS_MAX + 1):
        rig.router.get_many(["key"])
    assert not rig.fast_path.is_active


def test_a_substitute_for_poll_keeps_the_fast_path_closed(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    poll = select.poll
    monkeypatch.setattr(select, "poll", lambda: poll())  # As gevent does.
    for _ in range(10):
        rig.router.get("key")
    assert rig.fast_path.calls_completed == 0
