"""Real clusters for the tests of applications (docs/python/testing.md).

::

    async with shardraft.testing.cluster() as cluster, open_router(cluster.endpoints) as router:
        await router.put(b"key", b"value")
        await cluster.kill_leader(b"key")

Under a plain ``with``, the cluster has the same methods without ``await``. This package never mocks a part of the
product, and never leaves a process running. pytest imports it in every run, so its names are loaded lazily.

- ``clusters``: ``cluster`` and the cluster classes. Start here.
- ``fixtures``: the pytest plugin, with the ``shardraft_cluster`` fixture.
- ``wider_fixtures``: blocks class-, module- and session-scoped fixtures from using the developer's own cluster.
"""

import sys
from typing import TYPE_CHECKING

from shardraft import _import_lazily
from shardraft.platform.processes import NEEDS_WSL

if TYPE_CHECKING:
    from shardraft.testing.clusters import AsyncCluster, BlockingCluster, cluster

__all__ = ["cluster", "AsyncCluster", "BlockingCluster"]


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if sys.platform == "win32":
        raise ImportError(f"a shardraft test cluster {NEEDS_WSL}")
    return getattr(_import_lazily("shardraft.testing.clusters"), name)
