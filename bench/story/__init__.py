"""The step ``story`` of ``bench.size``: a cluster with default settings is loaded, repaired, copied and restored.

- ``steps``: what happens, in order. Start here.
- ``data``: the keys and values of mixed sizes, and their checks.
- ``bystander``: a program that holds a lock throughout, and checks its own calls.
- ``memory``: limits the memory of each host.
- ``link``: a slow link that breaks.
- ``distant``: runs a ``shardraft`` command behind that link.
- ``report``: measures each step, and judges the results.

``make test-scale`` runs it with real processes and 2 GB. Each host gets 1 GiB of memory if control groups are
available. The story loads values of mixed sizes, and meanwhile splits a shard and kills a leader. It then replaces a
host, adds two tiers of learners, takes a backup over a slow link that breaks, overwrites, deletes, and starts a
restored copy.

A lost lock, a failed call, a wrong value or a server with 512 MiB of anonymous memory fails the run, whose logs are in
``build/scale``. Two targets are only reported: calls of the bystander under 0.5 s during the split, and otherwise under
2 s, except after the kill.
"""
