"""What leaders do for transactions across shards (docs/protocol.md, "Transactions across shards").

Nothing here is replicated: a new leader continues from the applied state in ``kv.transactions``.
"""
