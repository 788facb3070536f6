"""Runs the router's pure core with real connections, timers and callers.

The public objects (``Router``, ``Scan``, ``Lease`` and so on) wait only through a ``Driver``, never directly through
anyio, so that ``shardraft_router.blocking`` can run the same coroutines without an event loop.

- ``driver``: the base class of both drivers, which passes events to the core and handles its output.
- ``async_driver``: the driver for trio and asyncio, with its tasks and connections.
- ``dispatcher``: the compiled fast path of a call: deadline, call slot, waiting and waking.
- ``waiting``: the ``Waiting`` contract for suspending and waking a caller, and ``Signal``.
- ``broadcast``: wakes all callers that wait for a change of a machine or an in-memory replica.
- ``event_loops``: the differences between trio and asyncio, and ``Waiting`` for asyncio.
- ``loop_closing``: ends the driver's tasks when a program closes an asyncio loop itself.
- ``process_exit``: ends the sessions of open routers when their process exits.
- ``waiting_trio``: ``Waiting`` for trio.
- ``wait_slots``: reusable objects in which trio tasks wait.
- ``lease_scopes``: cancels the body of a lock when its lease is lost.
- ``block_ownership``: detects whether trio can safely cancel an ``async with`` block.
- ``collector``: hides a context variable from the finalizers that the garbage collector runs.
- ``interruptions``: tells a function's own exceptions from cancellations, signals and time limits.
- ``dialing``: chooses the address, tunnel and TLS session for an endpoint.
- ``hello_wait``: how long an attempt to connect waits for a slow host.
- ``cluster_choice``: puts stranded learners last when a new router chooses its cluster.
- ``seed_check``: refuses reads and writes if the endpoints lead to a single host and to another cluster.
- ``certificates``: reloads the certificate files, and finds connections to revoked hosts.
- ``connecting``: name lookups and TCP connections on an event loop.
- ``replica_cache``, ``replica_saver``: the cache file of an in-memory replica, and saving it in the background.
- ``procedures``: runs the procedures of ``shardraft.admin``.
- ``cluster_view``: collects the maps, statuses and reports of all hosts.
- ``claim_clients``: asks the leaders for the clients of lock claims.
- ``members``: the cluster's addresses, for a gateway's tunnel.
- ``callback_router``: calls without a task, for the HTTP gateway.
- ``paged_listing``: the keys of a watch, a few pages at a time, for the HTTP gateway.
- ``whole_listing``: the same at a cut.
- ``unawaited``: finds the coroutines of a transaction that were not awaited.
- ``wrong_client``: the errors for using one client like the other.

Start with ``driver``, then read ``dispatcher`` and ``async_driver``.
"""
