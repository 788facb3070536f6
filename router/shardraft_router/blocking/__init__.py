"""The client without ``await``, for scripts, notebooks, threads and servers that fork (docs/blocking.md).

::

    router = open_router("shardraft://h1:7001,h2:7001")
    revision = router.put(b"key", b"value")

This package exports every name of ``shardraft_router``. Its classes run the coroutines of the async classes on a driver
whose waits block the calling thread. It never runs an event loop, and never uses a connection or a session in two
processes.

- ``twins``: ``open_router``, and the blocking wrapper ("twin") of each async class.
- ``bucket``: blocking buckets.
- ``replica``: blocking in-memory replicas.
- ``driver``: drives the core from the threads that wait for it.
- ``connection``: one connection on a non-blocking socket.
- ``signals``: defers signal handlers while the main thread is inside the router.

Start with ``driver``, then read ``twins``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import shardraft_router
from shardraft_router.blocking import twins

if TYPE_CHECKING:
    # Type checkers use the first import of a name, so the blocking classes must come first.
    from shardraft_router.blocking.twins import *  # noqa: F403, I001
    from shardraft_router import *  # type: ignore[assignment]  # noqa: F403
else:
    globals()["__all__"] = shardraft_router.__all__
    for _name in shardraft_router.__all__:
        globals()[_name] = getattr(twins if _name in twins.__all__ else shardraft_router, _name)
