"""Attributes a host's work and its lock claims to clients, so that an operator can find the program behind them.

Nothing here is replicated or stored, and no decision of the host depends on it.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from shardraft.kv.commands import (
    CHECK_RANGE,
    DELETE,
    KEEP,
    PUT,
    PUT_EXPIRING,
    Batch,
    BatchResult,
    Outcome,
    has_renewals,
)
from shardraft.shards.keyspace import LOCKS
from shardraft.types import NEVER_US, ShardId

NAMED_CLAIMS_MAX: Final = 32_768
"""The most claims whose client a host remembers. It forgets the least recently renewed, so expired claims go first."""
RECENT_US: Final = 300_000_000
"""How long a use of a connection classifies it. A router keeps an unused connection to a leader for as long."""
_SMALL_WORK_BYTES: Final = 4096
"""The fixed cost of a request covers this much work, so an ordinary get or put needs no accounting."""
_WRITE_BYTES: Final = 4096
"""The cost of one operation of a batch, as an equivalent number of bytes copied."""
_RANGE_BYTES: Final = 32 << 10
"""The further cost of checking or reading a range in a transaction. Its rows count in the scan that preceded it."""


class ClientAccount:
    """What the host knows about one client connection."""

    def __init__(self, name: str, address: str) -> None:
        self.name = name
        """The router's ``client_name``."""
        self.address = address
        self.work_bytes = 0
        """The work beyond the fixed cost of the requests, as an equivalent number of bytes copied."""
        self.polls = 0
        self.shard: ShardId | None = None
        """The shard of the last request that needed a leader. It arrived at ``requested_us``."""
        self.requested_us = -NEVER_US
        self.switched_us = -NEVER_US
        """When such a request last named another shard than the one before it."""
        self.renewed_us = -NEVER_US
        """When the client last renewed a TTL, as registrations and locks do."""


class ClientAccounts:
    """The accounts of one host's clients."""

    def __init__(self) -> None:
        self.accounts: dict[int, ClientAccount] = {}
        """By connection. The driver adds and removes them."""
        self._claims: OrderedDict[bytes, str] = OrderedDict()

    def charge(self, connection: int, work_bytes: int) -> int:
        """Record work for the client of ``connection``, and return ``work_bytes``."""
        if work_bytes > _SMALL_WORK_BYTES and connection in self.accounts:
            self.accounts[connection].work_bytes += work_bytes
        return work_bytes

    def charge_batch(self, connection: int, batch: Batch) -> None:
        """Record the work for the operations of a write, a transaction or a snapshot read."""
        self.charge(connection, _WRITE_BYTES * len(batch.kinds) + _RANGE_BYTES * batch.kinds.count(CHECK_RANGE))

    def count_polls(self, connection: int, change: int) -> None:
        if connection in self.accounts:
            self.accounts[connection].polls += change

    def record_request(self, connection: int, shard: ShardId, now_us: int) -> None:
        """Record a request that needs the leader of ``shard``."""
        account = self.accounts.get(connection)
        if account is not None:
            if account.shard is not None and account.shard != shard:
                account.switched_us = now_us
            account.shard, account.requested_us = shard, now_us

    def gauges(self, now_us: int) -> dict[str, int]:
        """Return the gauges from which ``health`` estimates where the clients would connect if this host failed."""
        since_us = now_us - RECENT_US
        multi_shard = renewing = 0
        for account in self.accounts.values():
            if account.switched_us > since_us:
                multi_shard += 1
            elif account.renewed_us > since_us:
                renewing += 1
        return {"connections_multi_shard": multi_shard, "connections_renewing": renewing}

    def record_write(self, connection: int, batch: Batch, result: BatchResult) -> None:
        """Record an applied batch: its cost, its renewals, and the claims that it wrote, renewed or deleted."""
        kinds = batch.kinds
        if len(kinds) == 1 and kinds[0] == PUT:
            return
        self.charge_batch(connection, batch)
        if PUT_EXPIRING not in kinds and KEEP not in kinds and DELETE not in kinds:
            return
        account = self.accounts.get(connection)
        if account is not None and has_renewals(batch):
            account.renewed_us = account.requested_us
        if len(result.outcomes) != len(kinds) or LOCKS not in b"".join(batch.keys):
            return
        for number, key in enumerate(batch.keys):
            if LOCKS not in key:
                continue
            outcome = Outcome(result.outcomes[number])
            # A ``KEEP`` without a TTL only checks a claim, as a waiter does with the holder's when it gives up.
            is_renewed = outcome is Outcome.KEPT and kinds[number] == KEEP and len(batch.values[number]) > 0
            if is_renewed or outcome is Outcome.WRITTEN:
                self._record_claim(key, account)
            elif outcome is Outcome.DELETED:
                self._record_claim(key, None)

    def _record_claim(self, key: bytes, account: ClientAccount | None) -> None:
        self._claims.pop(key, "")
        if account is not None:
            self._claims[key] = account.name or account.address
        if len(self._claims) > NAMED_CLAIMS_MAX:
            self._claims.popitem(last=False)

    def client_of(self, key: bytes) -> str:
        """Return the client that last wrote or renewed a claim through this host, or "" if that is unknown."""
        return self._claims.get(key, "")
