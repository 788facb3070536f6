"""The client without ``await``, for scripts, notebooks, threads and servers that fork (docs/blocking.md).

::

    router = open_router("shardraft://h1:7001,h2:7001")
    revision = router.put(b"key", b"value")

It has every name of ``shardraft_router``. ``twins`` run the very coroutines of the asynchronous classes, on a
``driver`` whose waits block. What it never does: run an event loop, or use a connection or a session in two processes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import shardraft_router
from shardraft_router.blocking import twins

if TYPE_CHECKING:
    # For a type checker the first import of a name counts.
    from shardraft_router.blocking.twins import *  # noqa: F403, I001
    from shardraft_router import *  # type: ignore[assignment]  # noqa: F403
else:
    globals()["__all__"] = shardraft_router.__all__
    for _name in shardraft_router.__all__:
        globals()[_name] = getattr(twins if _name in twins.__all__ else shardraft_router, _name)
