"""Simulated clients: they run the router's real core against a simulated cluster, and check the results.

Like all of ``sim``, a workload never uses the real clock or unseeded randomness, so that a seed reproduces its run.

- ``keys``: the basic workload of reads and writes, which every world runs, and its history.
- ``contention``: tasks that compete for the same keys (``--contention``).
- ``cross_shard``: transactions across shards, mixed with plain reads and writes (``--transactions``).
- ``transactions``: runs one ``transact`` call in a simulated client, for ``contention`` and ``cross_shard``.
- ``bursts``: short bursts of transactions, beside which the next two read several keys (``--transactions``).
- ``whole_reads``: linearizable reads without cuts.
- ``cut_reads``: reads at cuts, under every policy.
- ``checked_cuts``: makes and checks one of them.
- ``checked_reads``: makes and checks one read without a cut, for ``whole_reads`` and ``programs``.
- ``locks``: locks, expiring keys and sessions (``--locks``).
- ``standing_polls``: checks progress reports and streamed pages, and mixes in routers and hosts without them.
- ``watchers``: watches and follows (``--watchers``).
- ``programs``: short-lived programs with the remaining kinds of calls, in worlds with a rare mode.
- ``readers``: reads, scans and counts at every replica under every read policy (``--readers``).
- ``local_replicas``: routers that read from replicas in their own memory (``--local-replicas``).
- ``state_machines``: routers that share a ``router.machine`` (``--machines``).
- ``flood``: calls at a fixed rate, for the fault ``overload``.
- ``recovery_clients``: clients that keep running while a majority is lost and recovered (``--disaster``).

Start reading at ``keys``.
"""
