"""The sender and the receiver of one snapshot transfer.

A spooled snapshot is sent in chunks that are numbered from 0. The same protocol serves a follower whose next entry is
compacted (Raft section 7), and a learner whose parent lacks the entries that it needs. Each reply names the next chunk
that the receiver needs. So lost, duplicated, reordered or corrupted chunks only delay the transfer, and it can resume
after a broken connection.

A snapshot is identified by its sender's host, ``snapshot_id``, index, term and number of chunks, so chunks of two
snapshots are never mixed. A host's snapshot ids only increase, also across restarts.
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
from shardraft.requests.admin import SnapshotProgress
from shardraft.types import NO_HOST, NO_REPLICA, HostId, Index, ReplicaId, ShardId, Term

ReadChunk = Callable[[int, int], bytes]
"""``Store.read_chunk``: takes a snapshot id and a chunk number, and returns the chunk's bytes."""

SnapshotBytes = Callable[[bytes], int | None]
"""``Store.snapshot_bytes``: takes a snapshot's first chunk, and returns the snapshot's size if it is known."""

_BAD_CHECKSUMS_MAX: Final = 2
"""After this many checksum failures of one chunk, the receiver assumes that the snapshot is corrupt and rejects it."""

_BURST_US: Final = 50_000
"""Unused bandwidth accumulates for at most this long. It allows bursts, because a host sends only once per turn."""

_SECOND_US: Final = 1_000_000


class ResendTimeout:
    """The retransmission timer for unacknowledged chunks. It normally expires after ``retry_us``.

    While the receiver reports a partly received frame, later chunks are probably still in flight, so the timer is
    extended. The link may also be busy with other traffic and the chunk lost. So the total wait is limited to
    ``longest_us``, or to twice the longest measured round trip if that is more.
    """

    def __init__(self, retry_us: int, longest_us: int) -> None:
        self.due_us = 0
        """When to retransmit."""
        self._retry_us = retry_us
        self._longest_us = longest_us
        self._began_us = 0
        self._timed_number = -1
        """The chunk whose round trip is being measured, or -1."""
        self._timed_us = 0

    def begin(self, now_us: int) -> None:
        """Restart the timer."""
        self._began_us = now_us
        self.due_us = now_us + self._retry_us

    def sent(self, number: int, now_us: int) -> None:
        """Restart the timer after sending chunk ``number``.

        One chunk at a time is timed, from its first transmission.
        """
        if self._timed_number < 0:
            self._timed_number, self._timed_us = number, now_us
        self.begin(now_us)

    def answered(self, next_number: int, now_us: int) -> None:
        """Restart the timer after a reply that newly acknowledges the chunks below ``next_number``."""
        if 0 <= self._timed_number < next_number:
            self._longest_us = max(self._longest_us, 2 * (now_us - self._timed_us))
            self._timed_number = -1
        self.begin(now_us)

    def extend(self, now_us: int) -> None:
        """Postpone the retransmission, because the receiver has reported a partly received frame."""
        self.due_us = max(self.due_us, min(now_us + self._retry_us, self._began_us + self._longest_us))


class SnapshotPace:
    """Limits all snapshot transfers of a host together to ``bytes_per_second_max``. 0 means no limit.

    In any interval, the bytes sent are at most the allowance for that interval plus 50 ms, plus one chunk. A chunk may
    be sent as soon as any allowance is available; otherwise a chunk that is larger than a burst would never be sent.
    """

    def __init__(self, bytes_per_second_max: int) -> None:
        self._bytes_per_second_max = bytes_per_second_max
        self._used_until_us = -_BURST_US

    @property
    def free_us(self) -> int:
        """The earliest time at which the next chunk may be sent."""
        return self._used_until_us

    def is_free(self, now_us: int) -> bool:
        """Returns whether the rate limit allows a chunk to be sent now."""
        return now_us >= self._used_until_us

    def sent(self, size_bytes: int, now_us: int) -> None:
        """Charge a chunk of ``size_bytes`` against the rate limit."""
        if self._bytes_per_second_max:
            begin_us = max(self._used_until_us, now_us - _BURST_US)
            self._used_until_us = begin_us - (-size_bytes * _SECOND_US // self._bytes_per_second_max)


@attrs.frozen(slots=True)
class SnapshotTarget:
    """The receiver of a snapshot transfer: a follower or a learner."""

    shard: ShardId
    host: HostId = NO_HOST
    """The follower's host. ``NO_HOST`` for a learner."""
    connection: int = 0
    """The learner's connection. 0 for a follower."""
    term: Term = 0
    """The leader's term. 0 for a learner, as are both replica ids."""
    from_replica: ReplicaId = NO_REPLICA
    to_replica: ReplicaId = NO_REPLICA
    delegation_id: int = 0
    """The id of the leader's delegation. 0 unless the transfer is delegated."""
    index_min: Index = 0
    """For a delegated transfer, the lowest snapshot index that the leader's log can continue."""


class SenderState(Enum):
    """The state of a ``SnapshotSender``. ``FINISHED`` and ``FAILED`` are final."""

    WAITING = "waiting for the snapshot"
    SENDING = "sending"
    FINISHED = "finished"
    FAILED = "failed"


class SnapshotSender:
    """Sends one spooled snapshot to one receiver, with up to ``snapshot_chunks_in_flight_max`` unacknowledged
    chunks.
    """

    def __init__(self, target: SnapshotTarget, limits: Limits, read_chunk: ReadChunk) -> None:
        self.target = target
        self.state = SenderState.WAITING
        self.failure = ""
        """A short reason for the failure, once the state is FAILED."""
        self.was_refused = False
        """Whether the transfer failed because the receiver rejected the snapshot."""
        self._read_chunk = read_chunk
        self._window = limits.snapshot_chunks_in_flight_max
        self._silence_us = limits.snapshot_silence_ms_max * 1000
        self._resend_timeout = ResendTimeout(limits.snapshot_retry_ms * 1000, 3 * self._silence_us)
        self._spooled: SnapshotSpooled | None = None
        self._next_number = 0
        """The start of the send window: the receiver has acknowledged all chunks below this number."""
        self._sent_number = 0
        """The next chunk to send. A retransmission moves it back."""
        self._reported_number = 0
        """The ``next_number`` of the latest reply.

        It can be below the window after a reordering or a receiver restart.
        """
        self._going_back_to: int | None = None
        """The chunk at which the last retransmission started, so that duplicate replies cause no second
        retransmission.
        """
        self._link_is_slow = False
        self._resent_below = -1
        """The chunk number below which chunks were resent on a slow link, and so probably arrive twice.

        Duplicate replies to those chunks are ignored.
        """
        self._waits_since_us: int | None = None
        """When the current wait for the receiver began. None while no reply is outstanding."""
        self._first_chunk = b""
        self._advanced_us = 0

    def progress(self, receiver: HostId, snapshot_bytes: SnapshotBytes, now_us: int) -> SnapshotProgress | None:
        """Return the progress, or None if it is unknown.

        The bytes are estimated, because a resumed transfer never reads the chunks that the receiver already has.
        """
        total_bytes = snapshot_bytes(self._first_chunk) if self._next_number else None
        if self._spooled is None or total_bytes is None:
            return None
        copied_bytes = total_bytes * self._next_number // self._spooled.chunks
        idle_ms = max(0, now_us - self._advanced_us) // 1000
        return SnapshotProgress(receiver, self.target.shard, copied_bytes, total_bytes, idle_ms)

    @property
    def percent(self) -> int:
        """The share of the chunks that the receiver has acknowledged."""
        return 0 if self._spooled is None else 100 * self._next_number // self._spooled.chunks

    @property
    def is_partial(self) -> bool:
        """Whether the receiver has some chunks and may come back for the rest."""
        return self._next_number > 0 and self.state is not SenderState.FINISHED

    @property
    def index(self) -> Index:
        """The snapshot's index. The snapshot must have been spooled."""
        assert self._spooled is not None
        return self._spooled.index

    def begin(self, spooled: SnapshotSpooled) -> None:
        """Start sending the snapshot, which the store has finished spooling."""
        assert self.state is SenderState.WAITING, "a sender must be started only once"
        assert spooled.chunks > 0, "a snapshot has at least one chunk"
        self._spooled = spooled
        self.state = SenderState.SENDING

    def received(self, reply: SnapshotChunkReply, now_us: int) -> None:
        """Handle a reply, which acknowledges all chunks below ``reply.next_number``.

        A duplicate acknowledgement means that the next chunk was lost or corrupted. The sender then retransmits from
        that chunk, but only once; any further retransmission waits for the timer.
        """
        spooled = self._spooled
        if self.state is not SenderState.SENDING or spooled is None or reply.snapshot_id != spooled.snapshot_id:
            return
        number = reply.next_number
        if reply.refused:
            self.was_refused = True
            self.fail("the receiver refused it")
        elif number == spooled.chunks:
            self.state = SenderState.FINISHED
        elif number < spooled.chunks:
            self._reported_number = number
            if number > self._next_number:
                self._next_number = number
                self._advanced_us = now_us
                self._sent_number = max(self._sent_number, number)
                self._going_back_to = None
                self._resend_timeout.answered(number, now_us)
            elif number == self._next_number and self._going_back_to != number and number > self._resent_below:
                self._go_back_to(number)
            self._waits_since_us = now_us if self._sent_number > number else None

    def is_receiving(self, now_us: int) -> None:
        """Extend the timeouts after the receiver reports a partly received frame: it is alive, and the link is slow."""
        if self._waits_since_us is not None:
            self._link_is_slow = True
            self._waits_since_us = now_us
            self._resend_timeout.extend(now_us)

    def tick(self, now_us: int) -> None:
        """Fail the transfer if the receiver has timed out. Otherwise retransmit unacknowledged chunks when due."""
        if self.state is not SenderState.SENDING or self._waits_since_us is None:
            return
        if now_us - self._waits_since_us >= self._silence_us:
            self.fail("the receiver is silent")
        elif now_us >= self._resend_timeout.due_us:
            if self._link_is_slow:
                self._resent_below = self._sent_number
            # The receiver may have restarted, so resume at its latest reply even if an earlier one was higher.
            self._next_number = self._reported_number
            self._go_back_to(self._reported_number)
            self._resend_timeout.begin(now_us)

    @property
    def next_deadline_us(self) -> int | None:
        """When ``tick`` is due, or None while no reply is outstanding."""
        if self.state is not SenderState.SENDING or self._waits_since_us is None:
            return None
        return min(self._resend_timeout.due_us, self._waits_since_us + self._silence_us)

    @property
    def has_chunk(self) -> bool:
        """Whether there is a chunk to send within the send window. The rate limit is not considered."""
        spooled = self._spooled
        if self.state is not SenderState.SENDING or spooled is None:
            return False
        return self._sent_number < min(spooled.chunks, self._next_number + self._window)

    def take_chunk(self, now_us: int) -> SnapshotChunk:
        """Return the next chunk and record it as sent. ``has_chunk`` must be true."""
        assert self._spooled is not None
        assert self.has_chunk, "no chunk is ready to be sent"
        chunk = self._chunk(self._spooled, self._sent_number)
        if chunk.number == 0:
            self._first_chunk = chunk.data
        self._resend_timeout.sent(self._sent_number, now_us)
        self._sent_number += 1
        if self._waits_since_us is None:
            # The timeout starts only now, so that waiting for the rate limit is not blamed on the receiver.
            self._waits_since_us = now_us
        return chunk

    def _chunk(self, spooled: SnapshotSpooled, number: int) -> SnapshotChunk:
        target = self.target
        data = self._read_chunk(spooled.snapshot_id, number)
        chunk = SnapshotChunk(
            shard=target.shard,
            term=target.term,
            from_replica=target.from_replica,
            to_replica=target.to_replica,
            snapshot_id=spooled.snapshot_id,
            index=spooled.index,
            index_term=spooled.term,
            number=number,
            chunks=spooled.chunks,
            checksum=crc32(data),
            data=data,
        )
        return (
            DelegatedChunk(**attrs.asdict(chunk), delegation_id=target.delegation_id) if target.delegation_id else chunk
        )

    def _go_back_to(self, number: int) -> None:
        self._going_back_to = self._sent_number = number

    def fail(self, why: str) -> None:
        """End the transfer as failed, for the reason ``why``."""
        self.state = SenderState.FAILED
        self.failure = why


@attrs.frozen(slots=True)
class _SnapshotKey:
    """The identity of a snapshot. Two chunks belong to the same snapshot only if all these fields are equal."""

    source: HostId
    snapshot_id: int
    index: Index
    index_term: Term
    chunks: int


@attrs.frozen(slots=True)
class Received:
    """The result of receiving a chunk: an optional reply, and commands for the store to execute in order."""

    reply: SnapshotChunkReply | None = None
    commands: tuple[StageChunk | InstallSnapshot, ...] = ()


_NO_REPLY: Final = Received()


class SnapshotReceiver:
    """Receives a shard's snapshot chunk by chunk, in order, and issues the commands that stage and install it.

    From the ``InstallSnapshot`` command until ``installed`` or ``rejected``, the replica must not append entries.
    """

    def __init__(self, shard: ShardId, limits: Limits) -> None:
        self.shard = shard
        self._silence_us = limits.snapshot_silence_ms_max * 1000
        self._receiving: _SnapshotKey | None = None
        """The snapshot that is being received or installed, if any."""
        self._installed: _SnapshotKey | None = None
        """The last snapshot that was installed. Its chunks are acknowledged again, in case the final reply was lost."""
        self._installing: SnapshotChunk | None = None
        """The last chunk of the snapshot that the store is installing, if any."""
        self._install_number = 0
        self._receipt = 0
        """The serial number of the current incoming transfer.

        The store's events repeat this number, so that events about an abandoned transfer can be ignored.
        """
        self._refusal: SnapshotChunkReply | None = None
        """The reply to send if the store cannot stage the current snapshot."""
        self._next_number = 0
        self._unstaged_max = limits.snapshot_chunks_unstaged_max
        self._awaited: SnapshotChunk | None = None
        """The chunk that the store must stage before further replies are sent.

        Deferring the replies stops the sender, which limits the number of unstaged chunks in memory.
        """
        self._bad_in_a_row = 0
        self._received_us = 0
        self._first_chunk = b""
        self._copied_bytes = 0
        self._advanced_us = 0

    def progress(
        self, host: HostId, commit_index: Index, snapshot_bytes: SnapshotBytes, now_us: int
    ) -> SnapshotProgress | None:
        """Return the progress of the current snapshot. None if there is none, or the replica no longer needs it."""
        if self._receiving is None or self._receiving.index <= commit_index:
            return None
        total_bytes = self._copied_bytes if self.installing else snapshot_bytes(self._first_chunk)
        idle_ms = max(0, now_us - self._advanced_us) // 1000
        return SnapshotProgress(host, self.shard, self._copied_bytes, total_bytes, idle_ms)

    @property
    def installing(self) -> bool:
        """Whether all chunks have arrived and the install has been requested, but has not ended."""
        return self._installing is not None

    @property
    def chunks_received(self) -> int:
        return self._next_number

    @property
    def installs_delegated(self) -> bool:
        """Whether the snapshot that is being installed came from a delegated source, and not from the leader."""
        return isinstance(self._installing, DelegatedChunk)

    def receive(self, source: HostId, chunk: SnapshotChunk, own_index: Index, now_us: int) -> Received:
        """Handle a chunk from host ``source``. A duplicate chunk is acknowledged again.

        ``own_index`` is the index up to which the replica needs no snapshot, such as a follower's commit index or a
        learner's last index. A snapshot at or below it is rejected.
        """
        key = _SnapshotKey(source, chunk.snapshot_id, chunk.index, chunk.index_term, chunk.chunks)
        if key == self._installed:
            return Received(_reply(chunk, chunk.chunks))
        if self._installing is not None:
            # The last chunk is acknowledged only once the install is durable. Until then this reply is a keepalive.
            return Received(_reply(chunk, self._next_number - 1)) if key == self._receiving else _NO_REPLY
        if chunk.index <= own_index or not 0 <= chunk.number < chunk.chunks:
            return Received(_reply(chunk, 0, refused=True))
        if key != self._receiving:
            return self._start_other_snapshot(key, chunk, now_us)
        self._received_us = now_us
        if chunk.number != self._next_number:
            return _NO_REPLY if self._awaited is not None else Received(_reply(chunk, self._next_number))
        return self._in_order(chunk) if _is_intact(chunk) else self._damaged(chunk)

    def installed(self, number: int) -> SnapshotChunkReply | None:
        """Return the final acknowledgement, now that install ``number`` is durable. None if that install is unknown."""
        chunk = self._installing
        if chunk is None or number != self._install_number:
            return None
        self._installed, self._receiving, self._installing = self._receiving, None, None
        return _reply(chunk, chunk.chunks)

    def rejected(self, number: int) -> SnapshotChunkReply | None:
        """Return the refusal for the sender, after the store rejected install ``number``. None if that install is
        unknown.
        """
        chunk = self._installing
        if chunk is None or number != self._install_number:
            return None
        self._receiving = self._installing = None
        return _reply(chunk, 0, refused=True)

    def staged(self, receipt: int) -> SnapshotChunkReply | None:
        """Return the acknowledgement that was withheld until the store staged the awaited chunk, or None if it is
        obsolete.
        """
        awaited = self._awaited
        if awaited is None or receipt != self._receipt or self._receiving is None or self._installing is not None:
            return None
        self._awaited = None
        return _reply(awaited, self._next_number)

    def not_staged(self, receipt: int) -> bool:
        """Handle the store's failure to stage a chunk.

        Returns whether it is the first failure of the current transfer.
        """
        if receipt != self._receipt or self._receiving is None or self._refusal is None:
            return False
        if self._installing is None:
            self._receiving = None
        return True

    def take_refusal(self) -> SnapshotChunkReply | None:
        """Return the refusal for the sender after ``not_staged``, at most once.

        Returns None if the install has already been requested, because ``rejected`` then produces the refusal.
        """
        refusal, self._refusal = self._refusal, None
        return refusal if self._installing is None else None

    def abandon(self) -> None:
        """Abandon the partly received snapshot. A snapshot that is already being installed is not affected."""
        if self._installing is None:
            self._receiving = None

    def abandon_unless_from(self, source: HostId) -> None:
        """Abandon a partly received snapshot of another sender, so that ``source`` need not wait for it to time out."""
        if self._receiving is not None and self._receiving.source != source:
            self.abandon()

    def _start_other_snapshot(self, key: _SnapshotKey, chunk: SnapshotChunk, now_us: int) -> Received:
        """Start receiving the snapshot ``key`` if it should replace the current one.

        Only an intact chunk 0 starts it.
        """
        if not self._should_replace(key, now_us):
            return _NO_REPLY
        if chunk.number != 0:
            return Received(_reply(chunk, 0))
        if not _is_intact(chunk):
            return Received(_reply(chunk, 0))
        self._receiving = key
        self._receipt += 1
        self._first_chunk, self._copied_bytes = chunk.data, 0
        self._refusal = _reply(chunk, 0, refused=True)
        self._next_number = 0
        self._awaited = None
        self._received_us = now_us
        return self._in_order(chunk)

    def _should_replace(self, key: _SnapshotKey, now_us: int) -> bool:
        """Returns whether the snapshot ``key`` should replace the one that is being received, if any.

        A snapshot from the same sender does so if it has a higher id, because the sender has dropped the earlier one. A
        snapshot from another sender does so if it has a higher index, or if the current sender has timed out. So a
        delayed chunk of an older snapshot does not interrupt a live transfer.
        """
        current = self._receiving
        if current is None:
            return True
        if key.source == current.source:
            return key.snapshot_id > current.snapshot_id
        return key.index > current.index or now_us - self._received_us >= self._silence_us

    def _in_order(self, chunk: SnapshotChunk) -> Received:
        self._bad_in_a_row = 0
        self._next_number += 1
        self._copied_bytes += len(chunk.data)
        self._advanced_us = self._received_us
        is_last = self._next_number == chunk.chunks
        is_awaited = not is_last and self._awaited is None and self._next_number % self._unstaged_max == 0
        if is_awaited:
            self._awaited = chunk
        stage = StageChunk(self.shard, chunk.number, chunk.data, self._receipt, is_awaited)
        if not is_last:
            return Received(None if self._awaited is not None else _reply(chunk, self._next_number), (stage,))
        self._installing, self._first_chunk = chunk, b""
        self._install_number += 1
        install = InstallSnapshot(self.shard, self._install_number, chunk.index, chunk.index_term)
        return Received(None, (stage, install))

    def _damaged(self, chunk: SnapshotChunk) -> Received:
        self._bad_in_a_row += 1
        if self._bad_in_a_row < _BAD_CHECKSUMS_MAX:
            return _NO_REPLY if self._awaited is not None else Received(_reply(chunk, self._next_number))
        self._bad_in_a_row = 0
        self._receiving = None
        return Received(_reply(chunk, 0, refused=True))


def _is_intact(chunk: SnapshotChunk) -> bool:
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
