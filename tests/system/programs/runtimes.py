"""The ways in which a program runs its tasks. In a thread, a coroutine blocks instead of suspending."""

import asyncio
import signal
import threading
import time
from contextlib import contextmanager

import trio

import shardraft_router
from shardraft_router import blocking
from tests.system.programs.gateway_client import GatewayClient, giving_up_after


class Cancelled(BaseException):
    """The call was cancelled on purpose. Like ``KeyboardInterrupt``, this passes through a transaction's retries."""


class _EventLoop:
    can_cancel_blocks = True

    def open_router(self, settings, **options):
        return shardraft_router.open_router(settings.endpoints, certificates=settings.certificates, **options)


class Asyncio(_EventLoop):
    pause = staticmethod(asyncio.sleep)

    def run(self, main):
        async def with_tasks():
            async with asyncio.TaskGroup() as self._tasks:
                await main()

        asyncio.run(with_tasks())

    def spawn(self, function):
        self._tasks.create_task(function())

    async def cancel_after(self, seconds, function):
        try:
            async with asyncio.timeout(seconds) as scope:
                return await function()
        except TimeoutError:
            if scope.expired():
                raise Cancelled from None
            raise


class Trio(_EventLoop):
    pause = staticmethod(trio.sleep)

    def run(self, main):
        async def with_tasks():
            async with trio.open_nursery() as self._tasks:
                await main()

        trio.run(with_tasks)

    def spawn(self, function):
        self._tasks.start_soon(function)

    async def cancel_after(self, seconds, function):
        with trio.move_on_after(seconds):
            return await function()
        raise Cancelled


class Threads:
    can_cancel_blocks = False
    """A signal could arrive in this test's own code, between entering a block and its body."""

    def open_router(self, settings, **options):
        return _Awaitable(blocking.open_router(settings.endpoints, certificates=settings.certificates, **options))

    def run(self, main):
        _complete(main())

    def spawn(self, function):
        threading.Thread(target=self.run, args=(function,)).start()

    async def pause(self, seconds):
        time.sleep(seconds)

    async def cancel_after(self, seconds, function):
        if threading.current_thread() is not threading.main_thread():
            return await function()
        with _alarm(seconds):
            return await function()


class Http(Threads):
    def open_router(self, settings, **options):
        return _Awaitable(GatewayClient(settings.gateway, settings.certificates))

    async def cancel_after(self, seconds, function):
        with giving_up_after(seconds):
            return await function()


@contextmanager
def _alarm(seconds):
    def interrupt(*_):
        if is_armed:
            raise Cancelled

    is_armed = True
    signal.signal(signal.SIGALRM, interrupt)
    try:
        signal.setitimer(signal.ITIMER_REAL, seconds)
        yield
    finally:
        is_armed = False
        signal.setitimer(signal.ITIMER_REAL, 0)


def _complete(coroutine):
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("a coroutine in a thread has suspended")


class _Awaitable:
    """Gives an object of the blocking client the interface of its async twin."""

    _FACTORIES = ("bucket", "lock", "election", "register", "watch", "follow", "open_replica", "machine")

    def __init__(self, target, plain_methods=("take", "causal", "prefer")):
        self._target, self._plain_methods = target, plain_methods

    def __getattr__(self, name):
        member = getattr(self._target, name)
        if not callable(member) or name in self._plain_methods:
            return member
        if name in self._FACTORIES:
            return lambda *arguments, **options: _Awaitable(member(*arguments, **options))

        async def call(*arguments, **options):
            return member(*arguments, **options)

        return call

    async def transact(self, function, **options):
        return self._target.transact(lambda each: _complete(function(_Awaitable(each, ("put",)))), **options)

    async def __aenter__(self):
        return _Awaitable(self._target.__enter__())

    async def __aexit__(self, *error):
        return self._target.__exit__(*error)
