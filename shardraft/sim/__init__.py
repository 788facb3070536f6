"""The deterministic simulator: runs the production hosts in a world that is derived from a seed.

The simulator drives ``shardraft.host.Host`` and the router's pure core with a virtual clock, a network that loses,
delays, duplicates and reorders messages, disks that may lose uncommitted writes, and crashes at any point. It checks
Raft's invariants after every event, and the clients' histories for linearizability. At the end it heals all faults and
requires the cluster to make progress.

This package must never read a real clock, sleep, open a socket or a file, start a thread, or use randomness that is not
derived from the seed. It does not import trio, lmdb or pycapnp. A seed therefore always produces the same events in the
same order, and the same trace hash, regardless of PYTHONHASHSEED.

Start reading at ``run``, then ``world`` and ``process``.

- ``run``: runs one simulation from start to end, and shrinks a failing one.
- ``options``: the options of a simulation, and the limits that a seed chooses.
- ``report``: the statistics of a simulation that passed.
- ``failure``: the exception that a failed check raises.
- ``trace``: the hash of all events, and their readable form.
- ``world``: one cluster with its clients, and the operations that faults and tests apply to it.
- ``machines``: the layout of worlds whose hosts share machines within failure domains.
- ``clock``: the queue of scheduled actions, and each machine's drifting clock.
- ``process``: the main loop that drives one host.
- ``turn_cost``: the duration of its turns under overload.
- ``client``: the driver of one router core.
- ``network``: frames, streams, partitions and bandwidth limits.
- ``peers``: connections between voter hosts, and from learners to their parents.
- ``levels``: announcements and checks of feature levels during upgrades.
- ``disk``: disk threads, their latencies, and the writes that survive a crash.
- ``store``: the contents of a disk, as an in-memory ``Store``.
- ``settings``: the settings that differ between processes and between their starts.
- ``snapshots``: the chunk format of simulated snapshots.
- ``codec``: a batch codec that does not need Cap'n Proto.
- ``checks``: the invariants, the oracle, and the checkers of client histories.
- ``faults``: the kinds of faults, and the schedule that injects them.
- ``workloads``: simulated applications that read, write, watch, lock and run transactions.
- ``operators``: simulated operators, and the driver of the placement coordinators.
- ``scenarios``: simulations with a special beginning or ending, such as disaster recovery.
"""
