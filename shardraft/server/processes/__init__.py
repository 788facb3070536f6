"""The child processes of a command: those of ``--processes``, and the gateway of ``--http``.

One supervisor restarts all of them by the same rules, and ``shardraft dev`` builds on it. Start with ``supervisor``.

- ``supervisor``: starts, restarts and stops children.
- ``supervised``: stops a child when its supervisor exits.
- ``gateway``: supervises the HTTP gateway, and holds its port.
- ``service``: runs the processes of a command with ``--processes`` as one service.
- ``shared_port``: that service for gateways, whose processes share the connections of one port.
- ``host_service``: that service for hosts and learners, with their gateway.
- ``options``: the options of each host or learner of ``--processes``, and their checks.
- ``learner_parts``: checks of a learner's number of parts.

With ``--processes``, the command that you start is a supervisor. It passes signals on to every process, and all
stop if it is killed. It reports ``READY=1`` to systemd once all are ready. It exits if a first start finds invalid
options, if process 0 fails before any sibling has joined, or if all processes keep failing. As process 1 of a
container, it reaps orphaned processes, so it needs no init.
"""
