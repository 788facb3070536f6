"""Keeps the error of a call that timed out from keeping its router alive.

The core keeps such a call until its reply is read, which in an idle blocking router is never. The traceback of a raised
error refers to the caller's frames, and so to the router. A dropped router would then keep its sessions and sockets.
"""

from __future__ import annotations

from copy import copy

from shardraft.errors import DeadlineExceeded, ShardraftError


def detached(error: ShardraftError) -> ShardraftError:
    """Return the error to raise for a call's ``error``: for a timeout, a copy that takes over the traceback."""
    if not isinstance(error, DeadlineExceeded):
        return error
    raised = copy(error).with_traceback(error.__traceback__)
    raised.__cause__, raised.__context__ = error.__cause__, error.__context__
    raised.__suppress_context__ = error.__suppress_context__
    error.__traceback__ = None
    return raised
