"""A blocking gRPC client of one member of etcd. Its methods are named after the corresponding calls of a router."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Any

from bench.systems import etcd_messages as messages
from shardraft.shards.keyspace import prefix_range


class EtcdCalls:
    def __init__(self, endpoint: str) -> None:
        import grpc

        channel = grpc.insecure_channel(endpoint, options=[("grpc.max_receive_message_length", -1)])
        decode = {name: each.FromString for name, each in messages.response_classes().items()}
        self._put = channel.unary_unary(messages.PUT)
        self._range = channel.unary_unary(messages.RANGE, response_deserializer=decode["RangeResponse"])
        self._delete = channel.unary_unary(messages.DELETE_RANGE, response_deserializer=decode["DeleteRangeResponse"])
        self._txn = channel.unary_unary(messages.TXN, response_deserializer=decode["TxnResponse"])
        self._grant = channel.unary_unary(messages.LEASE_GRANT, response_deserializer=messages.read_lease)
        self._watch = channel.stream_stream(messages.WATCH, response_deserializer=decode["WatchResponse"])

    def get(self, key: bytes, *, is_stale: bool = False) -> Any:
        return self._range(messages.get_request(key, serializable=is_stale)).kvs[0].value

    def put(self, key: bytes, value: bytes) -> None:
        self._put(messages.put_request(key, value))

    def delete(self, key: bytes) -> None:
        self._delete(messages.delete_request(key, b""))

    def _entries(self, keys: Iterable[bytes]) -> list[Any]:
        reply = self._txn(messages.txn_request([messages.get_request(key) for key in keys], puts=False))
        return [entry for response in reply.responses for entry in response.range.kvs]

    def get_many(self, keys: Iterable[bytes]) -> dict[bytes, bytes]:
        return {entry.key: entry.value for entry in self._entries(keys)}

    def put_many(self, items: Mapping[bytes, bytes]) -> int:
        """Put the items in one transaction, and return its revision."""
        reply = self._txn(messages.txn_request([messages.put_request(*item) for item in items.items()], puts=True))
        return int(reply.header.revision)

    def put_expiring(self, items: Mapping[bytes, bytes], ttl_seconds: int) -> None:
        """A TTL that starts now needs a new lease, which all items share."""
        lease = self._grant(messages.lease_request(ttl_seconds))
        self._txn(
            messages.txn_request([messages.leased_put_request(*item, lease) for item in items.items()], puts=True)
        )

    def rewrite(self, keys: Iterable[bytes], written: int) -> None:
        """Read the keys, and write the values of the first ``written`` again if no key has changed."""
        entries = self._entries(keys)
        # Concatenating protobuf messages merges them into one transaction.
        commit = b"".join(messages.put_if_request(each.key, each.value, each.revision) for each in entries[:written])
        commit += b"".join(messages.condition_request(each.key, each.revision) for each in entries[written:])
        if not self._txn(commit).succeeded:
            raise RuntimeError("a transaction failed although nothing else writes")

    def scan(self, prefix: bytes, end: bytes = b"", *, is_stale: bool = False) -> list[tuple[bytes, bytes]]:
        request = messages.bounded_request(prefix, end or prefix_range(prefix).end, 0)
        reply = self._range(request + messages.SERIALIZABLE if is_stale else request)
        return [(entry.key, entry.value) for entry in reply.kvs]

    def children(self, prefix: bytes) -> set[bytes]:
        """etcd cannot skip a directory, so this reads all keys without their values."""
        reply = self._range(_whole(prefix) + messages.KEYS_ONLY)
        return {entry.key[len(prefix) :].partition(b"/")[0] for entry in reply.kvs}

    def count(self, prefix: bytes) -> int:
        return int(self._range(_whole(prefix) + messages.COUNT_ONLY).count)

    def delete_prefix(self, prefix: bytes) -> int:
        return int(self._delete(messages.delete_request(prefix, prefix_range(prefix).end)).deleted)

    def changes(self, prefix: bytes, revision: int, count: int) -> list[tuple[bytes, bytes]]:
        stream = self._watch(iter([messages.watch_request(prefix, prefix_range(prefix).end, revision)]))
        try:
            return list(islice(((each.kv.key, each.kv.value) for reply in stream for each in reply.events), count))
        finally:
            stream.cancel()


def _whole(prefix: bytes) -> bytes:
    return messages.bounded_request(prefix, prefix_range(prefix).end, 0)
