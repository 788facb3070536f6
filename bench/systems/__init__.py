"""Adapters for the measured systems, which implement the interfaces in ``bench.harness.ports``.

An adapter never decides what is measured. It imports its client library lazily, and reports missing dependencies
through ``System.missing``. Start reading at ``shardraft``.

- ``shardraft``: this project, with a trio or an asyncio client.
- ``slow_sync``: simulates a slow disk for any server.
- ``etcd``: etcd with a Python gRPC client.
- ``etcd_messages``: encodes and decodes etcd's protobuf messages.
- ``redis``: Redis with redis-py.
- ``nats``: NATS JetStream.
- ``pysyncobj``: PySyncObj.
- ``unoffered``: the base class for clients that support only some calls.
"""

from __future__ import annotations

from bench.harness.ports import System


def all_systems() -> dict[str, System]:
    """Return all systems by name."""
    from bench.systems.etcd import Etcd
    from bench.systems.nats import Nats
    from bench.systems.pysyncobj import PySyncObj
    from bench.systems.redis import Redis
    from bench.systems.shardraft import Shardraft

    found: list[System] = [
        Shardraft("shardraft", "trio"),
        Shardraft("shardraft-asyncio", "asyncio"),
        Etcd(),
        Redis(),
        Nats(),
        PySyncObj("pysyncobj", sends_at_once=False),
        PySyncObj("pysyncobj-at-once", sends_at_once=True),
    ]
    return {system.name: system for system in found}


def find_system(name: str) -> System:
    return all_systems()[name]
