"""A Raft-replicated, sharded key-value store with a tree of read replicas.

This package is the server side: the pure core (``raft``, ``kv``, ``shards``, ``learner``,
``host``), the two worlds that drive it (``server`` and ``sim``) and the commands (``cli``).
Programs that use a cluster import ``shardraft_router``; its ``open_router`` is here too.

Importing ``shardraft`` loads neither trio nor lmdb nor pycapnp.
"""

from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from shardraft import testing as testing
    from shardraft_router import open_router as open_router

__version__ = "0.1.0"


def build() -> str:
    """How the pure rooms run: ``"compiled"`` (a wheel's) or ``"plain Python"`` (a checkout's).

    See docs/architecture.md, "The compiled core".
    """
    spec = find_spec("shardraft.types")
    return "plain Python" if spec is None or str(spec.origin).endswith(".py") else "compiled"


def __getattr__(name: str) -> object:
    if name == "open_router":
        return import_module("shardraft_router").open_router
    if name == "testing" and find_spec("shardraft.testing"):
        return import_module("shardraft.testing")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
