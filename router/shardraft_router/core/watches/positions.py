"""A watcher's position, and the token that lets any router resume from it (docs/protocol/watches.md)."""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from typing import Final, TypeAlias

import attrs

from shardraft.errors import Compacted, InvalidArgument
from shardraft.octets.functions import crc32
from shardraft.shards.keyspace import KeyRange
from shardraft.types import Revision
from shardraft_router.core.freshness import is_causal_token
from shardraft_router.core.routing.founding import digest_of, digests_differ
from shardraft_router.core.sealing import WATCH_TOKEN, WATCH_TOKEN_WITH_RUNS, seal, unseal, unsealed

UNWATCHED: Final = (1 << 62) - 1
"""The revision that a ``WatchPosition`` has for keys that are not watched. It is higher than that of any change."""

Run: TypeAlias = tuple[KeyRange, Revision, Revision]
"""The changes in a range of routing keys from a first revision to a last. The halves of a split share revisions."""

_RUN_COUNTS: Final = struct.Struct("<II")
_RUN: Final = struct.Struct("<QQHH")
_RUN_FIRST: Final = struct.Struct("<Q")
_PLACEHOLDER: Final = UNWATCHED - 1
_SCOPE: Final = struct.Struct("<8sI")
_STEP: Final = struct.Struct("<QH")
_OTHER_KEYS: Final = "the token is from a watch of other keys: resume with the same prefix, key or range"
_CLUSTER_ID_BYTES: Final = 16
"""The length of a cluster id. A watch's ``cluster_id`` has the founding id appended once that is known."""


@attrs.frozen(slots=True)
class WatchPosition:
    """How far a watch has progressed: for each routing key, the revision up to which its changes are known.

    ``revisions[i]`` applies to the keys from ``starts[i]`` up to the next start. A position refers to key ranges rather
    than shards, so it stays valid across a split: both halves continue from the same revision.
    """

    starts: tuple[bytes, ...]
    revisions: tuple[Revision, ...]

    def at(self, key: bytes) -> Revision:
        return self.revisions[bisect_right(self.starts, key) - 1]

    def lowest(self, keys: KeyRange) -> Revision:
        return min(self.within(keys))

    def within(self, keys: KeyRange) -> tuple[Revision, ...]:
        last = bisect_left(self.starts, keys.end) if keys.end else len(self.starts)
        first = bisect_right(self.starts, keys.start) - 1
        return self.revisions[first:last]

    def watched(self, keys: KeyRange) -> list[tuple[KeyRange, Revision]]:
        """Return the watched parts of ``keys``, each with its revision."""
        first = bisect_right(self.starts, keys.start) - 1
        parts: list[tuple[KeyRange, Revision]] = []
        for step, revision in enumerate(self.within(keys), first):
            if revision < UNWATCHED:
                end = self.starts[step + 1] if step + 1 < len(self.starts) else b""
                parts.append((keys.overlap(KeyRange(self.starts[step], end)), revision))
        return parts

    def joined(self, other: WatchPosition) -> WatchPosition:
        """Return the position that has, for each key, the higher revision of this position and ``other``."""
        starts = sorted({*self.starts, *other.starts})
        return _of_steps({start: max(self.at(start), other.at(start)) for start in starts})


def position_of(ranges: Iterable[tuple[KeyRange, Revision]], elsewhere: Revision) -> WatchPosition:
    """Return the position with the given revision in each of the disjoint ``ranges``, and ``elsewhere`` for
    other keys.
    """
    steps = {b"": elsewhere}
    for keys, revision in ranges:
        steps[keys.start] = revision
        if keys.end:
            steps.setdefault(keys.end, elsewhere)
    return _of_steps(steps)


def _of_steps(steps: dict[bytes, Revision]) -> WatchPosition:
    starts: list[bytes] = []
    revisions: list[Revision] = []
    for start in sorted(steps):
        if not revisions or revisions[-1] != steps[start]:
            starts.append(start)
            revisions.append(steps[start])
    return WatchPosition(tuple(starts), tuple(revisions))


@attrs.frozen(slots=True)
class Progress:
    """What a watch has delivered: the changes up to ``position``, and the ``parts`` above it.

    Inside a group, ``rest`` has the runs that complete the group. They may overlap what was delivered.
    """

    position: WatchPosition
    parts: tuple[Run, ...] = ()
    rest: tuple[Run, ...] = ()


def is_in_runs(runs: Sequence[Run], key: bytes, revision: Revision) -> bool:
    return any(first <= revision <= last and keys.holds(key) for keys, first, last in runs)


def progress_after(position: WatchPosition, runs: Sequence[Run]) -> Progress:
    """Return the progress of a watch that has also delivered ``runs``. Those that adjoin ``position`` advance it."""
    if not runs:
        return Progress(position)
    starts = sorted({*position.starts, *[run[0].start for run in runs], *[run[0].end for run in runs]})
    revisions = [position.at(start) for start in starts]
    for keys, first, last in sorted(runs, key=_first_of):
        for step in range(bisect_left(starts, keys.start), bisect_left(starts, keys.end) if keys.end else len(starts)):
            if first - 1 <= revisions[step] < last:
                revisions[step] = last
    reached = _of_steps(dict(zip(starts, revisions, strict=True)))
    return Progress(reached, runs_above(reached, runs))


def runs_above(position: WatchPosition, runs: Sequence[Run]) -> tuple[Run, ...]:
    """Return those of ``runs`` that ``position`` has not passed in all their watched keys."""
    return tuple(dict.fromkeys([run for run in runs if position.lowest(run[0]) < run[2]]))


def _first_of(run: Run) -> Revision:
    return run[1]


def encode_progress(cluster_id: bytes, keys: KeyRange, progress: Progress) -> str:
    """Encode the resume token of a watch of ``keys``. Without runs, it is the same as that of ``encode_token``."""
    if not (progress.parts or progress.rest):
        return encode_token(cluster_id, keys, progress.position)
    runs = _encode_runs(progress.parts, progress.rest)
    return seal(WATCH_TOKEN_WITH_RUNS, runs + b"".join(_token_pieces(cluster_id, keys, progress.position)))


def _encode_runs(parts: tuple[Run, ...], rest: tuple[Run, ...]) -> bytes:
    pieces = [_RUN_COUNTS.pack(len(parts), len(rest))]
    for run, first, last in parts + rest:
        pieces += (_RUN.pack(first, last, len(run.start), len(run.end)), run.start, run.end)
    return b"".join(pieces)


def encode_token(cluster_id: bytes, keys: KeyRange, position: WatchPosition | None) -> str:
    """Encode the resume token of a watch of ``keys``.

    ``position`` is None while ``follow`` is delivering the results of a scan. Such a token cannot be resumed.
    """
    return seal(WATCH_TOKEN, b"".join(_token_pieces(cluster_id, keys, position)))


class ShardTokens:
    """Encodes the tokens that advance ``position`` in one ``shard``. The other shards' steps are encoded only once."""

    def __init__(self, cluster_id: bytes, keys: KeyRange, position: WatchPosition, shard: KeyRange) -> None:
        template = position.joined(position_of([(shard, _PLACEHOLDER)], 0))
        step = template.revisions.index(_PLACEHOLDER)
        pieces = _token_pieces(cluster_id, keys, template)
        at = len(pieces) - 2 * (len(template.starts) - step)
        self._head, self._tail = b"".join(pieces[:at]), b"".join(pieces[at + 1 :])
        self._start_bytes = len(template.starts[step])
        self.revision_min = max([revision for revision in position.within(shard) if revision < UNWATCHED])
        """The lowest revision that ``at`` accepts. Below it, the shard's watched keys are at different revisions."""

    def at(self, revision: Revision) -> str:
        return seal(WATCH_TOKEN, self.body_at(revision))

    def body_at(self, revision: Revision) -> bytes:
        return self._head + _STEP.pack(revision, self._start_bytes) + self._tail


class RunTokens:
    """Encodes the tokens from inside ``run``, which adjoins the position of ``progress``, as ``ShardTokens`` does.

    If ``progress`` has a rest, that begins with ``run``.
    """

    def __init__(self, cluster_id: bytes, keys: KeyRange, progress: Progress, run: Run) -> None:
        self._position = ShardTokens(cluster_id, keys, progress.position, run[0])
        self._has_runs, self._has_rest = bool(progress.parts or progress.rest), bool(progress.rest)
        runs, rest_start = _encode_runs(progress.parts, progress.rest), len(_encode_runs(progress.parts, ()))
        self._head, self._tail = runs[:rest_start], runs[rest_start + _RUN_FIRST.size :]
        self.revision_min = self._position.revision_min

    def at(self, revision: Revision) -> str:
        """Return the token after ``revision``, which must be below the run's last revision."""
        if not self._has_runs:
            return self._position.at(revision)
        rest = _RUN_FIRST.pack(revision + 1) + self._tail if self._has_rest else b""
        return seal(WATCH_TOKEN_WITH_RUNS, self._head + rest + self._position.body_at(revision))


def _token_pieces(cluster_id: bytes, keys: KeyRange, position: WatchPosition | None) -> list[bytes]:
    pieces = [_SCOPE.pack(cluster_id, _digest(keys))]
    if position is not None:
        founding = digest_of(cluster_id[_CLUSTER_ID_BYTES:])
        if founding:
            # The founding id's digest is an extra (revision, start key) pair with an empty key.
            pieces.append(_STEP.pack(founding, 0))
        for start, revision in zip(position.starts, position.revisions, strict=True):
            pieces += (_STEP.pack(revision, len(start)), start)
    return pieces


def decode_token(token: str | bytes, cluster_id: bytes, keys: KeyRange) -> WatchPosition:
    """Return the position of a watch token, up to which all changes were delivered. See ``decode_progress``."""
    return decode_progress(token, cluster_id, keys).position


def decode_progress(token: str | bytes, cluster_id: bytes, keys: KeyRange) -> Progress:
    """Return what a watch token encodes.

    Raises ``InvalidArgument`` if the token is not for this cluster and these keys, and ``Compacted`` if it has no
    position.
    """
    body, parts, rest = _contents_of(token)
    steps: dict[bytes, Revision] = {}
    founding = 0
    try:
        cluster, digest = _SCOPE.unpack_from(body)
        end = _SCOPE.size
        while end < len(body):
            revision, length = _STEP.unpack_from(body, end)
            end += _STEP.size + length
            if not length:
                founding = steps.get(b"", 0)
            steps[body[end - length : end]] = revision
    except struct.error:
        raise InvalidArgument("this is not the token of a watch") from None
    if not cluster_id.startswith(cluster) or digests_differ(founding, digest_of(cluster_id[_CLUSTER_ID_BYTES:])):
        raise InvalidArgument("the token is from another cluster, or from before this one was restored")
    if digest != _digest(keys):
        raise InvalidArgument(_OTHER_KEYS)
    if b"" not in steps:
        raise Compacted("the token is from the middle of a list of keys, where nothing can resume: follow them again")
    return Progress(_of_steps(steps), parts, rest)


def check_token_keys(token: str | bytes, keys: KeyRange) -> None:
    """Raise ``InvalidArgument`` unless ``token`` is from a watch of ``keys``, in any cluster."""
    body = _contents_of(token)[0]
    if len(body) < _SCOPE.size:
        raise InvalidArgument("this is not the token of a watch")
    if _SCOPE.unpack_from(body)[1] != _digest(keys):
        raise InvalidArgument(_OTHER_KEYS)


def _contents_of(token: str | bytes) -> tuple[bytes, tuple[Run, ...], tuple[Run, ...]]:
    """Return a token's encoded scope and position, its delivered parts, and the rest of its group."""
    body = unsealed(WATCH_TOKEN_WITH_RUNS, token)
    if body is None:
        return _body_of(token), (), ()
    runs: list[Run] = []
    try:
        parts, rest = _RUN_COUNTS.unpack_from(body)
        end = _RUN_COUNTS.size
        while len(runs) < parts + rest:
            first, last, start_bytes, end_bytes = _RUN.unpack_from(body, end)
            start = end + _RUN.size
            middle, end = start + start_bytes, start + start_bytes + end_bytes
            keys = KeyRange(body[start:middle], body[middle:end])
            if keys.is_empty() or not 0 < first <= last < _PLACEHOLDER:
                raise InvalidArgument("this is not the token of a watch")
            runs.append((keys, first, last))
    except struct.error:
        raise InvalidArgument("this is not the token of a watch") from None
    return body[end:], tuple(runs[:parts]), tuple(runs[parts:])


def _body_of(token: str | bytes) -> bytes:
    if unsealed(WATCH_TOKEN, token) is None and is_causal_token(token):
        raise InvalidArgument(
            "this is a causal token, not the token of a watch: pass it to a read with AtLeast(...), "
            "or resume from the token of a watch or of a change"
        )
    return unseal(WATCH_TOKEN, token, "the token of a watch")


def _digest(keys: KeyRange) -> int:
    return crc32(keys.end, crc32(keys.start, len(keys.start)))
