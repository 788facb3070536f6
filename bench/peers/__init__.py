"""Everyday blocking calls on shardraft and on the systems that a user might choose instead, in one interleaved run.

Start reading at ``__main__``.

- ``__main__``: the command line, the rounds and the tables.
- ``ports``: what each system must provide.
- ``workers``: the client processes, their workloads, and the checks of their results.
- ``shardraft``, ``etcd``, ``zookeeper``, ``consul``, ``nats``, ``valkey``, ``postgresql``: one system each.
"""
