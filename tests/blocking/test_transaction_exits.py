"""A function that ends with a ``BaseException`` has its reads validated, unless that exception interrupted it."""

import asyncio
import ctypes
import signal
import sys
import threading

import anyio
import pytest

from shardraft_router.blocking.signals import SIGNALS
from tests.arguments.surface import resolved
from tests.blocking.each_client import client as client
from tests.blocking.each_client import on_each_client, transact

pytestmark = pytest.mark.anyio


class Stop(BaseException):
    pass


def throw(error):
    raise error


def exit_in_a_signal_handler(is_deferred=False):
    def handler(*_):
        signal.signal(signal.SIGUSR1, before)  # Many handlers uninstall themselves first.
        sys.exit()

    before = signal.signal(signal.SIGUSR1, handler)
    if is_deferred:  # As if the signal arrived during a read of the blocking client.
        SIGNALS.hold()
    signal.raise_signal(signal.SIGUSR1)
    SIGNALS.release()


def exit_after_ctrl_c():
    try:
        raise KeyboardInterrupt
    except KeyboardInterrupt:
        sys.exit(130)


def stop_from_outside():
    """Interrupt this thread as the time limits of task queues do."""
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(threading.get_ident()), ctypes.py_object(Stop))
    while True:
        pass


@on_each_client
@pytest.mark.parametrize(
    ("end", "raised", "is_own"),
    [
        pytest.param(sys.exit, SystemExit, True, id="exit"),
        pytest.param(lambda: throw(Stop()), Stop, True, id="own class"),
        pytest.param(lambda: throw(BaseExceptionGroup("", [SystemExit()])), BaseExceptionGroup, True, id="group"),
        pytest.param(lambda: throw(KeyboardInterrupt()), KeyboardInterrupt, False, id="Ctrl-C"),
        pytest.param(lambda: throw(asyncio.CancelledError()), asyncio.CancelledError, False, id="cancellation"),
        pytest.param(
            lambda: throw(BaseExceptionGroup("", [SystemExit(), KeyboardInterrupt()])),
            BaseExceptionGroup,
            False,
            id="group with Ctrl-C",
        ),
        pytest.param(exit_in_a_signal_handler, SystemExit, False, id="signal handler"),
        pytest.param(lambda: exit_in_a_signal_handler(True), SystemExit, False, id="deferred signal handler"),
        pytest.param(exit_after_ctrl_c, SystemExit, False, id="exit after Ctrl-C"),
        pytest.param(stop_from_outside, Stop, False, id="another thread"),
    ],
)
async def test_only_the_functions_own_exit_after_an_outdated_read_is_retried(client, rival, end, raised, is_own):
    async def function(transaction):
        values.append(await resolved(transaction.get("key")))
        transaction.put("written", b"")
        if len(values) == 1:
            rival.put("key", b"new")
        end()

    values = []
    await resolved(client.put("key", b"old"))
    with pytest.raises(raised):
        await transact(client, function)
    assert values == ([b"old", b"new"] if is_own else [b"old"])
    assert rival.get("written") is None


@pytest.mark.parametrize(("kind", "anyio_backend"), [("async", "trio"), ("async", "asyncio")])
async def test_a_cancelled_function_is_not_validated(client, rival):
    async def function(transaction):
        values.append(await transaction.get("key"))
        rival.put("key", b"new")
        scope.cancel()
        await anyio.sleep_forever()

    values = []
    with anyio.CancelScope() as scope:
        await client.transact(function)
    assert (values, scope.cancelled_caught) == ([None], True)
