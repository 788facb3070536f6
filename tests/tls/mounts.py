"""Imitates files that are mounted alone, without the privileges that a mount needs."""

import os
from contextlib import ExitStack, contextmanager
from unittest import mock

from shardraft.tls import file_mounts


@contextmanager
def mounted_alone(sources):
    """Bind each path in ``sources`` to the inode of its source file, as a mount does."""
    with ExitStack() as stack:
        for path, source in sources.items():
            path.symlink_to(f"/proc/{os.getpid()}/fd/{stack.enter_context(source.open('rb')).fileno()}")
        stack.enter_context(mock.patch.object(file_mounts, "_is_mount_point", lambda path, *_: path in sources))
        yield
