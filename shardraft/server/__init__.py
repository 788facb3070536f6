"""The server process: drives one ``Host`` with trio, sockets and threads.

This package makes no decisions about Raft, keys or learners. It executes the output of each turn, and reports the
results to the host as events.

Start reading at ``app``, then ``running`` and ``loop.turns``.

- ``app``: the entry point, signal handling and exit codes.
- ``options``: the validated command line.
- ``processes``: the supervisor, which runs the processes of ``--processes`` and the HTTP gateway.
- ``running``: assembles a host, serves, and shuts down gracefully.
- ``startup``: what a process checks and opens before it serves.
- ``loop``: the main loop, and the disk threads.
- ``network``: inbound and outbound connections.
- ``telemetry``: structured, rate-limited log lines.
- ``event_names``: the stable name of each log event.
"""
