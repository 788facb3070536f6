"""Benchmarks. ``python -m bench`` measures shardraft and comparable systems side by side.

The benchmark starts real clusters, runs the same workloads on each, verifies the written data, and prints and plots the
results. It must never run in CI or be part of the product, and it never prints a result without its workload, version
and durability guarantee. Start reading at ``__main__``.

``make bench`` interleaves the systems, and writes its results to bench/out. ``PLAIN=1`` measures plain Python, and
``BENCH=--help`` lists the systems and workloads.

CPU time per operation varies much less than rates do. A result has the remark *others took* if other programs used more
than 15 % of the machine. The interpreter matters too: use one that was built with profile-guided optimization. ``perf
record --call-graph dwarf`` sees into compiled functions, which py-spy does not. ``valgrind --tool=callgrind`` counts
instructions whatever else the machine does; it needs an ``election_timeout_ms`` of 20,000.

- ``__main__``: the command line of the comparison.
- ``harness``: the plan, the workloads, the measurements and the report.
- ``systems``: one adapter per measured system.
- ``proxied_cluster``: a cluster behind nginx, for the tests.
- ``timed_host``, ``evicting_host``: the host processes of ``shards`` and of ``size``.
- ``used_store``: the steps of ``size`` that measure a store with deleted keys, and queues.
- ``story``: the step of ``size`` that loads, repairs, copies and restores a cluster beside a checked bystander.
- ``capacity``: two programs that measure what added hosts and learners give.

The other modules are separate programs (``python -m bench.NAME``):

- ``busy_hosts``: a bystander's calls and locks during heavy work under CPU quotas, beside etcd.
- ``distance``: what compression saves a distant learner, and how fast its snapshots arrive.
- ``fleet``: the cost of many idle watchers, in-memory replicas and registrations, beside etcd.
- ``http_comparison``: the HTTP gateway beside etcd and an earlier version, and with several processes.
- ``interfaces``: each feature through each interface, on a small and a large input, beside etcd.
- ``large_host``: the rates and disk traffic of a host with more data than memory.
- ``large_tree``: the cost of large read trees to the voters, in the simulator.
- ``local_replica``: read latency of ``router.open_replica``.
- ``local_store``: puts and gets of ``open_local``, compared with sqlite3.
- ``lone_caller``: one blocking caller with one shard and with eight, beside etcd.
- ``machine_snapshots``: the cost of a state machine's checked snapshot.
- ``machines``: throughput of ``router.machine``.
- ``overload``: the calls that succeed in time when more are offered than the cluster can serve, beside etcd.
- ``peers``: everyday blocking calls beside etcd, ZooKeeper, Consul, NATS, Valkey and PostgreSQL.
- ``profile_puts``: a CPU profile of puts.
- ``publish``: writes the tables of docs/reference/performance.md from the saved results in ``results``.
- ``read_tree``: replication delay at each tier of learners.
- ``shards``: CPU, memory and turn length by the number of shards.
- ``size``: the cost of each operation by the number of keys, cached and not.
- ``slow_disks``: shardraft beside etcd while every sync is delayed.
- ``tables``: measures the published tables again, with their recorded commands.
- ``tls``: the cost of TLS.
"""
