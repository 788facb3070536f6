"""The identity that a certificate names, and its rights. Anything that these tables do not allow is denied."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final
from urllib.parse import quote, unquote_to_bytes

import attrs

from shardraft import requests
from shardraft.errors import ErrorCode, InvalidArgument, PermissionDenied, ProtocolError, Unavailable
from shardraft.kv.commands import CHECK_RANGE, Batch
from shardraft.kv.ranges import decode_query
from shardraft.requests.kinds import Right
from shardraft.requests.locks import ClaimClientsRequest
from shardraft.requests.snapshot_reads import batch_of_read
from shardraft.requests.table import REQUEST_KINDS
from shardraft.shards.keyspace import LOCKS, KeyRange, prefix_range
from shardraft.types import NO_HOST, HostId
from shardraft.wire.batch import CapnpBatchCodec
from shardraft.wire.hello import Hello, HelloReply, Role

SCHEME: Final = "shardraft://"
CLUSTER_NAME: Final = r"[A-Za-z0-9][A-Za-z0-9._-]{0,39}"
_URI: Final = re.compile(
    rf"{SCHEME}({CLUSTER_NAME})/(?:(host|learner)/([1-9][0-9]{{0,9}}|any)|(read|write|admin)(?:\?prefix=([^&#\s]+))?)"
)
ANY_ID: Final = -1
"""The ``host`` of a *shared certificate*, which serves all hosts or all learners of a cluster."""
_CODEC: Final = CapnpBatchCodec()


RIGHTS: Final = {
    "host": (Right.MAP, Right.PLAN, Right.VOTE),
    "learner": (Right.MAP, Right.FOLLOW),
    "read": (Right.MAP, Right.READ),
    "write": (Right.MAP, Right.READ, Right.WRITE),
    "admin": (Right.MAP, Right.READ, Right.WRITE, Right.PLAN, Right.ADMINISTER, Right.COPY),
}
NEEDED: Final = {request: kind.right for request, kind in REQUEST_KINDS.items()}
_TO_CONNECT: Final = {Role.CLIENT: Right.MAP, Role.PEER: Right.VOTE, Role.LEARNER: Right.FOLLOW}


@attrs.frozen(slots=True)
class Principal:
    """The holder of a certificate.

    ``role`` is a key of ``RIGHTS``. Only hosts and learners have a ``host``, and only clients may have a ``prefix``.
    """

    cluster: str
    role: str
    host: HostId = NO_HOST
    prefix: bytes = b""

    @classmethod
    def named(cls, uris: Iterable[str]) -> Principal:
        """Parse a certificate's URI names. Raises ``InvalidArgument`` unless exactly one is a valid shardraft URI."""
        ours = [uri for uri in uris if uri.startswith(SCHEME)]
        found = _URI.fullmatch(ours[0]) if len(ours) == 1 else None
        if found is None:
            raise InvalidArgument(
                f"the certificate names no role: it needs exactly one URI name such as {SCHEME}CLUSTER/host/1 or "
                f"{SCHEME}CLUSTER/write, and has {ours or 'none'}"
            )
        prefix = unquote_to_bytes(found[5] or "")
        if prefix and LOCKS.startswith(prefix):
            raise InvalidArgument(f"the prefix {prefix!r} would include the locks of all clients")
        host = ANY_ID if found[3] == "any" else int(found[3] or NO_HOST)
        return cls(found[1], found[2] or found[4], host, prefix)

    def __str__(self) -> str:
        host = "any" if self.host == ANY_ID else str(self.host)
        tail = f"/{host}" if self.host else f"?prefix={quote(self.prefix)}" if self.prefix else ""
        return f"{SCHEME}{self.cluster}/{self.role}{tail}"

    def serves(self, role: str, host: HostId) -> bool:
        """Returns whether the certificate is valid for this host or learner."""
        return role == self.role and self.host in (host, ANY_ID)

    def check(self, right: Right, keys: Iterable[KeyRange] = ()) -> None:
        """Raise ``PermissionDenied`` unless this principal has ``right`` on these ranges of user keys.

        Hosts and gateways both authorize through this method.
        """
        if right not in RIGHTS[self.role] or (self.prefix and right is Right.COPY):
            raise PermissionDenied(f"the role of the certificate {self} may not {right.value}")
        if self.prefix and not all(map(self.covers, keys)):
            raise PermissionDenied(f"the certificate {self} may not {right.value} outside its prefix")

    def covers(self, keys: KeyRange) -> bool:
        """Returns whether all of ``keys`` have this principal's prefix, or belong to locks whose names or tags have it.

        A router scans a lock's queue as a key range, which includes the locks with longer names. So this must allow
        more than the locks' names do (SECURITY.md). Gateways add an exact check (``gateway.lock_access``).
        """
        prefix, first = self.prefix, keys.start
        heads = [prefix, LOCKS + prefix, LOCKS + b"{" + prefix]
        name = first.partition(b"}")[0]
        if name.startswith(b"{" + prefix):  # With range partitioning a lock's name comes first.
            heads.append(name + b"}" + LOCKS)
        return any(first.startswith(head) and keys.overlap(prefix_range(head)) == keys for head in heads)

    def check_request(self, request: requests.ClientRequest, slot_bytes: int | None) -> None:
        """Raise a ``ShardraftError`` unless this principal may send ``request``.

        ``slot_bytes`` is the length of the slot prefix in the cluster's routing keys, or None if it is not known yet.
        """
        right = NEEDED.get(type(request))
        if right is None:
            raise PermissionDenied(f"no role may send a {type(request).__name__}")
        if (
            isinstance(request, requests.AddressRequest)
            and self.host
            and self.serves(self.role, request.host)
            and request.endpoint
        ):
            right = Right.VOTE
        if isinstance(request, requests.StatusRequest) and self.role == "host":
            right = Right.VOTE  # For its readiness check, a host that has found no leader asks its peers.
        self.check(right, _keys_of(request, slot_bytes) if self.prefix else ())

    def always_permitted(self) -> frozenset[type]:
        """Return the classes of the reads and writes that ``check_request`` accepts whatever their keys."""
        kinds = () if self.prefix else (requests.ReadRequest, requests.WriteRequest)
        return frozenset(kind for kind in kinds if NEEDED[kind] in RIGHTS[self.role])

    def check_hello(self, hello: Hello) -> None:
        """Raise ``ProtocolError`` unless this principal may connect with the role and host id in ``hello``."""
        try:
            self.check(_TO_CONNECT[hello.role])
        except PermissionDenied as error:
            raise ProtocolError(error.code, str(error)) from None
        if hello.role is not Role.CLIENT:
            self._check_is("host" if hello.role is Role.PEER else "learner", hello.host)

    def check_answer(self, reply: HelloReply, asked_as: Role = Role.CLIENT) -> None:
        """Raise ``ProtocolError`` unless this principal may send ``reply`` to a hello with the role ``asked_as``.

        A host trusts a peer that rejects its disk as stale, so even a rejection of a peer's hello must come from a
        voter host.
        """
        if asked_as is Role.PEER:
            self._check_is("host", reply.host if self.host == ANY_ID else self.host)
        if reply.error is None:
            self._check_is("learner" if reply.tier else "host", reply.host)

    def check_message(self, message: object, permitted: tuple[type, ...]) -> None:
        """Raise ``ProtocolError`` unless this learner may send ``message`` to its parent.

        The caller passes the ``permitted`` classes, because a client's installation does not have them.
        """
        if not isinstance(message, permitted):
            name = type(message).__name__
            raise ProtocolError(ErrorCode.PERMISSION_DENIED, f"the certificate {self} may not send {name} to a parent")
        self._check_is("learner", getattr(message, "child", self.host))

    def _check_is(self, role: str, host: HostId) -> None:
        if not self.serves(role, host):
            raise ProtocolError(ErrorCode.PERMISSION_DENIED, f"the certificate {self} is not that of {role} {host}")


def only(key: bytes) -> KeyRange:
    return KeyRange(key, key + b"\0")


def _keys_of(request: requests.ClientRequest, slot_bytes: int | None) -> Iterator[KeyRange]:
    """Yield the ranges of user keys that a request can touch, or the entire key space if they are unknown."""
    if NEEDED[type(request)] not in (Right.READ, Right.WRITE) or isinstance(request, requests.StatusRequest):
        return
    if slot_bytes is None:
        raise Unavailable("this learner has not received the shard map yet")
    if isinstance(request, requests.WriteRequest):
        yield from _operated_on(_CODEC.decode_batch(request.payload), slot_bytes)
    elif isinstance(request, requests.ReadRequest) and request.consistency is requests.Consistency.RANGE_SNAPSHOT:
        yield from _operated_on(batch_of_read(request), slot_bytes)
    elif isinstance(request, requests.ReadRequest | ClaimClientsRequest):
        yield from (only(key[slot_bytes:]) for key in request.keys)
    elif isinstance(request, requests.ScanRequest):
        if request.within != requests.NO_KEYS:
            yield _scanned(request, slot_bytes)
    elif isinstance(request, requests.OrderedScanRequest):
        yield KeyRange(request.start, request.end)
    elif isinstance(request, requests.ReserveRequest):
        yield from (only(key[slot_bytes:]) for key in (*request.read_keys, *request.written_keys))
        yield from (KeyRange(*request.bounds[start : start + 2]) for start in range(0, len(request.bounds), 2))
    elif isinstance(request, requests.LockRequest):
        yield prefix_range(request.prefix[slot_bytes:])
    elif isinstance(request, requests.ChangesRequest) and request.slot_bytes == slot_bytes:
        # A watch's long poll without key ranges reuses the ranges that were authorized earlier on the same connection.
        yield from (KeyRange(*request.bounds[start : start + 2]) for start in range(0, len(request.bounds), 2))
    else:
        yield KeyRange()


def _operated_on(batch: Batch, slot_bytes: int) -> Iterator[KeyRange]:
    for kind, key, value in zip(batch.kinds, batch.keys, batch.values, strict=True):
        yield decode_query(key, value).user_keys(slot_bytes) if kind == CHECK_RANGE else only(key[slot_bytes:])


def _scanned(request: requests.ScanRequest, slot_bytes: int) -> KeyRange:
    if slot_bytes and request.within is not None:
        return request.within
    if request.start[:slot_bytes] != request.end[:slot_bytes]:
        return KeyRange()
    return KeyRange(request.start[slot_bytes:], request.end[slot_bytes:])
