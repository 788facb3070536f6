"""The methods that are recorded, and the wrappers that replace them while telemetry is on."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from functools import wraps
from inspect import iscoroutinefunction, signature
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from shardraft_router import Admin, Lease, Machine, Registration, Replica, Router, Scan, Watch, blocking
from shardraft_router.blocking.driver import BlockingDriver
from shardraft_router.runtime.wrong_client import refuse_await
from shardraft_router.telemetry.attributes import Invocation

if TYPE_CHECKING:
    from shardraft_router.telemetry.recorder import Recorder

Method: TypeAlias = Callable[..., Any]

_SHARED_METHODS: Final[tuple[tuple[type, str, str], ...]] = (
    (Scan, "_read_page", "scan"),
    (Lease, "_acquire", "lock"),
    (Lease, "_keep", "keep"),
    (Lease, "_release", "unlock"),
    (Watch, "__aenter__", "watch"),
    (Replica, "open", "open_replica"),
    (Registration, "start", "register"),
    (Machine, "open", "machine.open"),
    (Machine, "do", "machine.do"),
    (Machine, "query", "machine.query"),
)
"""Async methods that the blocking client also looks up at each call, each with the name of its operation."""

_LOCK: Final = threading.Lock()
_ORIGINALS: Final[dict[tuple[type, str], Method]] = {}
_recorder: Recorder | None = None


def set_recorder(recorder: Recorder | None) -> None:
    """Wrap the recorded methods, or restore them if ``recorder`` is None."""
    global _recorder
    with _LOCK:
        _recorder = recorder
        if recorder is None:
            for (owner, name), method in _ORIGINALS.items():
                setattr(owner, name, method)
            _ORIGINALS.clear()
        elif not _ORIGINALS:
            for owner, name, operation in list(_recorded_methods()):
                method = _ORIGINALS[owner, name] = getattr(owner, name)
                setattr(owner, name, _wrap(method, operation))


def _recorded_methods() -> Iterator[tuple[type, str, str]]:
    yield from _SHARED_METHODS
    # These blocking methods need their own wrappers: they take the fast path, or have captured the async method.
    for owner, twin, names, prefix in (
        (Router, blocking.Router, _public_coroutines(Router), ""),
        (Lease, blocking.Lease, ["put", "batch", "transact", "find_detached"], ""),
        (Machine, blocking.Machine, ["snapshot"], "machine."),
        (Admin, blocking.Admin, _public_coroutines(Admin), "admin."),
    ):
        for name in names:
            yield owner, name, prefix + name
            yield twin, name, prefix + name


def _public_coroutines(owner: type) -> list[str]:
    return [name for name, method in vars(owner).items() if iscoroutinefunction(method) and not name.startswith("_")]


def _wrap(method: Method, operation: str) -> Method:
    parameter = [*signature(method).parameters, ""][1]

    def record(receiver: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> AbstractContextManager[None]:
        # The recorder is looked up here, because a program may keep a bound wrapper while the options change.
        recorder = _recorder
        if recorder is None or _is_exempt(operation, receiver):
            return nullcontext()
        return recorder.record(
            Invocation(operation, receiver, parameter, arguments[0] if arguments else named.get(parameter))
        )

    @wraps(method)
    async def async_wrapper(self: Any, /, *arguments: Any, **named: Any) -> Any:
        with record(self, arguments, named):
            return await method(self, *arguments, **named)

    @wraps(method)
    def blocking_wrapper(self: Any, /, *arguments: Any, **named: Any) -> Any:
        refuse_await(method.__name__)  # The method's own check sees this wrapper instead of the program.
        with record(self, arguments, named):
            return method(self, *arguments, **named)

    return async_wrapper if iscoroutinefunction(method) else blocking_wrapper


def _is_exempt(operation: str, receiver: Any) -> bool:
    if operation == "transact":  # The blocking twin has recorded this call already.
        return isinstance(vars(receiver).get("_driver"), BlockingDriver)
    # The garbage collector may release a lock at any point, even while this thread holds one of OpenTelemetry's locks.
    return operation == "unlock" and isinstance(sys.exception(), GeneratorExit)
