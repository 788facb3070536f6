"""The replicated state of transactions across shards (docs/protocol.md, "Transactions across shards")."""
