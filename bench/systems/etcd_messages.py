"""Encodes and decodes the protobuf messages of etcd's v3 API that the benchmark uses.

The field numbers are from etcd's documentation of ``etcdserverpb`` and ``mvccpb``. Encoding by hand avoids the cost of
generated classes, and so gives etcd the cheapest possible Python gRPC client.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from importlib import import_module
from typing import Any

import attrs

PUT = "/etcdserverpb.KV/Put"
RANGE = "/etcdserverpb.KV/Range"
DELETE_RANGE = "/etcdserverpb.KV/DeleteRange"
TXN = "/etcdserverpb.KV/Txn"
LEASE_GRANT = "/etcdserverpb.Lease/LeaseGrant"
LEASE_KEEP_ALIVE = "/etcdserverpb.Lease/LeaseKeepAlive"
WATCH = "/etcdserverpb.Watch/Watch"
LOCK = "/v3lockpb.Lock/Lock"
UNLOCK = "/v3lockpb.Lock/Unlock"
MEMBER_ADD = "/etcdserverpb.Cluster/MemberAdd"
STATUS = "/etcdserverpb.Maintenance/Status"

SERIALIZABLE = b"\x38\x01"
"""RangeRequest.serializable (7) = true."""
KEYS_ONLY = b"\x40\x01"
"""RangeRequest.keys_only (8) = true."""
COUNT_ONLY = b"\x48\x01"
"""RangeRequest.count_only (9) = true."""
_RESPONSES = {
    "KeyValue": [("key", 1, "bytes"), ("revision", 3, "int64"), ("value", 5, "bytes")],
    "Header": [("revision", 3, "int64")],
    "RangeResponse": [("kvs", 2, "repeated KeyValue"), ("count", 4, "int64")],
    "DeleteRangeResponse": [("deleted", 2, "int64")],
    "ResponseOp": [("range", 1, "RangeResponse")],
    "TxnResponse": [("header", 1, "Header"), ("succeeded", 2, "bool"), ("responses", 3, "repeated ResponseOp")],
    "Event": [("kv", 2, "KeyValue")],
    "WatchResponse": [("events", 11, "repeated Event")],
}
"""The name, number and type of the fields that the benchmarks read from long responses."""


def _varint(number: int) -> bytes:
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def _field(tag: int, content: bytes) -> bytes:
    """Encode a length-delimited field."""
    return bytes((tag << 3 | 2,)) + _varint(len(content)) + content


def put_request(key: bytes, value: bytes) -> bytes:
    """Encode a PutRequest: key = 1, value = 2."""
    return _field(1, key) + _field(2, value)


def get_request(key: bytes, *, serializable: bool = False) -> bytes:
    """Encode a RangeRequest for one key: key = 1."""
    return _field(1, key) + (SERIALIZABLE if serializable else b"")


def range_request(start: bytes, limit: int) -> bytes:
    """Encode a RangeRequest for all keys from ``start``: range_end = 2 (a zero byte), limit = 3."""
    return _field(1, start or b"\0") + _field(2, b"\0") + b"\x18" + _varint(limit)


def bounded_request(start: bytes, end: bytes, limit: int) -> bytes:
    """Encode a RangeRequest for the first keys in [``start``, ``end``). A ``limit`` of 0 requests all of them."""
    return _field(1, start) + _field(2, end) + b"\x18" + _varint(limit)


def delete_request(start: bytes, end: bytes) -> bytes:
    """Encode a DeleteRangeRequest: key = 1, range_end = 2, which is empty for one key."""
    return _field(1, start) + _field(2, end)


def response_classes() -> dict[str, Any]:
    """Return the protobuf class of each message in ``_RESPONSES``.

    Their decoder is compiled, as in etcd's usual Python clients. ``read_entries`` would dominate a long list's time.
    """
    descriptors = import_module("google.protobuf.descriptor_pb2")
    file, field = descriptors.FileDescriptorProto(name="responses.proto"), descriptors.FieldDescriptorProto
    scalars = {"bytes": field.TYPE_BYTES, "int64": field.TYPE_INT64, "bool": field.TYPE_BOOL}
    for message_name, fields in _RESPONSES.items():
        message = file.message_type.add(name=message_name)
        for name, number, declared in fields:
            kind = declared.removeprefix("repeated ")
            label = field.LABEL_OPTIONAL if kind == declared else field.LABEL_REPEATED
            typed = {"type": scalars[kind]} if kind in scalars else {"type": field.TYPE_MESSAGE, "type_name": kind}
            message.field.add(name=name, number=number, label=label, **typed)
    return dict(import_module("google.protobuf.message_factory").GetMessages([file]))


def condition_request(key: bytes, revision: int) -> bytes:
    """Encode a TxnRequest with one condition: compare = 1, with target = 2 (MOD), key = 3 and mod_revision = 6."""
    return _field(1, b"\x10\x02" + _field(3, key) + b"\x30" + _varint(revision))


def put_if_request(key: bytes, value: bytes, revision: int) -> bytes:
    """Encode a conditional put as a TxnRequest."""
    return condition_request(key, revision) + txn_request([put_request(key, value)], puts=True)


def lease_request(seconds: int) -> bytes:
    """Encode a LeaseGrantRequest: TTL = 1."""
    return b"\x08" + _varint(seconds)


def leased_put_request(key: bytes, value: bytes, lease: int) -> bytes:
    """Encode a PutRequest with lease = 3."""
    return put_request(key, value) + b"\x18" + _varint(lease)


def keep_alive_request(lease: int) -> bytes:
    """Encode a LeaseKeepAliveRequest: ID = 1."""
    return b"\x08" + _varint(lease)


def watch_request(start: bytes, end: bytes, revision: int = 0) -> bytes:
    """Encode a WatchRequest: create_request = 1, with key = 1, range_end = 2 and start_revision = 3 (0 for now)."""
    return _field(1, _field(1, start) + _field(2, end) + b"\x18" + _varint(revision))


def lock_request(name: bytes, lease: int) -> bytes:
    """Encode a LockRequest: name = 1, lease = 2."""
    return _field(1, name) + b"\x10" + _varint(lease)


def unlock_request(key: bytes) -> bytes:
    """Encode an UnlockRequest: key = 1."""
    return _field(1, key)


def add_learner_request(peer_url: str) -> bytes:
    """Encode a MemberAddRequest: peerURLs = 1, isLearner = 2."""
    return _field(1, peer_url.encode()) + b"\x10\x01"


def txn_request(operations: Sequence[bytes], *, puts: bool) -> bytes:
    """Encode an unconditional TxnRequest: success = 2 holds RequestOps (request_range = 1, request_put = 2)."""
    return b"".join([_field(2, _field(2 if puts else 1, operation)) for operation in operations])


@attrs.frozen(slots=True)
class EtcdStatus:
    """A member's status: its id, the id of its leader (0 if none), and its revision."""

    member: int
    leader: int
    revision: int


def read_status(message: bytes) -> EtcdStatus:
    """Decode a StatusResponse: header = 1 (member_id = 2, revision = 3), leader = 4."""
    fields = dict(_fields(message))
    header = dict(_fields(_bytes(fields[1])))
    return EtcdStatus(_int(header.get(2, 0)), _int(fields.get(4, 0)), _int(header.get(3, 0)))


def read_entries(message: bytes) -> list[tuple[bytes, bytes]]:
    """Decode a RangeResponse: kvs = 2, each a KeyValue (key = 1, value = 5)."""
    entries = []
    for tag, content in _fields(message):
        if tag == 2:
            fields = dict(_fields(_bytes(content)))
            entries.append((_bytes(fields[1]), _bytes(fields.get(5, b""))))
    return entries


def read_versioned(message: bytes) -> tuple[bytes | None, int]:
    """Return the value and mod_revision (field 3) from a RangeResponse for one key, or (None, 0) if it is absent."""
    entry = dict(_fields(_bytes(dict(_fields(message)).get(2, b""))))
    return (_bytes(entry.get(5, b"")), _int(entry[3])) if entry else (None, 0)


def read_watched_values(message: bytes) -> list[bytes]:
    """Return the values in a WatchResponse: events = 11, each with kv = 2 (value = 5)."""
    events = [dict(_fields(_bytes(content))) for tag, content in _fields(message) if tag == 11]
    return [_bytes(dict(_fields(_bytes(event[2]))).get(5, b"")) for event in events]


def read_succeeded(message: bytes) -> bool:
    """Returns whether a TxnResponse reports success: succeeded = 2."""
    return bool(dict(_fields(message)).get(2))


def read_lease(message: bytes) -> int:
    """Return the lease id from a LeaseGrantResponse: ID = 2."""
    return _int(dict(_fields(message))[2])


def read_lock(message: bytes) -> tuple[bytes, int]:
    """Return the key and revision from a LockResponse: key = 2, header = 1 (revision = 3)."""
    fields = dict(_fields(message))
    return _bytes(fields[2]), _int(dict(_fields(_bytes(fields[1])))[3])


def read_txn_entries(message: bytes) -> list[list[tuple[bytes, bytes]]]:
    return [read_entries(response) for response in _range_responses(message)]


def read_txn_versioned(message: bytes) -> list[tuple[bytes | None, int]]:
    return [read_versioned(response) for response in _range_responses(message)]


def _range_responses(message: bytes) -> list[bytes]:
    """Return the RangeResponses in a TxnResponse: responses = 3, each a ResponseOp (response_range = 1)."""
    responses = [dict(_fields(_bytes(content))) for tag, content in _fields(message) if tag == 3]
    return [_bytes(response.get(1, b"")) for response in responses]


def _bytes(content: bytes | int) -> bytes:
    assert isinstance(content, bytes), "a message or bytes field is length-delimited"
    return content


def _int(content: bytes | int) -> int:
    assert isinstance(content, int), "a number is a varint"
    return content


def _fields(message: bytes) -> Iterator[tuple[int, bytes | int]]:
    """Yield the number and content of each field. Raises ``ValueError`` unless it is a varint or length-delimited."""
    position, size = 0, len(message)
    while position < size:
        head, position = _read_varint(message, position)
        number, position = _read_varint(message, position)
        if head & 7 == 0:
            yield head >> 3, number
        elif head & 7 == 2:
            yield head >> 3, message[position : position + number]
            position += number
        else:
            raise ValueError(f"field {head >> 3} is of a kind that these messages do not hold")


def _read_varint(message: bytes, position: int) -> tuple[int, int]:
    byte = message[position]
    position += 1
    if byte < 0x80:
        return byte, position
    number, shift = byte & 0x7F, 7
    while byte >= 0x80:
        byte = message[position]
        position += 1
        number |= (byte & 0x7F) << shift
        shift += 7
    return number, position
