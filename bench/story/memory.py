"""Limits the memory of a server, including its page cache, so that its state does not fit."""

from __future__ import annotations

import os
from contextlib import ExitStack
from pathlib import Path

HOST_MEMORY_BYTES = 1 << 30
_GROUPS = Path("/sys/fs/cgroup")


def limit_memory(stack: ExitStack, name: str, memory_bytes: int = HOST_MEMORY_BYTES) -> tuple[str, ...]:
    """Create a control group that lasts until ``stack`` closes, and return the prefix that runs a command in it.

    The prefix is empty where control groups are not available.
    """
    try:
        parent, setting = _GROUPS, "memory.max"
        for line in Path("/proc/self/cgroup").read_text().splitlines():
            if ":memory:/" in line:  # Only version 1 allows limits below a group that has processes.
                parent, setting = _GROUPS / "memory" / line.partition(":memory:/")[2], "memory.limit_in_bytes"
        group = parent / f"shardraft-story-{os.getpid()}-{name}"
        group.mkdir()
        stack.callback(group.rmdir)
        with open(group / setting, "r+") as limit:
            limit.write(str(memory_bytes))
    except OSError:
        return ()
    return "sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs")
