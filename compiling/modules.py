"""What is compiled, and what is not although it lies in a compiled room."""

from __future__ import annotations

from pathlib import Path
from typing import Final

PACKAGES: Final = {"shardraft": Path("shardraft"), "shardraft_router": Path("router/shardraft_router")}
"""Each package and where it lies in the source tree."""

SCHEMA: Final = Path("schema")
"""Where the schemas lie in the source tree; in a wheel they are in ``shardraft/schema``."""

ROOMS: Final = (
    "shardraft/types.py",
    "shardraft/config.py",
    "shardraft/requests",
    "shardraft/raft",
    "shardraft/kv",
    "shardraft/shards",
    "shardraft/learner",
    "shardraft/host",
    "shardraft/sim",
    "shardraft/wire",
    "shardraft/server/arrivals.py",
    "shardraft/storage/log/clock.py",
    "shardraft/storage/log/commits.py",
    "shardraft/server/turns.py",
    "shardraft/server/poller.py",
    "shardraft/server/intake.py",
    "shardraft/storage/log/blocks.py",
    "shardraft/storage/layout.py",
    "shardraft/storage/log/shard_logs.py",
    "shardraft/transport/flow.py",
    "shardraft_router/core",
    "shardraft_router/runtime/wait_slots.py",
    "shardraft_router/runtime/dispatcher.py",
    "shardraft_router/readings.py",
)
"""The pure rooms, nearly all of whose time is Python that a compiler sees, what makes bytes of their values, what a
host does between two waits (docs/architecture.md, "The compiled core"), and what each call of a router goes through
without waiting in it.
"""

WRITTEN_IN_C: Final = (
    "shardraft/octets/native.c",
    "shardraft/storage/log/block_writer.c",
    "shardraft/transport/socket_calls.c",
)
"""Modules that need a C compiler; in a source tree Python does it (``octets.functions``, ``storage.log.writers``,
``transport.at_once``).
"""

LEFT_AS_THEY_ARE: Final = {
    "shardraft/sim/failure.py": "mypyc makes no subclass of AssertionError",
    "shardraft/sim/workloads/machines.py": "it marks a method as a command, and inherits from a plain class",
    "shardraft_router/core/machines/": "it inspects and runs the program's own classes",
}
"""Modules of the compiled rooms that stay Python, and why. A package's ``__init__`` does too: it only names things."""

NOT_COMPILED_IN_WHEELS: Final = ("shardraft/sim/",)
"""Hosts and clients never run these, and compiling them would make every install slower."""

DESCRIBED: Final = Path("shardraft", "_described.py")


def generated_files(tree: Path) -> list[Path]:
    """What a compiled wheel holds beside the Python modules, relative to the compiled ``tree``."""
    return [DESCRIBED, *(path.relative_to(tree) for path in sorted(tree.rglob("*.so")))]


def compiled_modules(tree: Path) -> list[str]:
    """The modules to compile in a tree laid out like a wheel, relative to it, sorted."""
    found = []
    for room in ROOMS:
        paths = [tree / room] if room.endswith(".py") else sorted((tree / room).rglob("*.py"))
        found += [str(path.relative_to(tree)) for path in paths if path.name != "__init__.py"]
    return [module for module in found if not module.startswith(tuple(LEFT_AS_THEY_ARE))]
