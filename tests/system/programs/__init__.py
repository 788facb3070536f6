"""The users' programs. Each workload is written once, as a coroutine, and runs with every client.

- ``__main__``: which program runs which workloads.
- ``runtimes``: asyncio, trio and threads. ``gateway_client``, ``gateway_watch``: a router's calls over HTTP.
- ``caller``: makes calls with random timeouts and cancellations, and records them.
- ``keys``, ``bank``, ``locks``, ``streams``: the workloads. ``probe``: steady calls that measure outages.
"""
