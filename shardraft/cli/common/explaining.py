"""Explains on standard error why a command is still waiting.

Every data command imports this module, and few wait. So anyio and ``outages`` are imported only when they are needed.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from shardraft.errors import DeadlineExceeded, ShardraftError
from shardraft.requests import StatusReply

if TYPE_CHECKING:
    from shardraft.cli.common.outages import Answers
    from shardraft_router import Router, blocking

EXPLAIN_AFTER_SECONDS: Final = 0.1
"""How long a command waits before it requests the status of all hosts, to find the cause of the delay."""
TIMEOUT_SECONDS_MIN: Final = 0.9
"""A command with at most this timeout does not explain why it is waiting, because its error soon gives the reason."""
POLL_SECONDS_MAX: Final = 0.5
SECOND_POLL_SECONDS_MAX: Final = 4.0
"""The timeout of the second status request, which is sent if the first one timed out.

A slow host may only be busy or behind a distant proxy, so it gets this long before it is reported as unreachable.
"""


async def explain_waiting(router: Router, timeout_seconds: float, needs_quorum: bool = True) -> None:
    """Request the status of all hosts, and print why the cluster is unavailable, if it is.

    This runs concurrently with the command, which keeps retrying. Without ``needs_quorum``, one host is enough for it.
    """
    import anyio

    if timeout_seconds <= TIMEOUT_SECONDS_MIN:
        return
    await anyio.sleep(EXPLAIN_AFTER_SECONDS)
    try:
        answers = await router.status(timeout_seconds=POLL_SECONDS_MAX)
        if _has_timeout(answers):
            answers = await router.status(timeout_seconds=SECOND_POLL_SECONDS_MAX)
    except ShardraftError:
        return
    if needs_quorum or not any(isinstance(answer, StatusReply) for answer in answers):
        _print_outage(answers, timeout_seconds)


@contextmanager
def closing_and_explaining(router: blocking.Router, timeout_seconds: float) -> Iterator[blocking.Router]:
    """Like ``explain_waiting``, but for a blocking router and in a thread. Closes ``router`` at the end."""
    is_done = threading.Event()

    def explain() -> None:
        if timeout_seconds <= TIMEOUT_SECONDS_MIN or is_done.wait(EXPLAIN_AFTER_SECONDS):
            return
        try:
            answers = router.status(timeout_seconds=POLL_SECONDS_MAX)
            if _has_timeout(answers):
                answers = router.status(timeout_seconds=SECOND_POLL_SECONDS_MAX)
        except (ShardraftError, RuntimeError):  # The RuntimeError says that the router was closed meanwhile.
            return
        if not is_done.is_set():
            _print_outage(answers, timeout_seconds)

    thread = threading.Thread(target=explain, name="shardraft-explain")
    thread.start()
    try:
        yield router
    finally:
        is_done.set()
        router.close()  # This also ends the thread's status request.
        thread.join()


def _has_timeout(answers: Answers) -> bool:
    return any(not isinstance(each, StatusReply) and isinstance(each.error, DeadlineExceeded) for each in answers)


def _print_outage(answers: Answers, timeout_seconds: float) -> None:
    from shardraft.cli.common.outages import diagnose_outage

    if outage := diagnose_outage(answers):
        print(f"{outage}; trying for {timeout_seconds:g} s", file=sys.stderr, flush=True)
