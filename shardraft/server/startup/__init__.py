"""What a server process checks and opens before it serves.

Start with ``boot``.

- ``open_files``: divides the limit on open files between files and sockets.
- ``preflight``: the checks of the options at a start.
- ``config_file``: the TOML configuration file.
- ``boot``: creates or opens the data directory.
- ``old_versions``: refuses hosts and clients whose version is too old.
- ``former_cluster``: keeps an emptied only founder from serving a new cluster beside its former one.
- ``permits``: the file that allows a process to use an empty data directory once.
- ``startup_check``: the progress of checking a large state at startup.
- ``systemd``: notifications for the service manager.
- ``local_store``: the additions for the host of ``open_local``.
- ``clock_record``: the file with which a local store counts the time while it is closed.
- ``http_access``: the gateway's options for access tokens and HTTPS.
"""
