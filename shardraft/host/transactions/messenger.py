"""Delivers transaction messages to the leader of another shard. Delivery is best effort, so senders must retry."""

from __future__ import annotations

from typing import Final

from shardraft.host.context import HostContext
from shardraft.host.messages import TransactionMessage
from shardraft.host.transactions.messages import Item, OpenListRequest, Receipt, decode_items, encode_item
from shardraft.kv.transactions.steps import LOST_RESULT, Apply, OpenList
from shardraft.types import NO_HOST, HostId, ShardId

HOPS_MAX: Final = 2
"""A message is forwarded at most this many times: to a voter of the shard, and from there to its leader."""
MESSAGE_BYTES_MAX: Final = 1 << 20
"""Items share a message up to this size. A larger item is sent alone."""
_ABOVE_ALL_INDEXES: Final = 1 << 54


class Messenger:
    """Combines a turn's items for the same pair of shards. Items for a local leader go straight to ``inbox``."""

    def __init__(self, context: HostContext) -> None:
        self.inbox: list[tuple[ShardId, ShardId, Item]] = []
        """The items to deliver to local leaders, as (sending shard, receiving shard, item)."""
        self._host = context.host
        self._voters = context.voters
        self._addresses = context.addresses
        self._outbox = context.outbox
        self._outgoing: dict[tuple[ShardId, ShardId], list[bytes]] = {}
        self._last_sender: dict[ShardId, HostId] = {}
        """The host from which each shard last sent a message, which is probably its leader."""
        self._guesses: dict[tuple[ShardId, ShardId], int] = {}

    def send(self, sender: ShardId, receiver: ShardId, item: Item, *, is_retry: bool = False) -> None:
        if is_retry:
            self._last_sender.pop(receiver, None)
            shard_map = self._addresses.shard_map
            if shard_map is not None and shard_map.is_undone(receiver):
                self._answer_for_undone(sender, receiver, item)
                return
        if self._leads(receiver):
            self.inbox.append((sender, receiver, item))
        else:
            self._outgoing.setdefault((sender, receiver), []).append(encode_item(item))

    def _answer_for_undone(self, sender: ShardId, receiver: ShardId, item: Item) -> None:
        """Reply on behalf of a shard that a forced recovery has undone, as if that shard had lost the transaction.

        Without a reply, the transaction's keys would be held forever.
        """
        if isinstance(item, Apply):
            self.inbox.append((receiver, sender, Receipt(item.number, LOST_RESULT)))
        elif isinstance(item, OpenListRequest):
            self.inbox.append((receiver, sender, OpenList(receiver, _ABOVE_ALL_INDEXES, ())))

    def flush(self) -> None:
        for (sender, receiver), items in self._outgoing.items():
            start = size = 0
            for end, item in enumerate(items, 1):
                size += len(item)
                if end == len(items) or size + len(items[end]) > MESSAGE_BYTES_MAX:
                    self._transmit(TransactionMessage(receiver, sender, self._host, 0, b"".join(items[start:end])))
                    start, size = end, 0
        self._outgoing.clear()

    def received(self, message: TransactionMessage) -> None:
        sender, receiver = message.from_shard, message.shard
        self._last_sender[sender] = message.from_host
        self._guesses.pop((receiver, sender), None)
        if self._leads(receiver):
            try:
                self.inbox += [(sender, receiver, item) for item in decode_items(message.payload)]
            except ValueError as error:
                self._voters[receiver].raft.refuse(f"malformed message from host {message.from_host}: {error}")
        elif message.hops < HOPS_MAX:
            self._transmit(TransactionMessage(receiver, sender, message.from_host, message.hops + 1, message.payload))

    def _leads(self, shard: ShardId) -> bool:
        voter = self._voters.get(shard)
        return voter is not None and voter.raft.leading is not None and not voter.stopped

    def _transmit(self, message: TransactionMessage) -> None:
        voter = self._voters.get(message.shard)
        host = NO_HOST if voter is None or voter.stopped else voter.raft.leader_host
        host = host or self._last_sender.get(message.shard, NO_HOST)
        if host not in self._addresses.linked:
            host = self._guess(message)
        if host != NO_HOST:
            self._outbox.to_host(host, message)

    def _guess(self, message: TransactionMessage) -> HostId:
        """Return a connected host to try when the shard's leader is unknown, or ``NO_HOST`` if there is none.

        Successive calls rotate through the hosts. The shard's members in the map come first, but the other hosts are
        tried too, because the map may be outdated.
        """
        shard_map, linked = self._addresses.shard_map, self._addresses.linked
        shard = None if shard_map is None else shard_map.shard_by_id(message.shard)
        if shard is None:
            return NO_HOST
        members = [member.host for member in shard.membership.members]
        known = members + [host for host in self._addresses.others if host not in members]
        hosts = [host for host in known if host in linked and host != message.from_host]
        attempt = self._guesses.get((message.from_shard, message.shard), 0)
        self._guesses[message.from_shard, message.shard] = attempt + 1
        return hosts[attempt % len(hosts)] if hosts else NO_HOST
