"""The Cap'n Proto encoding of ``ClientsReply``."""

from __future__ import annotations

from typing import Any

from shardraft.requests.clients import LISTED_CLIENTS_MAX, LISTED_NAMES_MAX, ClientConnection, ClientsReply, NameTotal
from shardraft.wire.schema import load


def encode_clients(reply: ClientsReply) -> bytes:
    texts = [each.address + each.name + each.serial + each.role + each.client_name for each in reply.connections]
    words = sum([25 + len(text) // 2 for text in texts]) + sum([4 + len(each.name) // 2 for each in reply.names])
    message = load("client").Reply.new_message(16 + words)
    message.requestId = reply.request_id
    body = message.init("clients")
    body.host, body.total = reply.host, reply.total
    for item, each in zip(body.init("connections", len(reply.connections)), reply.connections, strict=True):
        item.address, item.name, item.serial, item.role = each.address, each.name, each.serial, each.role
        item.connectedMs, item.requests = each.connected_ms, each.requests
        item.receivedBytes, item.sentBytes = each.received_bytes, each.sent_bytes
        item.requestsPerSecond, item.bytesPerSecond = each.requests_per_second, each.bytes_per_second
        item.clientName = each.client_name
        item.polls = each.polls
        item.costPerSecond = each.cost_per_second
    if reply.names:
        for item, total in zip(body.init("names", len(reply.names)), reply.names, strict=True):
            item.name, item.isCertificate = total.name, total.is_certificate
            item.connections, item.polls = total.connections, total.polls
    framed: bytes = message.to_bytes()
    return framed


def decode_clients(request_id: int, reader: Any) -> ClientsReply:
    """Decode a ``ClientsReply`` struct. Raises one of ``schema.MALFORMED``."""
    if len(reader.connections) > LISTED_CLIENTS_MAX:
        raise ValueError("too many connections")
    if len(reader.names) > 4 * LISTED_NAMES_MAX:
        raise ValueError("too many names")
    connections = [
        ClientConnection(
            item.address, item.name, item.serial, item.role, item.connectedMs, item.requests, item.receivedBytes,
            item.sentBytes, item.requestsPerSecond, item.bytesPerSecond, item.clientName, item.polls,
            item.costPerSecond,
        )
        for item in reader.connections
    ]  # fmt: skip
    names = [NameTotal(item.name, item.isCertificate, item.connections, item.polls) for item in reader.names]
    return ClientsReply(request_id, reader.host, reader.total, tuple(connections), tuple(names))
