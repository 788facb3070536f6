"""The system-independent parts of the benchmark: planning, load generation, measurement, verification and reporting.

A *row* is one workload to measure. A *block* is a series of rows that one system runs on one cluster. The harness never
depends on a system's name, except in ``plan``, ``targets`` and ``picture``. Start reading at ``rows``, then ``plan``
and ``runner``.

- ``rows``: the data types for rows, blocks and measurements.
- ``ports``: the interfaces that a system's adapter implements.
- ``plan``: the blocks of the full and the quick run.
- ``runner``: runs each block in a child process.
- ``block``: the main program of that child process.
- ``launching``: starts and stops server processes.
- ``stage``: the state that the rows of a block share.
- ``workloads``: runs a row of any kind.
- ``ycsb``: the YCSB workloads.
- ``zipfian``: the key popularity distribution of YCSB.
- ``workers``: workloads with blocking worker processes.
- ``contenders``: workloads with tasks that contend for the same keys.
- ``failover``: the workload that kills the leader.
- ``load``: the closed-loop load generator.
- ``http_load``: HTTP and gRPC load from h2load, and many HTTP watchers.
- ``keys``: key and value generation, and validation of reads.
- ``cpu_quota``: limits processes to a share of a core.
- ``process``: CPU, disk and memory usage of processes.
- ``histogram``: latency histograms.
- ``machine``: describes the machine.
- ``results``: combines the rounds of each row.
- ``spread``: formats the median and the range of rounds, for all benchmarks.
- ``saved``: figures, and the tables that all benchmarks save.
- ``published``: the comparison's tables for docs/reference/performance.md.
- ``targets``: the performance targets.
- ``table``: prints the results.
- ``picture``: plots the results.
"""
