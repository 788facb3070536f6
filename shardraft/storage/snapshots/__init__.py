"""Creating and installing snapshots of a shard's state (docs/internals/storage.md, "Installing a snapshot").

Corrupt data must never be sent, and no part of a received snapshot may be visible before all of it is verified. A
snapshot that is invalid or lacks disk space, or whose file cannot be written or read, raises ``SnapshotFailed`` and
leaves the shard's state unchanged. Snapshot files are never synced, because they do not outlive the process.

- ``files``: the chunk format, and ``ChunkFile``, which stores the chunks of one snapshot.
- ``outgoing``: spools a shard's flushed state to a file, from which chunks are sent.
- ``verifying``: checks a shard's key namespace against its digests while it is spooled.
- ``incoming``: verifies and stages received chunks, and installs the complete snapshot.

Start with the chunk format in ``files``. The transfer protocol is in ``host.snapshots``.
"""
