"""Operating system differences: Linux's fast calls, with fallbacks for macOS and, for the client, Windows.

Features are detected by name where possible, because some Python builds and libraries (conda-forge, eventlet) lack them
on Linux too. That also lets tests/platform exercise the fallbacks on Linux. This package imports nothing else from
shardraft, and pure code must not import it.

On macOS every sync uses ``fcntl(F_FULLFSYNC)``, which flushes the drive's cache, and a dead connection is found only by
timeouts. Disk space for the log is not reserved in advance there, nor on a file system without ``posix_fallocate``.

For durability, start with ``durable``.

- ``at_once``, ``system_calls``: the system calls of every request, in Python and in C.
- ``clock``: a monotonic clock that includes suspension, the identity of the boot, and the CPU time of threads.
- ``durable``: syncs, and the atomic replacement of a file.
- ``files``: preallocation, the page cache, and the limit on open files. Needs a POSIX system.
- ``init_process``: forwards signals and reaps orphans as process 1 of a container.
- ``pinned_directory``: a path that follows an open directory when it is renamed. Needs a POSIX system.
- ``memory_maps``: the limit on address space, page faults, and the readahead of a file. Needs a POSIX system.
- ``names``: name lookups that outlive an attempt to connect.
- ``polling``: eventfd, poll and epoll, or portable substitutes.
- ``process_groups``: runs a command so that it can be stopped together with its descendants.
- ``processes``: fork hooks, resident memory, usable cores, and the environment for child processes.
- ``signals``: fast replacement of Python's signal handlers.
- ``standard_error``: a ``sys.stderr`` that never blocks.
- ``log_limit``: the rate limit on the lines that hosts and gateways log.
- ``tcp``: TCP options and queries that not every system has.
- ``unix_sockets``: the limit on a socket's path, and the account of its peer. Needs a POSIX system.
- ``windows_jobs``: the job objects with which ``process_groups`` stops descendants on Windows.
- ``windows_pipes``: the usual error for a pipe without a reader, on Windows.
- ``working_directory``: calls a library although the working directory is deleted or inaccessible.
"""
