"""The messages of a full copy (a snapshot in checksummed chunks), of rounds, and what may travel on each link.

The same copy serves a follower (over the peer link) and a learner (over the feed's link). Chunks
are numbered from 0; the receiver asks for the next it needs, so a broken link resumes.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final, TypeAlias

import attrs

from shardraft.learner.messages import Attach, ChildHello, Detach, FeedAck, LearnerMessage
from shardraft.raft.contact import QuiescentGroup
from shardraft.raft.messages import ShardMessage
from shardraft.types import HostId, Index, ReplicaId, ShardId, Term


@attrs.frozen(slots=True)
class SnapshotChunk(ShardMessage):
    """Chunk ``number`` of ``chunks`` of the snapshot of ``shard`` at ``index``, whose entry has ``index_term``.

    ``term`` and ``from_replica`` are the sending leader's (0 on a learner's link); ``to_replica`` is the
    receiver's (0 there). ``checksum`` is CRC-32 of ``data``; ``snapshot_id`` is the sender's name for it.
    """

    snapshot_id: int
    index: Index
    index_term: Term
    number: int
    chunks: int
    checksum: int
    data: bytes


@attrs.frozen(slots=True)
class DelegatedChunk(SnapshotChunk):
    """A chunk from a replica that the leader of ``term`` ordered to send the copy, by the ``SnapshotDelegation`` of that number.

    ``from_replica`` is that replica's, which is not the leader.
    """

    order: int


@attrs.frozen(slots=True)
class SnapshotDelegation(ShardMessage):
    """The leader of ``term`` lets replica ``source`` send ``target`` a copy at ``index_min`` or later.

    See docs/protocol.md, "Snapshot transfers".

    It goes to both of them. ``order`` is above every number that the leader's host used before, so of two orders
    for one target in one term the higher counts. An order that names the leader as its source withdraws the former.
    """

    order: int
    index_min: Index
    source: ReplicaId
    target: ReplicaId


class SnapshotDelegationOutcome(IntEnum):
    """What has come of an order."""

    SENDING = 1
    """The copy is being made, is being sent or waits for its turn."""
    INSTALLED = 2
    FAILED = 3
    """The source cannot send one, or the target fell silent or refused it."""


@attrs.frozen(slots=True)
class SnapshotDelegationReply(ShardMessage):
    """What has come of ``order`` so far; the copy is at ``index``, 0 while that is not known."""

    order: int
    index: Index
    outcome: SnapshotDelegationOutcome


@attrs.frozen(slots=True)
class SnapshotChunkReply(ShardMessage):
    """The receiver holds chunks below ``next_number``; equal to ``chunks`` once installed durably.

    ``refused``: it will not have this copy (older than its state, wrong checksum twice, stale term).
    """

    snapshot_id: int
    next_number: int
    refused: bool = False


@attrs.frozen(slots=True)
class HashCheck(ShardMessage):
    """The leader's rolling hash of everything applied up to ``index``; the receiver's must be the same there."""

    index: Index
    applied_hash: int


@attrs.frozen(slots=True)
class RemovalNotice(ShardMessage):
    """An answer to a replica that asks for votes: it is committed that ``to_replica`` has left the group for good.

    The one that asks may have missed it, and nobody else's log may tell it any more (docs/protocol.md, "Members").
    """


@attrs.frozen(slots=True)
class Round:
    """The heartbeat of all groups that rest, from the host of their leaders to a host of their followers.

    ``number`` rises with every round of the sender, over its restarts too. The list of these groups has
    a ``version``; ``groups`` and ``removed`` are what changed in it after version ``since``, as it is now,
    and 0 means that they are all there is. A round that does not bring the receiver up to ``version``, since
    it holds an earlier one than ``since``, is answered with the version that it holds.
    """

    number: int
    version: int
    since: int
    groups: tuple[QuiescentGroup, ...] = ()
    removed: tuple[ShardId, ...] = ()


@attrs.frozen(slots=True)
class RoundReply:
    """Round ``number`` arrived, and the receiver holds the list as of ``version``.

    ``excepted``: shards on that list for which it does not count, since the replica there is not, or no
    more, that leader's follower in that term.
    """

    number: int
    version: int
    excepted: tuple[ShardId, ...] = ()


@attrs.frozen(slots=True)
class LevelNotice:
    """How far the sender is with feature levels (``host.control.levels``): first on each link, and when it changes.

    It is said only to programs that know levels. ``able`` is the level to which the sender may be raised, ``agreed``
    the one to which all who share a shard with it may be, ``raised`` that of its data directory.
    """

    able: int
    agreed: int
    raised: int
    in_use: int


@attrs.frozen(slots=True)
class Ask:
    """To the parent or the leader: send a ``Proof`` that is at most ``age_us_max`` old (``host.reads.proofs``)."""

    shard: ShardId
    number: int
    age_us_max: int


@attrs.frozen(slots=True)
class Proof:
    """All that was acknowledged more than ``age_us`` before the ask ``number`` arrived lies at or before ``index``."""

    shard: ShardId
    number: int
    index: Index
    age_us: int


@attrs.frozen(slots=True)
class TransactionMessage:
    """From the leader of ``from_shard``, on ``from_host``, to the leader of ``shard`` (``host.transactions``).

    A host that does not lead ``shard`` forwards it; ``hops`` counts how often that has happened.
    """

    shard: ShardId
    from_shard: ShardId
    from_host: HostId
    hops: int
    payload: bytes


ROUND_CHANGES_MAX: Final = 4_096
"""Changes in one Round, and exceptions in one RoundReply; further ones follow with the next. More are refused."""

PeerMessage: TypeAlias = ShardMessage | Round | RoundReply | LevelNotice | Ask | Proof | TransactionMessage
"""What travels between voter hosts."""

LinkMessage: TypeAlias = LearnerMessage | SnapshotChunk | SnapshotChunkReply | LevelNotice | Ask | Proof
"""What travels between a parent and a child of the read tree."""

MESSAGES_TO_PARENT: Final[tuple[type, ...]] = (ChildHello, Attach, Detach, FeedAck, SnapshotChunkReply, Ask)
"""The link messages that a learner's certificate permits it to send to its parent."""
