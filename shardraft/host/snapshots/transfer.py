"""One full copy of a shard on its way: the sender's and the receiver's side of one transfer.

A copy is a spooled snapshot, cut into chunks numbered from 0. The same transfer serves a follower
whose next entry is compacted (Raft section 7) and a learner that its parent has no entries for.
The receiver says which chunk it needs next and so steers: what is lost, doubled, reordered or
damaged on the way costs time and nothing else, and a broken link resumes.

A copy is known by its sender's host, ``snapshot_id``, index, term and number of chunks; chunks of two
copies never mix. A host never uses a ``snapshot_id`` twice, restarts included, and later ones are higher.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import Final

import attrs

from shardraft.config import Limits
from shardraft.host.events import SnapshotSpooled
from shardraft.host.messages import DelegatedChunk, SnapshotChunk, SnapshotChunkReply
from shardraft.host.turn import InstallSnapshot, StageChunk
from shardraft.octets.functions import crc32
from shardraft.types import NO_HOST, NO_REPLICA, HostId, Index, ReplicaId, ShardId, Term

ReadChunk = Callable[[int, int], bytes]
"""``Store.read_chunk``: the bytes of chunk ``number`` of ``snapshot_id``."""

_BAD_CHECKSUMS_MAX: Final = 2
"""The same chunk damaged this often is damaged at its source: the copy is refused."""

_BURST_US: Final = 50_000
"""Bandwidth that was not used for this long is made up for at once: a host takes turns, not microseconds."""

_SECOND_US: Final = 1_000_000


class ResendTimeout:
    """When a chunk that was not answered is sent again: after ``retry_us``, or once the link had time for it.

    While the receiver says that it receives part of a long message, what was sent after that is still on its way: the
    wait begins anew. It lasts no longer than ``longest_us``, or twice what the last answer took, since the link may be
    busy with others and the chunk lost.
    """

    def __init__(self, retry_us: int, longest_us: int) -> None:
        self.due_us = 0
        """When it is to be sent again."""
        self._retry_us = retry_us
        self._longest_us = longest_us
        self._began_us = 0
        self._timed_number = -1
        self._timed_us = 0

    def begin(self, now_us: int) -> None:
        """Something was sent or answered."""
        self._began_us = now_us
        self.due_us = now_us + self._retry_us

    def sent(self, number: int, now_us: int) -> None:
        """Chunk ``number`` leaves. One at a time is timed, from when it was sent first."""
        if self._timed_number < 0:
            self._timed_number, self._timed_us = number, now_us
        self.begin(now_us)

    def answered(self, next_number: int, now_us: int) -> None:
        """The receiver holds all chunks below ``next_number``, which it had not said before."""
        if 0 <= self._timed_number < next_number:
            self._longest_us = max(self._longest_us, 2 * (now_us - self._timed_us))
            self._timed_number = -1
        self.begin(now_us)

    def extend(self, now_us: int) -> None:
        """The receiver is busy with a long message."""
        self.due_us = max(self.due_us, min(now_us + self._retry_us, self._began_us + self._longest_us))


class SnapshotPace:
    """At most ``bytes_per_second_max``, of all copies together; 0 means no limit.

    What leaves within any time is at most what the limit allows for that time and 50 ms more, and one
    chunk: a chunk leaves whole once anything is free, so that one larger than a burst leaves at all.
    """

    def __init__(self, bytes_per_second_max: int) -> None:
        self._bytes_per_second_max = bytes_per_second_max
        self._used_until_us = -_BURST_US

    @property
    def free_us(self) -> int:
        """From when on the next chunk may leave."""
        return self._used_until_us

    def is_free(self, now_us: int) -> bool:
        """Whether a chunk may leave."""
        return now_us >= self._used_until_us

    def sent(self, size_bytes: int, now_us: int) -> None:
        """A chunk of that size leaves; it uses up what follows the bandwidth used before."""
        if self._bytes_per_second_max:
            begin_us = max(self._used_until_us, now_us - _BURST_US)
            self._used_until_us = begin_us - (-size_bytes * _SECOND_US // self._bytes_per_second_max)


@attrs.frozen(slots=True)
class SnapshotTarget:
    """Who receives a copy: a follower by its ``host``, or a learner by its ``connection`` (the other is 0).

    ``term`` is the leader's, ``from_replica`` the sender's, ``to_replica`` the follower's; 0 for a learner.
    ``order`` is the leader's where another replica sends the copy, and ``index_min`` the index it must have then.
    """

    shard: ShardId
    host: HostId = NO_HOST
    connection: int = 0
    term: Term = 0
    from_replica: ReplicaId = NO_REPLICA
    to_replica: ReplicaId = NO_REPLICA
    order: int = 0
    index_min: Index = 0


class SenderState(Enum):
    """How far a sender is; it ends in one of the last two."""

    WAITING = "waiting for the snapshot"
    SENDING = "sending"
    FINISHED = "finished"
    FAILED = "failed"


class SnapshotSender:
    """Sends one spooled copy to one receiver, at most ``snapshot_chunks_in_flight_max`` chunks ahead of its replies.

    Once the state is FAILED, ``failure`` says why in a few words, and ``was_refused`` whether the
    receiver said so (else it fell silent).
    """

    def __init__(self, target: SnapshotTarget, limits: Limits, read_chunk: ReadChunk) -> None:
        self.target = target
        self.state = SenderState.WAITING
        self.failure = ""
        self.was_refused = False
        self._read_chunk = read_chunk
        self._window = limits.snapshot_chunks_in_flight_max
        self._silence_us = limits.snapshot_silence_ms_max * 1000
        self._resend_timeout = ResendTimeout(limits.snapshot_retry_ms * 1000, 3 * self._silence_us)
        self._copy: SnapshotSpooled | None = None
        self._next_number = 0
        self._sent_number = 0
        self._told_number = 0
        self._going_back_to: int | None = None
        self._link_is_slow = False
        self._doubled_below = -1
        """On a slow link, chunks below this were sent twice, and probably arrive twice."""
        self._waits_since_us: int | None = None

    @property
    def index(self) -> Index:
        """The index of the copy; it must have been spooled."""
        assert self._copy is not None
        return self._copy.index

    def begin(self, copy: SnapshotSpooled) -> None:
        """The snapshot is ready."""
        assert self.state is SenderState.WAITING, "a sender sends one copy"
        assert copy.chunks > 0, "a snapshot has at least one chunk"
        self._copy = copy
        self.state = SenderState.SENDING

    def received(self, reply: SnapshotChunkReply, now_us: int) -> None:
        """The receiver holds all chunks below ``reply.next_number``.

        A reply that repeats what was known says that a chunk did not arrive whole: from there on
        everything is sent again, once; if that fails too, the retry timer sends it.
        """
        copy = self._copy
        if self.state is not SenderState.SENDING or copy is None or reply.snapshot_id != copy.snapshot_id:
            return
        number = reply.next_number
        if reply.refused:
            self.was_refused = True
            self.fail("the receiver refused it")
        elif number == copy.chunks:
            self.state = SenderState.FINISHED
        elif number < copy.chunks:
            self._told_number = number
            if number > self._next_number:
                self._next_number = number
                self._sent_number = max(self._sent_number, number)
                self._going_back_to = None
                self._resend_timeout.answered(number, now_us)
            elif number == self._next_number and self._going_back_to != number and number > self._doubled_below:
                self._go_back_to(number)
            self._waits_since_us = now_us if self._sent_number > number else None

    def is_receiving(self, now_us: int) -> None:
        """The receiver gets part of a long message: it lives, and what follows that is still on its way."""
        if self._waits_since_us is not None:
            self._link_is_slow = True
            self._waits_since_us = now_us
            self._resend_timeout.extend(now_us)

    def tick(self, now_us: int) -> None:
        """Give up a silent receiver; send again, from where it last said it is, what was not answered."""
        if self.state is not SenderState.SENDING or self._waits_since_us is None:
            return
        if now_us - self._waits_since_us >= self._silence_us:
            self.fail("the receiver is silent")
        elif now_us >= self._resend_timeout.due_us:
            if self._link_is_slow:
                self._doubled_below = self._sent_number
            # The receiver may have been restarted, so what it said last counts even if it is less than before.
            self._next_number = self._told_number
            self._go_back_to(self._told_number)
            self._resend_timeout.begin(now_us)

    @property
    def next_deadline_us(self) -> int | None:
        """When ``tick`` is due; None while no answer is awaited."""
        if self.state is not SenderState.SENDING or self._waits_since_us is None:
            return None
        return min(self._resend_timeout.due_us, self._waits_since_us + self._silence_us)

    @property
    def has_chunk(self) -> bool:
        """Whether a chunk may leave, as far as the receiver is concerned."""
        copy = self._copy
        if self.state is not SenderState.SENDING or copy is None:
            return False
        return self._sent_number < min(copy.chunks, self._next_number + self._window)

    def take_chunk(self, now_us: int) -> SnapshotChunk:
        """The next chunk, once; there must be one (``has_chunk``). From now on an answer is awaited."""
        assert self._copy is not None
        assert self.has_chunk, "no chunk may leave"
        chunk = self._chunk(self._copy, self._sent_number)
        self._resend_timeout.sent(self._sent_number, now_us)
        self._sent_number += 1
        if self._waits_since_us is None:
            # A chunk that waited for bandwidth was not sent: nobody was silent meanwhile.
            self._waits_since_us = now_us
        return chunk

    def _chunk(self, copy: SnapshotSpooled, number: int) -> SnapshotChunk:
        target = self.target
        data = self._read_chunk(copy.snapshot_id, number)
        chunk = SnapshotChunk(
            shard=target.shard,
            term=target.term,
            from_replica=target.from_replica,
            to_replica=target.to_replica,
            snapshot_id=copy.snapshot_id,
            index=copy.index,
            index_term=copy.term,
            number=number,
            chunks=copy.chunks,
            checksum=crc32(data),
            data=data,
        )
        return DelegatedChunk(**attrs.asdict(chunk), order=target.order) if target.order else chunk

    def _go_back_to(self, number: int) -> None:
        self._going_back_to = self._sent_number = number

    def fail(self, why: str) -> None:
        """This copy comes to nothing."""
        self.state = SenderState.FAILED
        self.failure = why


@attrs.frozen(slots=True)
class _SnapshotKey:
    """What makes two chunks parts of one copy."""

    source: HostId
    snapshot_id: int
    index: Index
    index_term: Term
    chunks: int


@attrs.frozen(slots=True)
class Received:
    """What comes of one chunk: the answer, if there is one, and commands for the store, in order."""

    reply: SnapshotChunkReply | None = None
    commands: tuple[StageChunk | InstallSnapshot, ...] = ()


_SILENCE: Final = Received()


class SnapshotReceiver:
    """Takes the chunks of one copy of one shard in order, has them staged, and has the copy installed.

    Between ``InstallSnapshot`` and ``installed`` the shard must take no entries (``installing``).
    """

    def __init__(self, shard: ShardId, limits: Limits) -> None:
        self.shard = shard
        self._silence_us = limits.snapshot_silence_ms_max * 1000
        self._receiving: _SnapshotKey | None = None
        self._installed: _SnapshotKey | None = None
        self._installing: SnapshotChunk | None = None
        self._install_number = 0
        self._receipt = 0
        """How many copies were begun here."""
        self._refusal: SnapshotChunkReply | None = None
        """What the sender of the copy being received hears when it cannot be kept."""
        self._next_number = 0
        self._unstaged_max = limits.snapshot_chunks_unstaged_max
        self._awaited: SnapshotChunk | None = None
        """The chunk that the store is to be done with before any further one is answered."""
        self._bad_in_a_row = 0
        self._heard_us = 0

    @property
    def installing(self) -> bool:
        """All chunks are staged and the store is replacing state and log."""
        return self._installing is not None

    @property
    def chunks_received(self) -> int:
        return self._next_number

    @property
    def installs_ordered(self) -> bool:
        """The copy that the store is installing was sent by another than the leader."""
        return isinstance(self._installing, DelegatedChunk)

    def receive(self, source: HostId, chunk: SnapshotChunk, own_index: Index, now_us: int) -> Received:
        """One chunk from host ``source``. A copy that is not newer than ``own_index`` is refused.

        ``own_index`` is up to where this replica needs no copy: a follower's commit index, a learner's
        last index. The same chunk again is answered again.
        """
        name = _SnapshotKey(source, chunk.snapshot_id, chunk.index, chunk.index_term, chunk.chunks)
        if name == self._installed:
            return Received(_reply(chunk, chunk.chunks))
        if self._installing is not None:
            # The last chunk is answered only when the copy stands; this says that we live.
            return Received(_reply(chunk, self._next_number - 1)) if name == self._receiving else _SILENCE
        if chunk.index <= own_index or not 0 <= chunk.number < chunk.chunks:
            return Received(_reply(chunk, 0, refused=True))
        if name != self._receiving:
            return self._start_other_snapshot(name, chunk, now_us)
        self._heard_us = now_us
        if chunk.number != self._next_number:
            return _SILENCE if self._awaited is not None else Received(_reply(chunk, self._next_number))
        return self._in_order(chunk) if _is_whole(chunk) else self._damaged(chunk)

    def installed(self, number: int) -> SnapshotChunkReply | None:
        """The store installed the copy durably: the sender may hear that it is complete."""
        chunk = self._installing
        if chunk is None or number != self._install_number:
            return None
        self._installed, self._receiving, self._installing = self._receiving, None, None
        return _reply(chunk, chunk.chunks)

    def rejected(self, number: int) -> SnapshotChunkReply | None:
        """The store would not install the copy: the sender may hear that it is refused, and make another."""
        chunk = self._installing
        if chunk is None or number != self._install_number:
            return None
        self._receiving = self._installing = None
        return _reply(chunk, 0, refused=True)

    def staged(self, receipt: int) -> SnapshotChunkReply | None:
        """The store is done with the chunk that was awaited: what its sender may hear by now."""
        awaited = self._awaited
        if awaited is None or receipt != self._receipt or self._receiving is None or self._installing is not None:
            return None
        self._awaited = None
        return _reply(awaited, self._next_number)

    def not_staged(self, receipt: int) -> bool:
        """The store could not keep a chunk; whether that is news of a copy that is still wanted."""
        if receipt != self._receipt or self._receiving is None or self._refusal is None:
            return False
        if self._installing is None:
            self._receiving = None
        return True

    def take_refusal(self) -> SnapshotChunkReply | None:
        """What the sender of a copy that was not staged may hear, once; a copy that is installed will be rejected."""
        refusal, self._refusal = self._refusal, None
        return refusal if self._installing is None else None

    def abandon(self) -> None:
        """This copy is not wanted any more; nothing happens to one that is being installed."""
        if self._installing is None:
            self._receiving = None

    def abandon_unless_from(self, source: HostId) -> None:
        """Only ``source`` sends from now on: its copy need not wait until another's has been silent for long."""
        if self._receiving is not None and self._receiving.source != source:
            self.abandon()

    def _start_other_snapshot(self, name: _SnapshotKey, chunk: SnapshotChunk, now_us: int) -> Received:
        """Begin another copy at its first chunk, if it is the better one (see ``_gives_way``)."""
        if not self._gives_way(name, now_us):
            return _SILENCE
        if chunk.number != 0:
            return Received(_reply(chunk, 0))
        if not _is_whole(chunk):
            return Received(_reply(chunk, 0))
        self._receiving = name
        self._receipt += 1
        self._refusal = _reply(chunk, 0, refused=True)
        self._next_number = 0
        self._awaited = None
        self._heard_us = now_us
        return self._in_order(chunk)

    def _gives_way(self, name: _SnapshotKey, now_us: int) -> bool:
        """Whether the copy being received, if any, gives way to ``name``.

        To a later one of the same sender, which has dropped the former; to a newer index; to any when
        its own sender has fallen silent. A stray chunk of an older copy changes nothing.
        """
        current = self._receiving
        if current is None:
            return True
        if name.source == current.source:
            return name.snapshot_id > current.snapshot_id
        return name.index > current.index or now_us - self._heard_us >= self._silence_us

    def _in_order(self, chunk: SnapshotChunk) -> Received:
        self._bad_in_a_row = 0
        self._next_number += 1
        is_last = self._next_number == chunk.chunks
        is_awaited = not is_last and self._awaited is None and self._next_number % self._unstaged_max == 0
        if is_awaited:
            self._awaited = chunk
        stage = StageChunk(self.shard, chunk.number, chunk.data, self._receipt, is_awaited)
        if not is_last:
            return Received(None if self._awaited is not None else _reply(chunk, self._next_number), (stage,))
        self._installing = chunk
        self._install_number += 1
        install = InstallSnapshot(self.shard, self._install_number, chunk.index, chunk.index_term)
        return Received(None, (stage, install))

    def _damaged(self, chunk: SnapshotChunk) -> Received:
        self._bad_in_a_row += 1
        if self._bad_in_a_row < _BAD_CHECKSUMS_MAX:
            return _SILENCE if self._awaited is not None else Received(_reply(chunk, self._next_number))
        self._bad_in_a_row = 0
        self._receiving = None
        return Received(_reply(chunk, 0, refused=True))


def _is_whole(chunk: SnapshotChunk) -> bool:
    return crc32(chunk.data) == chunk.checksum


def _reply(chunk: SnapshotChunk, next_number: int, *, refused: bool = False) -> SnapshotChunkReply:
    return SnapshotChunkReply(
        shard=chunk.shard,
        term=chunk.term,
        from_replica=chunk.to_replica,
        to_replica=chunk.from_replica,
        snapshot_id=chunk.snapshot_id,
        next_number=next_number,
        refused=refused,
    )
