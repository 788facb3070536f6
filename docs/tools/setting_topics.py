"""The order of the reference of settings: the common settings, and the topics of ``[limits]``."""

from __future__ import annotations

from fnmatch import fnmatchcase
from typing import Final

COMMON: Final = {
    "limits.state_bytes_max": "let a host [store more](limits.md#large-hosts)",
    "limits.disk_free_bytes_min": "keep more or less [disk space](../troubleshooting/disks.md) free",
    "limits.value_bytes_max": "store larger values",
    "limits.connections_max": "accept [more connections](../troubleshooting/cannot-connect.md#the-connection-limit)",
    "limits.sessions_max": "let more clients write to a shard",
    "limits.log_bytes_max": "let replicas and [watches](../python/watches.md#resuming) resume from further back",
    "limits.write_buffer_bytes_max": "use less [memory](limits.md#memory), or flush less often",
    "limits.snapshot_bytes_per_second_max": "copy replicas faster, or leave more bandwidth to clients",
    "raft.election_timeout_ms": "avoid elections on slow links or busy machines",
    "raft.lease_ms": "answer linearizable reads without a heartbeat round",
    "planner.dead_after_ms": "[replace an unreachable host](../operate/shards.md) sooner or later",
    "planner.split_bytes": "[split shards](../operate/shards.md#splits) at another size",
}
"""The settings that operators change, and what for."""

LIMIT_TOPICS: Final = {
    "Keys, values and requests": "key_* value_* batch_* read_* scan_* page_* deadline_* replica_wait_* requests_*",
    "Connections": "*connections_* frame_* outbox_*",
    "Sessions": "session*",
    "Watches and expiry": "watch_* *history_* expiry_* unlogged_time_*",
    "Whole reads": "past_* pins_*",
    "Logs": "log_* host_log_*",
    "State and disk space": "state_* disk_* delete_free_* write_buffer_* flush_*",
    "Snapshots": "snapshot*",
    "Learners": "*children_* guests_* descendants_* feed_* silence_* parent_*",
    "Hosts and their main loop": "hosts_* ready_* hash_check_* turn* apply_* inbox_*",
}
"""The patterns of the names in each topic. The first match counts."""


def topic_of(limit: str) -> str:
    for topic, patterns in LIMIT_TOPICS.items():
        if any(fnmatchcase(limit, pattern) for pattern in patterns.split()):
            return topic
    raise ValueError(f"the setting limits.{limit} has no topic: add it to LIMIT_TOPICS in docs/tools/setting_topics.py")
