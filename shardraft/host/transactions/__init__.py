"""The leaders' side of transactions: two-phase commit across shards, and the queues for contended keys.

Nothing in this package is replicated, so it must be safe to lose its memory at the end of a term: a new leader
continues from the applied state in ``kv.transactions``.

- ``service``: runs the transactions of all local leaders in each turn.
- ``leader``: connects the wait queue, the coordinator and the participant of one shard.
- ``coordinator``: drives the two-phase commit of the transactions that a shard coordinates.
- ``participant``: prepares and applies a shard's part of other shards' transactions.
- ``snapshot_reads``: reads the keys and ranges that a snapshot read holds in a shard.
- ``late_checks``: checks the conditions of a large renewal outside the log, while it holds its keys.
- ``restarts``: delays new splits while a transaction that a split has aborted runs again.
- ``wait_queue``: the FIFO queue of requests that wait for held keys.
- ``held_keys``: finds the holds that block a read, and limits the wait for them.
- ``proposals``: combines transaction steps into log entries.
- ``messages``: the messages between coordinators and participants, and their encoding.
- ``messenger``: routes those messages to the leader of another shard.
- ``routes``: finds that leader, and a path through other hosts if the direct link does not work.
- ``context``: the state that all local leaders share.
- ``status``: stuck transactions and counters for the host's status.
- ``reservations``: optional queues that reduce conflicts between optimistic transactions.

Start with docs/protocol/transactions.md, "Transactions across shards", then read ``coordinator`` and ``participant``.
"""
