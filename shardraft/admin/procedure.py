"""The building blocks of administrative procedures.

A procedure is a generator. It yields *effects* and is resumed with their results, so it never touches a socket, a file
or a clock. ``shardraft_router.runtime.procedures`` runs procedures against a real cluster, and
``sim.operators.procedures`` runs them in the simulator.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Sequence
from functools import partial
from typing import Any, TypeAlias, TypeVar

import attrs

from shardraft.errors import ShardraftError
from shardraft.requests import ClientReply, ClientRequest
from shardraft.shards.shard_map import ShardMap
from shardraft.types import NEVER_US

Result = TypeVar("Result")


@attrs.frozen(slots=True, eq=False)
class Send:
    """Start a request without waiting for its reply. The driver assigns the request id.

    Without a deadline, the request may take as long as the host keeps responding to probes, and the connection stays
    open until the procedure ends. ``changes`` marks a request that modifies state, whose outcome is unknown if the
    reply is lost.
    """

    endpoint: str
    request: ClientRequest
    deadline_us: int = NEVER_US
    changes: bool = False

    def with_id(self, request_id: int) -> ClientRequest:
        return attrs.evolve(self.request, request_id=request_id)


@attrs.frozen(slots=True)
class Receive:
    """Wait for requests that were started earlier. The result is a list with one ``Outcome`` per request."""

    sent: Sequence[Send]


@attrs.frozen(slots=True)
class Sleep:
    """Wait for ``duration_us``, which may be 0. The result is the monotonic time in microseconds."""

    duration_us: int


class GetDeadline:
    """Get the deadline for an operation that starts now, based on the caller's timeout."""


@attrs.frozen(slots=True)
class GetMap:
    """Get the shard map of the router that runs the procedure. Fails if the router has no map by the deadline."""

    deadline_us: int


class GetFoundingId:
    """Get the founding id of the router that runs the procedure. It is empty until a host has presented one."""


@attrs.frozen(slots=True)
class Invoke:
    """Call a caller-supplied function, which may block. The procedure receives its return value or exception."""

    function: Callable[[], object]


Effect: TypeAlias = Send | Receive | Sleep | GetDeadline | GetMap | GetFoundingId | Invoke
Procedure: TypeAlias = Generator[Effect, Any, Result]
Outcome: TypeAlias = ClientReply | ShardraftError


@attrs.frozen(slots=True)
class Progress:
    """One event in a long operation. Exactly one of the first three fields is set.

    ``message`` is a line for the operator. ``size_bytes`` counts snapshot data copied since the previous event.
    ``result`` is the outcome for one shard: a ``ShardChange`` or a ``ShardRecovery``.
    """

    message: str = ""
    size_bytes: int = 0
    result: object = None
    manifest: bytes = attrs.field(default=b"", repr=False)
    """The first chunk of a snapshot, if ``size_bytes`` counts that chunk. It states the snapshot's size."""


OnProgress: TypeAlias = Callable[[Progress], object] | None


def request_all(
    endpoints: Iterable[str], request: ClientRequest, deadline_us: int = NEVER_US, *, changes: bool = False
) -> Procedure[list[Outcome]]:
    """Send a request to several endpoints concurrently. Errors are returned, not raised."""
    sent = []
    for endpoint in endpoints:
        sent.append(Send(endpoint, request, deadline_us, changes))
        yield sent[-1]
    outcomes: list[Outcome] = yield Receive(sent)
    return outcomes


def request_one(endpoint: str, request: ClientRequest, reply_class: type[Result]) -> Procedure[Result]:
    """Send a request without a deadline, and return its reply or raise its error."""
    (outcome,) = yield from request_all([endpoint], request)
    return expect(outcome, reply_class)


def expect(outcome: Outcome, reply_class: type[Result]) -> Result:
    if isinstance(outcome, ShardraftError):
        raise outcome
    assert isinstance(outcome, reply_class), "the router checks replies against the request table"
    return outcome


def now() -> Procedure[int]:
    now_us: int = yield Sleep(0)
    return now_us


def new_deadline() -> Procedure[int]:
    deadline_us: int = yield GetDeadline()
    return deadline_us


def known_map(deadline_us: int) -> Procedure[ShardMap]:
    shard_map: ShardMap = yield GetMap(deadline_us)
    return shard_map


def known_founding_id() -> Procedure[bytes]:
    founding_id: bytes = yield GetFoundingId()
    return founding_id


def invoke(function: Callable[..., Result], *arguments: object) -> Procedure[Result]:
    result: Result = yield Invoke(partial(function, *arguments))
    return result


def report(
    on_progress: OnProgress, message: str = "", *, size_bytes: int = 0, result: object = None, manifest: bytes = b""
) -> Procedure[None]:
    if on_progress is not None:
        yield from invoke(on_progress, Progress(message, size_bytes, result, manifest))


def listed(numbers: Iterable[int], separator: str = " ") -> str:
    return separator.join(map(str, numbers))
