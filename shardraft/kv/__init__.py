"""The replicated state machine of a shard: batches of writes, their results, and exactly-once sessions.

Applying an entry must be deterministic and must not fail, because every replica applies it. So the package is pure: it
has no consensus, disk or network, and outcomes depend on no time but the timestamps of entries. Keys are routing keys.

- ``commands``: batches, their results, and validation before a batch is appended.
- ``batches``: helpers for batches that need no state.
- ``state_machine``: the state machine, which applies entries, serves reads and produces flushes.
- ``evaluation``: computes the result and the changes of one batch.
- ``sessions``: the session table, which deduplicates retries.
- ``session_limits``: the limits of that table, which log entries set.
- ``records``: the stored format of a key's value.
- ``buffer``: applied writes that are not flushed yet.
- ``sample``: a weighted sample of a shard's keys, which gives its size and its middle.
- ``scan``: merges the write buffer and the store into pages of sorted keys.
- ``walk``: reads and counts the keys of several shards in the order of user keys.
- ``index_cache``: the flushed rows of lists that are repeated.
- ``dead_rows``: decides when reads have skipped enough deleted keys to justify a flush or merge.
- ``prefetch``: reads the keys of the next entry, and counts its ranges, over several turns.
- ``time_slice``: limits the time for which a turn reads the store.
- ``ranges``: the ranges of keys that transactions check, hold and read.
- ``expiries``: the queue of keys by expiry time.
- ``renewals``: new expiry times for large values.
- ``counters``: the encoding of ``ADD`` operations.
- ``splits``: the log entries and the state of shard splits.
- ``transactions``: the replicated state of transactions across shards.
- ``cuts``: what recent writes have replaced, so that reads show no part of a transaction.

Start with ``commands``, then read ``ShardStateMachine.apply_batch``.
"""
