"""Decides what a host writes to disk and when, and how much memory and disk space it may use.

- ``commits``: log batches in flight, and the messages that wait for their sync.
- ``jobs``: executes the other disk jobs of a turn, in an order that survives a crash.
- ``flushing``: when applied state is written to disk.
- ``compaction``: when logs are compacted, and for which replicas entries are retained.
- ``sync_times``: the duration of recent syncs, which tells a slow disk from a stalled one.
- ``memory``: the budgets that the caches and histories of all replicas share.
- ``free_space``: how much disk space each kind of write may use.
- ``disk_space``: leadership transfers and refused writes on low disk space.
"""
