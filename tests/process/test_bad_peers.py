"""Invalid messages from an admitted peer or learner are rejected, and change no term or vote."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import attrs
import pytest

from shardraft.host.messages import LevelNotice
from shardraft.learner.messages import Attach, ChildHello, FeedAck
from shardraft.raft.entry import EntryKind, encode_entry
from shardraft.raft.messages import AppendEntries, Heartbeat, RequestVote
from shardraft.types import TERM_MAX, HostId
from shardraft.wire.client import encode_request
from shardraft.wire.hello import Hello, Role
from shardraft.wire.peer import decode_link_frame, encode_link_frame, encode_peer_frame
from tests.eventually import eventually
from tests.process.attack import KEY, SHARD, batch, cluster_to_attack, identity_of, others_unharmed, write
from tests.process.cluster import ProcessCluster
from tests.process.wire_client import WireClient

pytestmark = pytest.mark.slow


@pytest.fixture
def attacked(tmp_path: Path) -> Iterator[ProcessCluster]:
    """One cluster per test: in a shared log, an earlier test's line could match, or use up the limit on warnings."""
    with cluster_to_attack(tmp_path) as cluster:
        yield cluster


@attrs.frozen
class Impostor:
    """A connection to ``target`` that was admitted as the voter host ``host``. Replica ids equal host ids here."""

    client: WireClient
    target: HostId
    host: HostId
    term: int
    hello: Hello

    def send_until_logged(self, cluster: ProcessCluster, frame: bytes, event: str, **fields: str) -> None:
        """Send ``frame`` on new connections until the target logs ``event``.

        Retries are needed because the real host may reconnect at any time, which closes the impostor's connection
        before the frame is read.
        """

        def attempt() -> object:
            with suppress(OSError), WireClient(cluster.endpoints[self.target]) as client:
                assert client.send_hello(self.hello).error is None
                client.send(frame)
            return cluster.processes[self.target]._find(event, fields)

        eventually(attempt)


@pytest.fixture
def impostor(attacked: ProcessCluster) -> Iterator[Impostor]:
    """Connect to one follower as the other follower, using the real host's incarnation and boot nonce."""
    leader = attacked.leader_of(SHARD)
    host, target = [each for each in attacked.hosts if each != leader]
    with WireClient(attacked.endpoints[host]) as real:
        shown = real.send_hello(Hello(role=Role.CLIENT))
    with others_unharmed(attacked, target), WireClient(attacked.endpoints[target]) as client:
        hello = Hello(role=Role.PEER, host=host, incarnation=shown.incarnation, boot_nonce=shown.boot_nonce)
        hello, term = attrs.evolve(hello, cluster_id=shown.cluster_id), attacked.shard_status(leader, SHARD).term
        hello = attrs.evolve(hello, identity=identity_of(attacked, host))
        assert client.send_hello(hello).error is None
        yield Impostor(client, target, host, term, hello)


@pytest.mark.parametrize(
    ("message", "reason"),
    [
        (lambda i: RequestVote(SHARD, TERM_MAX + 1, i.host, i.target, 1, 1), f"term {TERM_MAX + 1} is impossible"),
        (lambda i: Heartbeat(SHARD, 2**64 - 1, i.host, i.target, 0, 1), f"term {2**64 - 1} is impossible"),
        (lambda i: AppendEntries(SHARD, i.term, i.host, i.target, 2**63, 1, 0), "an impossible index or term"),
        (lambda i: Heartbeat(SHARD, i.term, i.target, i.target, 0, 1), "for another replica"),
    ],
    ids=["term of a vote", "term of a heartbeat", "index", "from itself"],
)
def test_an_impossible_message_is_logged_and_changes_nothing(
    attacked: ProcessCluster, impostor: Impostor, message, reason: str
) -> None:
    impostor.send_until_logged(attacked, encode_peer_frame((message(impostor),)), "refused", reason=reason)


@pytest.mark.parametrize("unknown", [{"to_replica": 99}, {"shard": 99}], ids=["replica", "shard"])
def test_a_heartbeat_for_an_unknown_replica_changes_nothing(
    attacked: ProcessCluster, impostor: Impostor, unknown
) -> None:
    """Such a heartbeat is not logged, because it may have overtaken a membership change or a split."""
    before = attacked.shard_status(impostor.target, SHARD)
    heartbeat = Heartbeat(SHARD, impostor.term + 1, impostor.host, impostor.target, 0, 1)
    # A frame is handled in order, so the refusal of its second message shows that the first was handled.
    from_itself = Heartbeat(SHARD, impostor.term, impostor.target, impostor.target, 0, 1)
    frame = encode_peer_frame((attrs.evolve(heartbeat, **unknown), from_itself))
    impostor.send_until_logged(attacked, frame, "refused", reason="for another replica")
    after = {each.shard: each for each in attacked.status(impostor.target).shards}
    assert sorted(after) == [1, 2]
    assert (after[SHARD].replica, after[SHARD].term) == (before.replica, before.term)


def test_an_entry_with_a_wrong_checksum_closes_the_connection(impostor: Impostor, attacked: ProcessCluster) -> None:
    entry = encode_entry(SHARD, 1, 1, EntryKind.NOOP, 1, b"")
    frame = encode_peer_frame((AppendEntries(SHARD, impostor.term, impostor.host, impostor.target, 0, 0, 0, (entry,)),))
    offset = frame.index(entry.encoded) + 8
    damaged = frame[:offset] + bytes([frame[offset] ^ 1]) + frame[offset + 1 :]
    impostor.client.send(damaged)
    assert impostor.client.is_closed()
    impostor.send_until_logged(attacked, damaged, "connection-refused", code="invalid_argument")


@pytest.mark.nightly
@pytest.mark.parametrize(
    "said",
    [b"\xde\xad\xbe\xef" * 1000, b"\x00\x00\x00\x00\xff\xff\xff\x1f", encode_request(write(batch([KEY], [b""])))],
    ids=["garbage", "4 GiB", "a client's request"],
)
def test_a_peer_that_sends_an_undecodable_frame_is_disconnected(impostor: Impostor, said: bytes) -> None:
    impostor.client.send(said)
    assert impostor.client.is_closed()


@pytest.fixture
def child(attacked: ProcessCluster) -> Iterator[WireClient]:
    """A connection to host 2 that was admitted as a new learner."""
    with others_unharmed(attacked, 2), WireClient(attacked.endpoints[2]) as client:
        assert client.send_hello(Hello(role=Role.LEARNER, host=999, identity=identity_of(attacked, 1))).error is None
        assert isinstance(decode_link_frame(client.frame())[0], LevelNotice), "a parent says first how far it is"
        yield client


@pytest.mark.nightly
@pytest.mark.parametrize(
    "said",
    [
        b"\xde\xad\xbe\xef" * 1000,
        encode_link_frame((Attach(SHARD, 0, 0, 0, 1),)),
        encode_link_frame((ChildHello(2, "127.0.0.1:1", ()),)),
        encode_request(write(batch([KEY], [b""]))),
    ],
    ids=["garbage", "attached before its hello", "the parent's own id", "a client's request"],
)
def test_a_child_that_violates_the_protocol_is_disconnected(child: WireClient, said: bytes) -> None:
    child.send(said)
    assert child.wait_until_closed()


def test_acknowledgements_of_unsent_entries_from_a_child_are_harmless(child: WireClient) -> None:
    hello, attach = ChildHello(999, "127.0.0.1:1", ()), Attach(SHARD, 0, 0, 0, 1)
    child.send(encode_link_frame((hello, attach, FeedAck(SHARD, 2**63), FeedAck(77, 1))))
    assert not child.is_closed()
