"""What the transaction code of all leaders on one host shares."""

from __future__ import annotations

from shardraft.config import HostConfig
from shardraft.host.control.addresses import AddressBook
from shardraft.host.disk_space import DiskSpaceMonitor
from shardraft.host.outbox import Outbox
from shardraft.host.pending import PendingRequests
from shardraft.host.transactions.messenger import Messenger
from shardraft.types import ShardId


class Context:
    """The counters are of the writing transactions that this host has coordinated since it started."""

    def __init__(
        self,
        config: HostConfig,
        pending: PendingRequests,
        outbox: Outbox,
        places: AddressBook,
        disk: DiskSpaceMonitor,
        messenger: Messenger,
    ) -> None:
        self.config = config
        self.pending = pending
        self.outbox = outbox
        self.addresses = places
        self.disk = disk
        self.messenger = messenger
        self.silent_since_us: dict[ShardId, int] = {}
        """When a transaction last failed because a shard did not answer. Any message from the shard clears it."""
        self.committed = 0
        self.conflicted = 0
        self.aborted = 0
