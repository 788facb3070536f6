"""A real cluster for the tests of programs (docs/testing.md).

::

    async with shardraft.testing.cluster() as cluster, open_router(cluster.endpoints) as router:
        await router.put(b"key", b"value")
        await cluster.kill_leader(b"key")

Under a plain ``with`` the cluster has the same names without ``await``. What this room never does: stand in for a
part of the product, or leave a process behind.

pytest imports it in every run, so names are loaded when they are first used.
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
