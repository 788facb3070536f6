"""The identity that a certificate names, and the right that each request needs. Anything else is denied."""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Final
from urllib.parse import quote, unquote_to_bytes

import attrs

from shardraft import requests
from shardraft.access.grants import Grant, Grantee, Keys, Prefixes, abbreviated, check_grant_count, is_covered
from shardraft.errors import ErrorCode, InvalidArgument, PermissionDenied, ProtocolError, Unavailable
from shardraft.kv.commands import CHECK_RANGE, KEEP, Batch
from shardraft.kv.ranges import decode_query
from shardraft.reporting import shown
from shardraft.requests.cuts import decode_cut_request
from shardraft.requests.kinds import Right
from shardraft.requests.locks import ClaimClientsRequest
from shardraft.requests.snapshot_reads import batch_of_read
from shardraft.requests.table import REQUEST_KINDS
from shardraft.shards.keyspace import KeyRange, prefix_range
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
NEEDED: Final = {request: kind.right for request, kind in REQUEST_KINDS.items()}
_TO_CONNECT: Final = {Role.CLIENT: Right.MAP, Role.PEER: Right.VOTE, Role.LEARNER: Right.FOLLOW}
_KEYED_RIGHTS: Final = (Right.READ, Right.WRITE)


@attrs.frozen(slots=False)
class Principal(Grantee):
    """The holder of a certificate. Only hosts and learners have a ``host``, and their role is their only grant."""

    cluster: str
    grants: tuple[Grant, ...]
    host: HostId = NO_HOST
    name: str = attrs.field(default="", eq=False)
    """The certificate's common name. It appears in denials, and grants no rights."""

    @classmethod
    def named(cls, uris: Iterable[str], name: str = "") -> Principal:
        """Parse a certificate's URI names, of which each of ours is one grant. Raises ``InvalidArgument``."""
        ours = [uri for uri in uris if uri.startswith(SCHEME)]
        found = [match for match in map(_URI.fullmatch, ours) if match]
        if not found or len(found) < len(ours):
            raise InvalidArgument(
                f"the certificate names no role: it needs a URI name such as {SCHEME}CLUSTER/host/1, or one such as "
                f"{SCHEME}CLUSTER/write?prefix=shop/ for each grant, and has {ours or 'none'}"
            )
        if len({each[1] for each in found}) > 1:
            raise InvalidArgument(f"the certificate names several clusters, in {ours}: issue one for each cluster")
        if len(found) > 1 and any(each[2] for each in found):
            raise InvalidArgument(f"the certificate of a host or learner must have no further role, and has {ours}")
        grants = tuple(dict.fromkeys(Grant(each[2] or each[4], unquote_to_bytes(each[5] or "")) for each in found))
        check_grant_count("a certificate", grants)
        return cls(found[0][1], grants, ANY_ID if found[0][3] == "any" else int(found[0][3] or NO_HOST), name)

    def uris(self) -> list[str]:
        """Return one URI name for each grant."""
        host = "" if not self.host else "/any" if self.host == ANY_ID else f"/{self.host}"
        return [
            f"{SCHEME}{self.cluster}/{grant.role}{host}{f'?prefix={quote(grant.prefix)}' if grant.prefix else ''}"
            for grant in self.grants
        ]

    def __str__(self) -> str:
        return abbreviated(self.uris(), " + ")

    @property
    def label(self) -> str:
        if self.host:  # Its only grant has no prefix, and so is not listed again.
            return f"the certificate {self}"
        return f"the certificate {shown(self.name.encode(errors='replace'))}" if self.name else "this certificate"

    def serves(self, role: str, host: HostId) -> bool:
        """Returns whether the certificate is valid for this host or learner."""
        return role == self.grants[0].role and self.host in (host, ANY_ID)

    def check_request(self, request: requests.ClientRequest, slot_bytes: int | None) -> requests.ClientRequest:
        """Return the part of ``request`` to process. Raises a ``ShardraftError`` if this principal may not send it.

        ``slot_bytes`` is the length of the slot prefix in the cluster's routing keys, or None if it is not known yet.
        """
        right = NEEDED.get(type(request))
        if right is None:
            raise PermissionDenied(f"no role may send a {type(request).__name__}")
        if self.host and self._speaks_for_itself(request):
            right = Right.VOTE
        prefixes = self.prefixes[right]
        if b"" in prefixes:
            return request
        if not prefixes or right not in _KEYED_RIGHTS or isinstance(request, requests.StatusRequest):
            self.check(right)
        elif slot_bytes is None:
            raise Unavailable("this learner has not received the shard map yet")
        elif isinstance(request, requests.WriteRequest):
            written, checked = _operated_on(_CODEC.decode_batch(request.payload), slot_bytes)
            self.check(Right.WRITE, written)
            if checked:
                self.check(Right.READ, checked)
        elif isinstance(request, requests.ReserveRequest):
            return self._writable_part(request, slot_bytes)
        else:
            self.check(right, _keys_of(request, slot_bytes, prefixes))
        return request

    def check_watch(self, keys: KeyRange) -> None:
        """Raise ``PermissionDenied`` if hosts would deny the polls of a watch of ``keys``."""
        self.check(Right.READ, _divided([keys], sorted(set(self.prefixes[Right.READ]))))

    def _speaks_for_itself(self, request: requests.ClientRequest) -> bool:
        if isinstance(request, requests.AddressRequest):
            return self.host in (request.host, ANY_ID) and bool(request.endpoint)
        # For its readiness check, a host that has found no leader asks its peers.
        return isinstance(request, requests.StatusRequest) and self.role == "host"

    def _writable_part(self, request: requests.ReserveRequest, slot_bytes: int) -> requests.ReserveRequest:
        """Omit what this principal may only read, because a reservation delays the writers of its keys and ranges."""
        writable, ranges = self.prefixes[Right.WRITE], _ranges_in(request.bounds)
        keys: list[Keys] = [key[slot_bytes:] for key in (*request.read_keys, *request.written_keys)]
        omitted = {each for each in (*keys, *ranges) if not is_covered(each, writable)}
        if not omitted:
            return request
        self.check(Right.READ, omitted)
        return attrs.evolve(
            request,
            read_keys=tuple([key for key in request.read_keys if key[slot_bytes:] not in omitted]),
            written_keys=tuple([key for key in request.written_keys if key[slot_bytes:] not in omitted]),
            bounds=tuple([bound for each in ranges if each not in omitted for bound in (each.start, each.end)]),
        )

    def always_permitted(self) -> frozenset[type]:
        """Return the classes of the reads and writes that ``check_request`` accepts whatever their keys."""
        kinds = (requests.ReadRequest, requests.WriteRequest)
        return frozenset(kind for kind in kinds if b"" in self.prefixes[NEEDED[kind]])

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


def _keys_of(request: requests.ClientRequest, slot_bytes: int, prefixes: Prefixes) -> Iterable[Keys]:
    """Return the user keys that a request can read, or the entire key space if they are unknown."""
    if isinstance(request, requests.ReadRequest) and request.consistency is requests.Consistency.RANGE_SNAPSHOT:
        written, checked = _operated_on(batch_of_read(request), slot_bytes)
        return written + checked
    if isinstance(request, (requests.ReadRequest, ClaimClientsRequest)):
        return [key[slot_bytes:] for key in request.keys]
    if isinstance(request, requests.ScanRequest):
        return [] if request.within == requests.NO_KEYS else [_scanned(request, slot_bytes)]
    if isinstance(request, requests.OrderedScanRequest):
        if request.by_routing_key:
            return [KeyRange()]
        # The host then returns no other keys of the range, which may span several grants.
        if request.only and (request.round > 1 or request.cut):
            return [key[slot_bytes:] for key in request.only]
        keys = KeyRange(request.start, request.end)
        if keys == requests.NO_KEYS:
            return []
        # A watch starts with a request without rows, which may therefore span the same grants as its polls.
        return _divided([keys], sorted(set(prefixes))) if len(prefixes) > 1 and _omits_rows(request.cut) else [keys]
    if isinstance(request, requests.LockRequest):
        return [prefix_range(request.prefix[slot_bytes:])]
    if isinstance(request, requests.ChangesRequest) and request.slot_bytes == slot_bytes:
        # A watch's long poll without key ranges reuses the ranges that were authorized earlier on the same connection.
        ranges = _ranges_in(request.bounds)
        return ranges if len(prefixes) == 1 else _divided(ranges, sorted(set(prefixes)))
    return [KeyRange()]


def _omits_rows(cut: bytes) -> bool:
    try:
        return bool(cut) and decode_cut_request(cut).omits_rows
    except ValueError:
        return False


def _operated_on(batch: Batch, slot_bytes: int) -> tuple[list[Keys], list[Keys]]:
    """Return the keys that ``batch`` may change or renew, and the keys and ranges that it only checks."""
    written: list[Keys] = []
    checked: list[Keys] = []
    for kind, key, value in zip(batch.kinds, batch.keys, batch.values, strict=True):
        if kind == CHECK_RANGE:
            checked.append(decode_query(key, value).user_keys(slot_bytes))
        else:
            (checked if kind == KEEP and not value else written).append(key[slot_bytes:])
    return written, checked


def _ranges_in(bounds: Sequence[bytes]) -> list[KeyRange]:
    return [KeyRange(*bounds[start : start + 2]) for start in range(0, len(bounds), 2)]


def _divided(ranges: list[KeyRange], starts: list[bytes]) -> Iterator[KeyRange]:
    """Divide ranges where grants start, because a poll joins the ranges of watches that touch, such as id1 and id2."""
    for keys in ranges:
        inner = starts[bisect_right(starts, keys.start) : bisect_left(starts, keys.end) if keys.end else None]
        yield from [KeyRange(*each) for each in pairwise([keys.start, *inner, keys.end])] if inner else (keys,)


def _scanned(request: requests.ScanRequest, slot_bytes: int) -> KeyRange:
    if slot_bytes and request.within is not None:
        return request.within
    if request.start[:slot_bytes] != request.end[:slot_bytes]:
        return KeyRange()
    return KeyRange(request.start[slot_bytes:], request.end[slot_bytes:])
