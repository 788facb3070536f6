"""The status page at ``/ui/`` (docs/operate/status-page.md): its static files, and the data that they fetch.

Start with ``handlers``.

- ``handlers``: the routes below ``/ui``.
- ``survey``: the cluster view that all open pages share.
- ``overview``: the JSON of the overview.
- ``learners``: the learner tree in that overview.
- ``rates``: throughput, latency and CPU use.
- ``events``: the list of recent events.
- ``lock_list``: the list of held locks.
"""
