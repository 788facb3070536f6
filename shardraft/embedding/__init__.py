"""Hosts that an application starts and stops itself: ``open_local`` and ``open_host`` (docs/integrations/embedding.md).

Several application processes may have the same directory open. The first process starts a detached supervisor, which
runs the host, restarts it after a crash, and stops it once no application process has the directory open. Supervising
from a process instead of a thread keeps the application safe to fork, and lets the host outlive the worker that started
it.

This module must import nothing, so that the supervisor stays small and starts quickly. Start with ``directory``.

- ``directory``: the lock and status files through which application processes and the supervisor coordinate.
- ``host``: ``open_host`` and ``EmbeddedHost``.
- ``local``: ``open_local`` and ``LocalStore``.
- ``attachment``: the application's side of the locking protocol.
- ``sharing``: one attachment for all of a process's handles on a directory.
- ``config_copy``: the copy of the configuration file with which the host started.
- ``deferred_log``: logging warnings after the locks are released.
- ``connector``: how the router of a local store reaches its host.
- ``ports``: reserving the TLS port of a local store.
- ``reaping``: reaping the supervisor in an application that is PID 1.
- ``options``: storing and comparing options, and turning them into a command line.
- ``supervisor``: the supervisor process.
- ``host_process``: the supervisor's child, which runs the host.
- ``local_host``: the certificates, sockets and options of a local store's host.
"""
