"""Helpers for the tests of bad input: valid requests to corrupt, and a check that other clients are unaffected."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from shardraft.errors import ErrorCode, ShardraftError
from shardraft.kv.commands import PUT, Batch
from shardraft.requests import (
    ClientReply,
    ClientRequest,
    Consistency,
    ErrorReply,
    ReadReply,
    ReadRequest,
    WriteReply,
    WriteRequest,
)
from shardraft.shards.founding import Directory, PeerIdentity
from shardraft.types import HostId, ShardId
from shardraft.wire.client import CapnpBatchCodec
from shardraft.wire.hello import Hello, Role, decode_hello_reply
from tests.eventually import eventually
from tests.process.cluster import READY_SECONDS_MAX, ProcessCluster, process_cluster
from tests.process.wire_client import WireClient

GROWTH_BYTES_MAX = 48 << 20
"""The limit on a host's memory growth during a test; far less than the size of the data sent or announced."""
SHARD = 1
"""The shard that receives the bad input. It holds the lower half of the slots."""
BYSTANDER = b"\x00\x02bystander"
KEY = b"\x00\x01key"
"""A routing key: a two-byte slot followed by the user's key."""
KEY_OF_ANOTHER_SHARD = b"\x03\x00key"
ATTACKED = """
[transport]
handshake_timeout_ms = 400
frame_timeout_ms = 800
linger_ms = 300

[limits]
outbox_bytes_max = 4000000
feed_link_bytes_in_flight_max = 2000000
connections_max = 100
"""
"""Short timeouts and small buffers, so that the tests reach the limits quickly."""


@contextmanager
def cluster_to_attack(directory: Path) -> Iterator[ProcessCluster]:
    """Run a cluster with three hosts, two shards, and a learner whose parent is host 1."""
    with process_cluster(directory, shards=2, learners={101: (1,)}, limits=ATTACKED) as cluster:
        # On a busy machine another host may be elected first. Wait for the preferred leaders, because a later
        # leadership transfer would be mistaken for an effect of the bad input.
        eventually(lambda: [cluster.leader_of(shard) for shard in (1, 2)] == [1, 2], within_seconds=READY_SECONDS_MAX)
        yield cluster


def batch(keys: list[bytes], values: list[bytes]) -> Batch:
    """Return a batch of puts in a new session."""
    return Batch(secrets.token_bytes(16), 1, 1, True, False, 1, bytes([PUT]) * len(keys), keys, values)


def write(payload: Batch | bytes, *, shard: ShardId = SHARD, timeout_ms: int = 10_000) -> WriteRequest:
    encoded = payload if isinstance(payload, bytes) else CapnpBatchCodec().encode_batch(payload)
    return WriteRequest(7, shard, 1, timeout_ms, encoded)


def read(
    keys: list[bytes], consistency: Consistency = Consistency.LINEARIZABLE, *, shard: ShardId = SHARD
) -> ReadRequest:
    return ReadRequest(7, shard, 1, 10_000, consistency, keys)


def refusal(client: WireClient, request: ClientRequest) -> ShardraftError:
    """Send ``request``, assert that it is rejected and definitely not applied, and return the error."""
    error = refused(client.ask(request), request.request_id)
    assert error.applied == "no"
    return error


def refused(reply: ClientReply, request_id: int) -> ShardraftError:
    assert isinstance(reply, ErrorReply), reply
    assert reply.request_id == request_id
    return reply.error


def identity_of(cluster: ProcessCluster, host: HostId) -> PeerIdentity:
    """Return the identity that ``host`` presents, which it reveals in its answer to an empty host's probe."""
    probe = Hello(role=Role.PEER, host=99, is_probe=True, identity=PeerIdentity(directory=Directory(1)))
    with WireClient(cluster.endpoints[host]) as client:
        return client.send_hello(probe).identity


def hello_refusal(client: WireClient) -> tuple[ErrorCode, str]:
    """Assert that the host rejects the handshake and closes the connection. Returns the error's code and text."""
    error = decode_hello_reply(client.frame()).error
    assert error is not None
    assert client.is_closed()
    return error.code, error.text


def memory_bytes(pid: int) -> int:
    """Return the resident memory of a process."""
    line = next(line for line in Path(f"/proc/{pid}/status").read_text().splitlines() if line.startswith("VmRSS"))
    return int(line.split()[1]) * 1024


@contextmanager
def others_unharmed(
    cluster: ProcessCluster, target: HostId, growth_bytes_max: int = GROWTH_BYTES_MAX
) -> Iterator[None]:
    """Assert that the body does not harm the cluster.

    Afterwards all processes must still run, the memory of ``target`` must have grown by less than ``growth_bytes_max``,
    the term of ``SHARD`` must be unchanged, and another client must be able to write and read.
    """
    process = cluster.processes[target]
    leader = cluster.leader_of(SHARD)
    term = cluster.shard_status(leader, SHARD).term
    pids = [each.pid for each in cluster.processes.values()]
    memory = memory_bytes(process.pid)
    with WireClient(cluster.endpoints[leader]) as other:
        other.hello()
        yield
        assert all(each.runs for each in cluster.processes.values())
        assert [each.pid for each in cluster.processes.values()] == pids
        assert memory_bytes(process.pid) - memory < growth_bytes_max
        value = secrets.token_bytes(8)
        answer = other.ask(write(batch([BYSTANDER], [value])))
        assert isinstance(answer, WriteReply), answer
        reply = other.ask(read([BYSTANDER]))
        assert isinstance(reply, ReadReply)
        assert reply.values == [value]
    assert cluster.shard_status(leader, SHARD).term == term
    assert not [event for event in process.events if event["event"] == "handler-failed"]
