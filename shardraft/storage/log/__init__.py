"""The write-ahead log of one host: the entries, hard states and compaction bases of all its shards.

The log is a sequence of append-only files called *segments*. Each commit appends one *block* with one synced write
(docs/internals/storage.md, "The log" and "Torn blocks"). A shard's *base* is the index and term of its last compacted
entry.

This package never interprets an entry's payload, and never writes again after a write or sync has failed.

- ``log``: ``SegmentedLog``, the interface that the store uses. Start reading here.
- ``blocks``: the on-disk format of a block.
- ``commits``: joins the batches of turns into blocks on the main loop, and reports when they are durable.
- ``writers``, ``block_writer``: the threads that write blocks, in Python and in C.
- ``segment``: one segment file, and the spare segment that is created in advance.
- ``segments``: the set of segments: starting new ones, deleting unneeded ones, and moving entries out of old ones.
- ``shard_logs``: the in-memory index of each shard's entries.
- ``start``: reads and verifies the log at startup, and distinguishes torn blocks from corruption.
- ``migration``: converts a log from the older LMDB format.
- ``clock``: the host's monotonic clock.
"""
