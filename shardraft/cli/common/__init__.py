"""What several commands share. No module here is a command.

Start with ``target``, which most commands use.

- ``manual``: the pages that ``help`` prints.
- ``target``: the options that select a cluster, and opening a router to it.
- ``parameters``: shared parameter types and options.
- ``output``: printing results.
- ``http_access``, ``http_drain``: the options for access tokens and HTTPS.
- ``durations``: parameter types for times such as ``5m``.
- ``paths``: parameter types that expand ``~``.
- ``selecting``: options and arguments that select hosts, shards or keys, or that grant access.
- ``operating``: progress reports and concurrency for the commands that change a cluster.
- ``environment``: option defaults from environment variables.
- ``explaining``, ``outages``: saying why a command is still waiting, and diagnosing the cause.
- ``redacting``: keeping values and credentials out of errors.
- ``failures``: a closed standard output, and exception groups.
- ``terminal``: the console, and tables.
- ``progress``: progress bars and progress lines.
- ``colour``: colour for reports on terminals.
- ``escaping``: escaping control characters for terminals.
- ``output_files``: replacing an output file atomically.
- ``own_input``: keeping a command from writing into a file that it reads.
- ``interrupts``: deleting temporary files when a signal stops a command.
- ``sources``: reading a prefix from a cluster or a backup.
- ``replaying``: reading an archive, for ``--at``, ``--before`` and ``archive --check``.
- ``times``: parsing and printing a TIME.
"""
