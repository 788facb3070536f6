"""Freshness requirements of reads, the log indexes that a router has seen, and the causal tokens that carry them."""

from __future__ import annotations

import base64
import zlib
from collections.abc import Iterable
from typing import Final, TypeAlias

from shardraft.errors import InvalidArgument
from shardraft.requests import Consistency
from shardraft.shards.shard_map import ShardMap
from shardraft.shards.splits import FIRST_EPOCH
from shardraft.types import INTEGER_MAX, META_SHARD, Index, ShardId
from shardraft_router.core.routing.founding import FoundingPin, digests_differ
from shardraft_router.core.sealing import WATCH_TOKEN, unsealed

UNKNOWN_INDEX: Final = INTEGER_MAX
"""Stands for the log index of a write whose reply did not include one.

Only a linearizable read is certain to see such a write.
"""
TOKEN_CHARACTERS_MAX: Final = 1 << 20
"""A longer token raises InvalidArgument without being decoded."""
FOREIGN_TOKEN: Final = "this token is from another cluster, or from before this one was restored"

_TOKEN_FORMAT: Final = b"\x70"
"""The first byte of a token. It makes the text begin with "c", never with a dash that would look like a CLI flag."""


class Demand:
    """The freshness that a replica must prove before it answers a read: a maximum age, minimum indexes, or both."""

    __slots__ = ("age_us_max", "cluster", "covered", "epoch", "has_token", "indexes", "is_causal")

    def __init__(
        self,
        age_us_max: int | None = None,
        indexes: dict[ShardId, Index] | None = None,
        cluster: bytes = b"",
        is_causal: bool = False,
        epoch: int = 0,
        has_token: bool = False,
    ) -> None:
        self.age_us_max = age_us_max
        self.indexes: dict[ShardId, Index] = indexes or {}
        """The minimum applied index of each shard, from a causal token."""
        self.cluster = cluster
        """The ``fingerprint`` of the cluster that ``indexes`` refer to; empty means this cluster."""
        self.is_causal = is_causal
        """Whether the replica must also have applied everything that this router has seen."""
        self.epoch = epoch
        """The shard map epoch of the router that made the token; 0 without a token, or if that router predates
        splits.
        """
        self.has_token = has_token or bool(indexes)
        """Whether the demand comes from a causal token, which may have no indexes."""
        self.covered: dict[ShardId, Index] | None = None
        """For each shard without a usable index in the token, a substitute index; None until there is one.

        The substitute is the applied index of a linearizable read with this demand. That read saw everything that the
        token covers, so any replica that has reached its index satisfies the token.
        """

    def cover(self, shard: ShardId, index: Index) -> None:
        """Record that a linearizable read of ``shard`` was answered at ``index``.

        If the token has no usable index for ``shard``, later reads require ``index`` and need not be linearizable.
        """
        if self.covered is None:
            self.covered = {}
        self.covered.setdefault(shard, index)

    @property
    def founding_digest(self) -> int:
        """The digest of the founding id of the token's cluster, or 0 if unknown.

        Tokens store the digest as the index of the reserved shard id ``META_SHARD``.
        """
        return self.indexes.get(META_SHARD, 0)

    def is_foreign_to(self, shard_map: ShardMap) -> bool:
        return bool(self.cluster) and self.cluster != fingerprint(shard_map)


Freshness: TypeAlias = Consistency | Demand
"""A read policy as the core represents it: ``LINEARIZABLE``, ``STALE``, or a ``Demand`` for an age or index."""


class ReachedShard:
    """A shard of a transaction or snapshot read, and the index that wrote its part; 0 if the reply lacks that."""

    __slots__ = ("index", "shard")

    def __init__(self, shard: ShardId, index: Index) -> None:
        self.shard = shard
        self.index = index


def reached_shards(participants: list[ShardId], part_indexes: tuple[int, ...]) -> list[ReachedShard]:
    """Combine the ``participants`` in this router's shard map with the ``BatchResult.part_indexes`` of a reply.

    Those follow the coordinator's map. They are empty for a snapshot read, for a conflict and below ``LEVEL_CUTS``.
    """
    indexes = dict.fromkeys(participants, 0)
    for at in range(0, len(part_indexes), 2):
        indexes[part_indexes[at]] = part_indexes[at + 1]
    return [ReachedShard(shard, index) for shard, index in indexes.items()]


class Frontier:
    """The highest log index of each shard that this router has seen in a reply. Causal reads require that index.

    It is updated once per reply, not per operation.
    """

    __slots__ = ("_epoch", "_indexes", "_shard_max", "_unknown_us", "founding", "has_crossed_shards", "may_split")

    def __init__(self) -> None:
        self.founding = FoundingPin()
        self._indexes: dict[ShardId, Index] = {}
        self._unknown_us: dict[ShardId, int] = {}
        """For each shard, when a write was last acknowledged without its log index.

        Causal reads of such a shard must be linearizable. A linearizable read that is sent later clears the entry.
        """
        self._epoch = 0
        self._shard_max: ShardId = INTEGER_MAX
        self.may_split = False
        """Whether this router must assume that shards can split.

        It is set once a host reports that reshaping is enabled, or sends a shard map from after a split. A causal token
        without an epoch may then refer to other key ranges, so its indexes are not used.
        """
        self.has_crossed_shards = False
        """Whether this router has received a reply across shards that lacked the indexes of its shards.

        Such a call may have reached a child shard that the router does not know yet; see ``follow_map``.
        """

    def follow_map(self, former: ShardMap | None, shard_map: ShardMap, is_reshaping: bool, now_us: int) -> None:
        """Update the seen indexes for a newly received shard map.

        Every replica of a child shard has all the data that its parent had at the split, so causal reads of a new child
        normally need no minimum index. But a transaction's coordinator routes by its own map, so a transaction may have
        reached a child that this router did not know. Unless all replies have named their shards, the index of a new
        child is therefore marked as unknown.
        """
        self.may_split |= is_reshaping or shard_map.epoch > FIRST_EPOCH
        if shard_map.epoch == self._epoch:
            return
        self._epoch, self._shard_max = shard_map.epoch, shard_map.next_shard - 1
        if former is not None and self.has_crossed_shards:
            for shard in shard_map.shards:
                if former.shard_by_id(shard.shard) is None:
                    self._unknown_us[shard.shard] = now_us

    def saw(self, shard: ShardId, index: Index) -> None:
        if index > self._indexes.get(shard, 0):
            self._indexes[shard] = index

    def indexes(self) -> dict[ShardId, Index]:
        """Return a copy of the seen indexes. Each of them is committed."""
        return dict(self._indexes)

    def has_seen_beyond(self, shard: ShardId, index: Index) -> bool:
        return self._indexes.get(shard, 0) > index

    def wrote(self, shard: ShardId, index: Index, now_us: int) -> None:
        """Record an acknowledged write. ``index`` is 0 if the reply did not include it."""
        if index:
            self.saw(shard, index)
        else:
            self._unknown_us[shard] = now_us

    def crossed(self, reached: list[ReachedShard], began_us: int, now_us: int) -> None:
        """Record the reply to a transaction or snapshot read across shards, which began after ``began_us``.

        The fast path calls this atomically, so it must allocate no object (tests/compiling/atomicity.py).
        """
        for each in reached:
            if each.index:
                # Like a linearizable read, the part follows every write that was acknowledged before it began.
                self.read(each.shard, each.index, True, began_us)
            else:
                self._unknown_us[each.shard] = now_us
                self.has_crossed_shards = True

    def read(self, shard: ShardId, index: Index, is_linearizable: bool, sent_us: int) -> None:
        """Record an answered read.

        A linearizable read has seen every write that was acknowledged before it was sent.
        """
        self.saw(shard, index)
        if is_linearizable and self._unknown_us and sent_us > self._unknown_us.get(shard, sent_us):
            del self._unknown_us[shard]

    def token_index(self, demand: Demand, shard: ShardId) -> Index:
        """Return the index that a replica of ``shard`` must have applied to satisfy the token of ``demand``."""
        index = UNKNOWN_INDEX if self._is_of_other_map(demand) else demand.indexes.get(shard, 0)
        return demand.covered.get(shard, index) if index == UNKNOWN_INDEX and demand.covered else index

    def _is_of_other_map(self, demand: Demand) -> bool:
        """Returns whether the token of ``demand`` may have been made under a shard map with different key ranges.

        Its per-shard indexes are then unusable, because the shards may have held other keys. That includes a
        token without indexes: a stored token of 0.1.0 has none for a child shard that its router had not used, even
        if that router wrote the child's keys in the parent.
        """
        if demand.epoch:
            return demand.epoch != self._epoch
        return demand.has_token and (self.may_split or max(demand.indexes, default=0) > self._shard_max)

    def index_for(self, demand: Demand, shard: ShardId) -> Index:
        """Return the index that a replica of ``shard`` must have applied to satisfy ``demand`` now."""
        index = self.token_index(demand, shard)
        return self.with_seen(index, shard) if demand.is_causal else index

    def with_seen(self, index: Index, shard: ShardId) -> Index:
        """Return ``index``, raised to cover everything that this router has seen of ``shard``."""
        return UNKNOWN_INDEX if shard in self._unknown_us else max(index, self._indexes.get(shard, 0))

    def token(self, demand: Demand, shard_map: ShardMap | None, keys: Iterable[bytes] | None) -> str:
        """Return a causal token for what ``demand`` currently requires. With ``keys``, it covers only their shards."""
        if shard_map is None:
            return encode_token(demand.cluster, demand.indexes, demand.epoch)
        if demand.is_foreign_to(shard_map) or digests_differ(demand.founding_digest, self.founding.digest):
            raise InvalidArgument(FOREIGN_TOKEN)
        shards = list(shard_map.shards) if keys is None else [shard_map.locate(key)[0] for key in keys]
        indexes = {each.shard: self.index_for(demand, each.shard) for each in shards}
        # Where shards can split, even a token without indexes carries the epoch. A reader then does not take a child
        # shard's keys from the parent, and can distinguish the token from a stored one without an epoch.
        if not any(indexes.values()) and shard_map.epoch == FIRST_EPOCH and not self.may_split:
            return encode_token(b"", {})
        indexes[META_SHARD] = self.founding.digest or demand.founding_digest
        return encode_token(fingerprint(shard_map), indexes, shard_map.epoch)


def fingerprint(shard_map: ShardMap) -> bytes:
    """Return a four-byte checksum of the cluster id, which identifies the cluster in tokens."""
    return _checksum(shard_map.cluster_id)


def _checksum(data: bytes) -> bytes:
    return zlib.crc32(data).to_bytes(4, "little")


def encode_token(cluster: bytes, indexes: dict[ShardId, Index], epoch: int = 0) -> str:
    """Encode a causal token as URL-safe base64 of: format, cluster, (shard, index) pairs as varints, and a CRC-32.

    The epoch is the first pair, (``META_SHARD``, epoch). A second pair for ``META_SHARD`` always follows, so routers
    that predate epochs overwrite the first when they decode the token.
    """
    pairs = [(shard, indexes[shard]) for shard in sorted(indexes) if indexes[shard]]
    if epoch:
        pairs[:0] = [(META_SHARD, epoch)] if indexes.get(META_SHARD) else [(META_SHARD, epoch), (META_SHARD, 0)]
    octets: list[int] = []
    for shard, index in pairs:
        octets += _varint(shard) + _varint(index)
    body = _TOKEN_FORMAT + (cluster + bytes(octets) if octets else b"")
    return base64.urlsafe_b64encode(body + _checksum(body)).decode().rstrip("=")


def _varint(number: int) -> list[int]:
    octets: list[int] = []
    while number > 0x7F:
        octets.append(number & 0x7F | 0x80)
        number >>= 7
    return [*octets, number]


def decode_token(token: str, is_causal: bool = False) -> Demand:
    """Return the demand that ``token`` encodes, ignoring surrounding whitespace.

    Raises ``InvalidArgument`` if invalid.
    """
    try:
        body = _body_of(token)
        numbers = _varints(body[5:])
    except ValueError:
        if len(token) <= TOKEN_CHARACTERS_MAX and unsealed(WATCH_TOKEN, token) is not None:
            raise InvalidArgument(
                "this is the token of a watch, not a causal token: pass it to watch(token=...), "
                "or use the token of router.causal()"
            ) from None
        raise InvalidArgument("invalid or truncated causal token") from None
    indexes = {numbers[position]: numbers[position + 1] for position in range(0, len(numbers), 2)}
    has_epoch = len(numbers) >= 4 and numbers[0] == numbers[2] == META_SHARD
    return Demand(None, indexes, body[1:5], is_causal, numbers[1] if has_epoch else 0, has_token=True)


def is_causal_token(token: str | bytes) -> bool:
    try:
        _body_of(token if isinstance(token, str) else token.decode())
    except ValueError:
        return False
    return True


def _body_of(token: str) -> bytes:
    if len(token) > TOKEN_CHARACTERS_MAX:
        raise ValueError("too long")
    text = token.removeprefix("\ufeff").strip()
    data = base64.b64decode(text + "=" * (-len(text) % 4), b"-_", validate=True)
    body = data[:-4]
    if not body.startswith(_TOKEN_FORMAT) or data[-4:] != _checksum(body):
        raise ValueError("damaged")
    return body


def _varints(data: bytes) -> list[int]:
    numbers: list[int] = []
    number = shift = 0
    for octet in data:
        number |= (octet & 0x7F) << shift
        shift += 7
        if number > INTEGER_MAX or shift > 70:
            raise ValueError("beyond 64 bits")
        if octet < 0x80:
            numbers.append(number)
            number = shift = 0
    if shift or len(numbers) % 2:
        raise ValueError("cut short")
    return numbers
