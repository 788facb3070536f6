"""The server process: drives one ``Host`` with trio, sockets and threads.

This package makes no decisions about Raft, keys or learners. It executes the output of each turn, and reports the
results to the host as events.

Start reading at ``app``, then ``running`` and ``turns``.

Startup and shutdown:

- ``app``: the entry point, signal handling and exit codes.
- ``open_files``: divides the limit on open files between files and sockets.
- ``options``: the validated command line.
- ``preflight``: the checks of the options at a start.
- ``processes``: the supervisor, which runs the processes of ``--processes`` and the HTTP gateway.
- ``config_file``: the TOML configuration file.
- ``boot``: creates or opens the data directory.
- ``old_versions``: refuses hosts and clients whose version is too old.
- ``former_cluster``: keeps an emptied only founder from serving a new cluster beside its former one.
- ``permits``: the file that allows a process to use an empty data directory once.
- ``running``: assembles a host, serves, and shuts down gracefully.
- ``collector``: when garbage is collected.
- ``startup_check``: the progress of checking a large state at startup.
- ``systemd``: notifications for the service manager.
- ``local_store``: the additions for the host of ``open_local``.
- ``clock_record``: the file with which a local store counts the time while it is closed.
- ``http_access``: the gateway's options for access tokens and HTTPS.

The main loop:

- ``driver``: runs the loop, and submits disk work to the threads.
- ``turns``: executes one turn, and sends its messages and replies.
- ``inbox``: waits for events or a deadline, and yields to other tasks.
- ``arrivals``: the bounded event queue.
- ``poller``: one epoll instance for all sockets.
- ``loop_meter``: measures how long the loop is busy.
- ``disk``: the disk threads.

The network:

- ``connections``: admits and serves inbound connections.
- ``client_list``: the traffic of each client connection.
- ``links``: outbound connections to peers and parents.
- ``intake``: decodes received frames into events.
- ``joining``: one-off requests to join a cluster or check an address.
- ``enrollment``: probes for founding and rejoining a cluster.
- ``after_restore``: the refusals of a restored cluster, and the refusals and notices of a stranded learner.
- ``peer_book``: persists the peers' incarnations and the last ``--peer`` list.
- ``peer_leaders``: asks the peers whether shards that seem leaderless here have a leader, for readiness.
- ``moved_peers``: finds and verifies the new addresses of peers.
- ``restored_addresses``: chooses between a backup's addresses and those of ``--peer``.
- ``placement``: sends the placement coordinator's requests.
- ``host_client``: this host's client connections to other hosts.
- ``audit``: logs who requests administrative changes and backups.
- ``certificates``: checks and reloads the process's certificates.
- ``saved_lists``: keeps revocation lists across restarts.

Logging:

- ``telemetry``: structured, rate-limited log lines.
- ``event_names``: the stable name of each log event.
"""
