"""The status page at ``/ui/`` (docs/operate/monitoring.md): its static files, and the data that they fetch.

Start with ``handlers``.

- ``handlers``: the routes below ``/ui``.
- ``survey``: the cluster view that all open pages share.
- ``overview``: the JSON of the overview.
- ``learners``: the learner tree in that overview.
- ``rates``: throughput, latency and CPU use.
- ``events``: the list of recent events.
- ``lock_list``: the list of held locks.

The page lists the last 100 events, which are kept only in memory. It lists keys by folder, 50 at a time, and only
their names after about 4 MiB of values. Its live list has the last 50 changes, and pauses if more than 1,000 changes
or 8 MiB arrive per second. It lists up to 200 locks; with range partitioning, it reads all keys with the prefix to find
them. A list that takes seconds to load, such as large subfolders in hundreds of shards, is reloaded less often.

A figure is "unknown" if no reachable process knows it, or until it has been measured twice. A duration is "idle" if
nothing has happened since the last refresh. A rate is a lower bound, and its chart is marked "where measured", if some
shards or processes are missing from it. Values are "of unknown age" if a linearizable read has failed, so that they
come from any replica that answers.

Users can bookmark ``/ui/#/keys?folder=config/``, ``?prefix=config/d`` and ``?key=config/db/url``. Other sites may link
to the page, but cannot frame it or read its data.
"""
