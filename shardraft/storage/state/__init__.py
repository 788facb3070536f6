"""The applied state of all shards of a host, in one LMDB environment (docs/internals/storage.md, "The state").

The code maintains these invariants:

- A shard's visible keys are exactly its state at ``last_applied``. Flushed keys become visible in the transaction that
  writes the machine state, so a crash leaves either the old state or the new.
- Merging runs and sweeping unowned rows never change the result of a read of a shard's keys.
- Every transaction that changes the visible rows or a machine state also updates the digests. The only exception is
  the migration of legacy runs, after which the digests are computed from the data.
- Only the state thread writes. Any thread may read.

Detected corruption always raises ``StorageError``. It must never be reported as an absent key, or be given a new
checksum.

A *row* is a pair of a database key and a record. In the main tree (the ``keys`` database) and in runs, the *database
key* is a namespace prefix followed by a routing key. A shard's *machine state* (``kv.state_machine.MachineState``) is
all of its state except its keys and expiry rows. ``storage.layout`` has the formats.

- ``reading``: ``StateReader``, for gets, scans, and the reads of snapshots and recovery.
- ``lookups``: finds keys in the runs and the main tree, and verifies the rows that searches and scans pass.
- ``seals``: verifies each read of a run, and knows which runs may have a key.
- ``writing``: ``StateEnvironment``, for flushes, snapshot installs and splits. It decides when runs are merged.
- ``merging``: merges runs into the main tree.
- ``merge_schedule``: how much of a merge each flush does.
- ``merge_demand``: requests an early merge if dead rows justify it.
- ``sweeping``: deletes the rows that no shard owns.
- ``runs``: flushed rows that are not yet merged into the main tree.
- ``namespaces``: the key prefix and range of each shard, and this host's replica ids and catch-up indexes.
- ``key_index``: the keys of all shards in the order of user keys, and reads in that order.
- ``indexing``: maintains the key index, and builds it in the background.
- ``block_sizes``: how many keys a block of the key index has.
- ``expiries``: the indexes of keys by expiry time, and which of them each shard uses.
- ``renewals``: new expiry times for large values, stored without rewriting the value.
- ``digests``: row counts and checksum sums that detect lost or stale rows.
- ``pages``: the structural check of all LMDB pages at startup.
- ``residency``: estimates whether the page cache has the rows of many keys, and those of recent lookups.
- ``prefetching``: requests the pages of uncached lookups, and of bulk reads if the state exceeds the memory.
- ``tree_page``: searches one LMDB page, for ``prefetching``.
- ``sampling``: maintains the sample of each shard's keys, from which sizes and split boundaries come.
- ``scrubbing``: the daily check of all rows.

Start with the docstring of ``runs``, then ``StateEnvironment.commit`` and ``StateReader.get_many``.
"""
