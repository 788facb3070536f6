"""An exception from a signal handler, at any bytecode, leaves behind nothing that ``with`` or an exit stack entered."""

import gc
import signal
import sys
import threading
from contextlib import ExitStack
from itertools import count, product

import pytest

from shardraft.platform.signals import get_handler
from shardraft_router import command
from shardraft_router.blocking import LockHeld, open_router
from shardraft_router.blocking.signals import SIGNALS
from tests.blocking.test_router import TimeLimit, driver_of, handling, raise_time_limit
from tests.eventually import eventually

LONG = 600


class Counter:
    count = 0

    @command
    def add(self):
        self.count += 1


RESOURCES = {
    "lock": lambda router: router.lock("struck", ttl_seconds=LONG),
    "registration": lambda router: router.register("struck", b"", ttl_seconds=LONG),
    "watch": lambda router: router.watch(key="struck"),
    "replica": lambda router: router.open_replica("{struck}/"),
    "machine": lambda router: router.machine("struck", Counter),
    "bucket watch": lambda router: router.bucket("{struck}/").watch(),
    "bucket replica": lambda router: router.bucket("{struck}/").open_replica(),
}


def in_statement(resource):
    with resource:
        pass


def in_failing_block(resource):
    with resource:
        raise TimeLimit


def in_stack(resource):
    with ExitStack() as stack:
        stack.enter_context(resource)


class Strike:
    """A trace function that runs the signal's handler before the bytecode with the number ``step``.

    While the router defers signals, they all take effect at its next wait or its return, so only the waits count there.
    Without ``includes_driver``, the same holds for the code that enters and leaves the driver, which all calls share.
    """

    def __init__(self, step, includes_driver):
        self.left = step
        self._skipped = () if includes_driver else ("signals.py", "driver.py")

    def __call__(self, frame, event, _):
        code = frame.f_code
        is_deferred = SIGNALS._holder and get_handler(signal.SIGUSR1) is SIGNALS._stand_in
        if event == "call" and code.co_name != "block":
            frame.f_trace_opcodes = True
            is_skipped = is_deferred and code.co_name not in ("release", "_restore")
            return None if is_skipped or code.co_filename.endswith(self._skipped) else self
        if event == "call" or (event == "opcode" and not is_deferred):
            self.left -= 1
            if self.left == 0:
                get_handler(signal.SIGUSR1)(signal.SIGUSR1, frame)
        return None if event == "call" else self


def run_with(trace, block, resource):
    """Return the exception that ends ``block``, or None."""

    # A trace function can raise where no signal handler runs, and so leave ``sys.exception()`` set. A generator has its
    # own such state, which therefore does not reach later tests.
    def run():
        try:
            sys.settrace(trace)
            block(resource)
        except TimeLimit as error:
            sys.settrace(None)
            yield error
        finally:
            sys.settrace(None)

    return next(run(), None)


def is_idle(router):
    """Returns whether nothing is open. Everything that is open needs the background thread."""
    driver = driver_of(router)
    router.get("absent")  # Sends the deletes, for which the background thread would wait up to a second.
    return driver.call(lambda: all(ended.is_set for ended in driver._needed_us) and not driver.core.watches.watchers)


@pytest.fixture
def finalizers_may_be_struck(monkeypatch):
    """Python reports and ignores an exception in a finalizer. The default hook would keep its traceback."""
    ignored = set()
    monkeypatch.setattr(sys, "unraisablehook", lambda report: ignored.add(report.exc_type))
    gc.collect()
    gc.freeze()  # Makes the test's collections cheap.
    yield
    gc.unfreeze()
    assert ignored <= {TimeLimit}


@pytest.mark.slow
@pytest.mark.usefixtures("finalizers_may_be_struck")
@pytest.mark.parametrize(("kind", "block"), [*product(RESOURCES, [in_statement, in_stack]), ("lock", in_failing_block)])
def test_nothing_stays_open_after_an_exception_at_any_bytecode(router, kind, block):
    driver = driver_of(router)
    with handling(raise_time_limit):
        for step in count(1):
            strike, resource = Strike(step, (kind, block) == ("lock", in_statement)), RESOURCES[kind](router)
            kept = run_with(strike, block, resource), resource
            if block is in_stack:  # A statement cleans up even while the resource and the traceback exist.
                del kept, resource
                gc.collect()
            eventually(lambda: is_idle(router))
            if strike.left > 0:
                break
    assert step > 100
    assert (driver_of(router), router.contenders("struck"), router.get("struck")) == (driver, [], None)


def strike_at_exit(frame, event, _):
    if frame.f_code.co_name in ("__exit__", "_leave") and frame.f_back.f_code is in_statement.__code__:
        raise TimeLimit


def test_a_lock_is_released_with_a_warning_although_its_lease_is_kept(router, rival, caplog):
    lease = router.lock("kept", ttl_seconds=LONG)
    assert isinstance(run_with(strike_at_exit, in_statement, lease), TimeLimit)
    with rival.lock("kept", wait_seconds=60) as successor:
        assert (successor.fencing > lease.fencing, lease.seconds_left) == (True, 0)
    eventually(lambda: "its with block was interrupted" in caplog.text)


@pytest.mark.slow
@pytest.mark.usefixtures("finalizers_may_be_struck")
def test_a_lock_is_released_although_further_exceptions_interrupt_each_cleanup(router, rival, monkeypatch):
    lease = router.lock("struck again", ttl_seconds=3)
    abandon = lease._abandon

    def abandon_unless_struck():
        if threading.current_thread() is threading.main_thread() and not SIGNALS.held_by_caller:
            raise TimeLimit
        abandon()

    monkeypatch.setattr(lease, "_abandon", abandon_unless_struck)
    assert isinstance(run_with(strike_at_exit, in_statement, lease), TimeLimit)
    with rival.lock("struck again", wait_seconds=60) as successor:
        assert successor.fencing > lease.fencing


def test_a_replica_can_be_entered_again_at_once(router):
    router.put("{again}/key", b"value")
    replica = router.open_replica("{again}/")
    assert isinstance(run_with(strike_at_exit, in_statement, replica), TimeLimit)
    with replica:
        assert replica.get("{again}/key") == b"value"


def assert_held(router, name):
    with pytest.raises(LockHeld):
        router.lock(name, wait_seconds=0).acquire()


@pytest.mark.parametrize("enter", ["acquire", "__enter__"])
def test_a_statement_that_cannot_enter_a_held_lease_does_not_release_it(router, enter):
    lease = getattr(router.lock("twice", ttl_seconds=LONG), enter)()
    with pytest.raises(RuntimeError, match="entered once"):
        in_statement(lease)
    assert_held(router, "twice")
    lease.release()


def test_a_lease_stays_held_if_its_stack_or_its_exit_method_is_dropped(router):
    lease = router.lock("popped", ttl_seconds=LONG)
    method = lease.__exit__
    with ExitStack() as stack:
        stack.enter_context(lease)
        stack.pop_all()
    del stack, method
    gc.collect()
    assert_held(router, "popped")
    lease.release()


def test_a_registration_that_was_started_without_a_block_outlives_its_object(cluster):
    with open_router(cluster.endpoints) as router:
        router.register("started", b"up", ttl_seconds=LONG).start()
        gc.collect()
        assert [router.get("started") for _ in range(2)] == [b"up"] * 2
