"""What the transaction code of all leaders on one host shares."""

from __future__ import annotations

from shardraft.host.context import HostContext
from shardraft.host.transactions.messenger import Messenger
from shardraft.types import ShardId


class Context:
    """The counters are of the writing transactions that this host has coordinated since it started."""

    def __init__(self, context: HostContext) -> None:
        self.config = context.config
        self.pending = context.pending
        self.outbox = context.outbox
        self.addresses = context.addresses
        self.disk = context.disk_space
        self.messenger = Messenger(context)
        self.silent_since_us: dict[ShardId, int] = {}
        """When a transaction last failed because a shard did not answer. Any message from the shard clears it."""
        self.committed = 0
        self.conflicted = 0
        self.aborted = 0
