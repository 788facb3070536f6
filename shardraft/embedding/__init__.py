"""Hosts that an application starts and stops itself: ``open_local`` and ``open_host`` (docs/embedding.md).

All processes that open a directory are its *users*. The first starts a detached supervisor, which runs the host,
restarts it after a crash, and stops it when no user is left. Supervising from a process instead of a thread keeps the
application safe to fork, and lets the host outlive the worker that started it.

This module imports nothing, so that the supervisor stays small and starts quickly.
"""
