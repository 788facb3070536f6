"""``python -m bench.busy_hosts``: what heavy work costs a bystander while each host has a share of a core.

- ``__main__``: the rows and the table.
- ``clusters``: shardraft with TLS and etcd without, both with default timers.
- ``clients``: the bystander, and the programs that cause the work.
"""
