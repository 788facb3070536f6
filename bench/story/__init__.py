"""The step ``story`` of ``bench.size``: a cluster with default settings is loaded, repaired, copied and restored.

- ``steps``: what happens, in order. Start here.
- ``data``: the keys and values of mixed sizes, and their checks.
- ``bystander``: a program that holds a lock throughout, and checks its own calls.
- ``memory``: limits the memory of each host.
- ``link``: a slow link that breaks.
- ``distant``: runs a ``shardraft`` command behind that link.
- ``report``: measures each step, and judges the results.
"""
