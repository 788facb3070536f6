"""The replicated state of transactions across shards (docs/protocol/transactions.md, "Transactions across shards").

This package only applies committed steps of two-phase commit, deterministically. ``host.transactions`` decides which
steps to propose.

- ``steps``: the steps of two-phase commit, and their encoding in log entries.
- ``table``: the state of the transactions that a shard coordinates or participates in.
- ``apply``: applies steps to a shard's state machine.
- ``encoding``: the binary fields of steps, messages and stored state.

Start with ``steps``, then read ``apply``.
"""
