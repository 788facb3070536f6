"""Type aliases, constants and small value classes that every package may import.

Identifiers are plain integers behind type aliases, because they are sent on the wire and used as dictionary keys on the
hot path. Times in the core (``*_us``) are integer microseconds of the host's own monotonic clock. The clocks of two
hosts are never compared.
"""

from __future__ import annotations

import re
from enum import IntEnum
from ipaddress import AddressValueError, IPv6Address, ip_address
from typing import Final, TypeAlias
from unicodedata import normalize

import attrs

HostId: TypeAlias = int
"""The id of a voter host or learner, unique for the lifetime of the cluster; 1 to 2**32 - 1."""

ShardId: TypeAlias = int
"""The id of a key range and of the Raft group that replicates it. 0 is reserved, and is never a shard of the map."""

ReplicaId: TypeAlias = int
"""The id of a replica, unique within its shard and never reused; 1 to 2**32 - 1."""

Term: TypeAlias = int
Index: TypeAlias = int

Revision: TypeAlias = int
"""A key's version: the shard's count of applied operations when the key was last written; 0 means absent."""

SessionId: TypeAlias = bytes
"""The random 128-bit (16 byte) identity of an exactly-once session (thesis section 6.3)."""

LEVEL_NOT_HELD: Final = 2**16 - 1
"""The stored value of the level hold when no operator has pinned the host to a feature level."""

NO_HOST: Final = 0
NO_REPLICA: Final = 0
NO_SHARD: Final = 0
META_SHARD: Final = 0
INTEGER_MAX: Final = 2**64 - 1
"""The largest integer that a message field can hold. Some fields use it to mean "none"."""
NOT_CAUGHT_UP: Final = 2**62 - 1
"""The mark of a new replica, in place of the index from which it serves reads. No log reaches it."""
TERM_MAX: Final = 2**62 - 1
"""The highest valid term or index. A message with a higher value is rejected on arrival.

No correct cluster reaches this value. It is the largest integer that compiled code stores in a machine word; comparing
larger integers takes a function call.
"""
NEVER_US: Final = TERM_MAX
"""The deadline of a timer that is not set."""
NAME_CHARS_MAX: Final = 253
"""The maximum length of a host name, excluding a trailing dot. This is the DNS limit (RFC 1035)."""
LABEL_CHARS_MAX: Final = 63
"""The maximum length of one dot-separated label of a host name (RFC 1035)."""
_ENDPOINT_CHARS_SHOWN: Final = 80
_HARMLESS_START: Final = (
    r"\[?[a-z]{2,12}://(?:[\w.\[\]-]+:[0-9]+\b)?"  # A URL. A name without a port may be a token before a cut-off @.
    r"|\[?[0-9A-Fa-f]*:[0-9A-Fa-f]*:[0-9A-Fa-f.:\]]*(?!\w)"  # An IPv6 address.
    r"|[^:/?#;,&=\n]*(?::(?:[0-9]+\b)?)?"  # A name, and its port if that is a number.
)
"""Matches the scheme, host and port of a malformed address. What follows them may be a credential."""
_JOINERS: Final = "\u200c\u200d"
"""The zero-width non-joiner and joiner. They are not printable, but host names in some scripts need them."""


class Upstream(IntEnum):
    """Whether a learner has a path to a voter host. The numbers are part of the wire format."""

    UNKNOWN = 0
    """The process is a voter host, or has just started."""
    CONNECTED = 1
    CUT_OFF = 2
    """The learner has no parent, or only parents that are cut off."""
    STRANDED = 3
    """The learner is cut off, and a restored cluster refuses it or an ancestor."""


def upstream_of(number: int) -> Upstream:
    """Return the ``Upstream`` with this number, or ``UNKNOWN`` for that of a later version."""
    return Upstream(number) if number <= Upstream.STRANDED else Upstream.UNKNOWN


@attrs.frozen(slots=True)
class Member:
    """One member of a shard's configuration: a replica id and the host of that replica."""

    replica: ReplicaId
    host: HostId


@attrs.frozen(slots=True)
class Membership:
    """The Raft configuration of one shard (section 6). All tuples are sorted by replica id."""

    members: tuple[Member, ...]
    """Every replica of the configuration with its host: the union of ``voters``, ``voters_outgoing`` and
    ``staging``.
    """
    voters: tuple[ReplicaId, ...]
    """The voters. In a joint configuration, these are the new voters (C_new)."""
    voters_outgoing: tuple[ReplicaId, ...] = ()
    """The old voters (C_old) of a joint configuration; otherwise empty."""
    staging: tuple[ReplicaId, ...] = ()
    """The replicas that receive the log and do not vote yet (etcd's learners)."""
    leaving: tuple[ReplicaId, ...] = ()
    """The voters to remove when the ``staging`` replicas are promoted. Until then they are ordinary voters."""

    @classmethod
    def of(cls, members: dict[ReplicaId, HostId]) -> Membership:
        """Return the non-joint configuration in which every given replica is a voter."""
        ordered = tuple(sorted(members))
        return cls(tuple(Member(replica, members[replica]) for replica in ordered), ordered)

    @property
    def is_joint(self) -> bool:
        """Whether every decision needs a majority of both the old and the new voters (section 6)."""
        return bool(self.voters_outgoing)

    def host_of(self, replica: ReplicaId) -> HostId:
        """Return the host of ``replica``, or ``NO_HOST`` if it is not a member."""
        for member in self.members:
            if member.replica == replica:
                return member.host
        return 0

    def replica_on(self, host: HostId) -> ReplicaId:
        """Return the member replica on ``host``, or ``NO_REPLICA`` if there is none."""
        for member in self.members:
            if member.host == host:
                return member.replica
        return 0


@attrs.frozen(slots=True)
class Identity:
    """The cluster and host that own a data directory, and which start of that host last used the directory.

    The identity is stored in a file, in the log and in the state, and the three must agree (docs/protocol/identity.md,
    "Host identity").
    """

    cluster_id: bytes
    host: HostId
    incarnation: int
    """The number of times that the host has started from this data directory."""
    boot_nonce: int
    """A random value for each start.

    It distinguishes two starts with the same incarnation, which occur if an old copy of a disk is restored.
    """
    parts: int = 0
    """The number of parts of the learner; 0 unless the directory holds a part (``shards.parts``)."""


@attrs.frozen(slots=True)
class Endpoint:
    """The address of a process: a host name or IP address, and a TCP port."""

    host: str
    port: int

    @classmethod
    def of(cls, text: str) -> Endpoint:
        """Parse ``HOST:PORT``. An IPv6 address may be written with or without brackets.

        Raises ``ValueError`` with the reason if the text is malformed. The host name is not resolved.
        """
        host, separator, port = text.strip().rpartition(":")
        host = host[1:-1] if host.startswith("[") and host.endswith("]") else host
        if "@" in text:
            raise ValueError("an address with @ is not of the form HOST:PORT: remove the user name and the password")
        if not separator or not _is_port(port):
            fault = "it names no port from 1 to 65535"
        elif not host:
            fault = "it names no host"
        elif not (_is_ipv6(host) if ":" in host else _is_name(host)):
            fault = "the part before the port is not a host name or an address"
        else:
            return cls(host, int(port.lstrip("0")))
        shown = shown_address(text)
        raise ValueError(f"{shown} is not of the form HOST:PORT, like 10.0.0.1:7400 or [::1]:7400: {fault}")

    @property
    def is_wildcard(self) -> bool:
        """Whether the host is a wildcard address (0.0.0.0 or ::), which can be listened on but not advertised
        to peers.
        """
        return not set(self.host) - set("0.:")

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def is_endpoint(text: str) -> bool:
    """Returns whether ``Endpoint.of`` accepts ``text``."""
    try:
        Endpoint.of(text)
    except ValueError:
        return False
    return True


def is_loopback(host: str) -> bool:
    """Returns whether ``host`` is "localhost" or a loopback address. Any other name may resolve to another machine."""
    if host == "localhost":
        return True
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return False


def is_url(text: str) -> bool:
    """Returns whether a client's endpoint is the URL of a tunnel (docs/http/tunnel.md) instead of ``HOST:PORT``.

    Each connection to such a URL may reach a different host.
    """
    return "://" in text


def _is_port(text: str) -> bool:
    digits = text.lstrip("0")
    return text.isascii() and text.isdecimal() and 0 < len(digits) <= 5 and int(digits) < 1 << 16


def _is_ipv6(host: str) -> bool:
    """Returns whether ``host`` is an IPv6 address, optionally with a network interface as in ``fe80::1%eth0``."""
    address, percent, scope = host.partition("%")
    try:
        IPv6Address(address)
    except AddressValueError:
        return False
    return not percent or (scope.isascii() and scope.isprintable() and scope != "" and not set(scope) & set(" %/,:[]"))


def _is_name(host: str) -> bool:
    """Returns whether ``host`` is an IPv4 address, or a host name by the rules of resolvers, which are laxer
    than DNS.
    """
    name = host if host.isascii() else normalize("NFKC", host).replace("\u3002", ".")
    name = name.removesuffix(".")
    labels = name.split(".")
    if len(name) > NAME_CHARS_MAX or not all(map(_is_label, labels)):
        return False
    is_ipv4 = len(labels) == 4 and name.replace(".", "").isdecimal()
    # A part with a leading zero is octal, as in 0377, so the decimal limit of 255 does not apply to it.
    return not is_ipv4 or all(int(label) < 256 or label.startswith("0") for label in labels)


def _is_label(label: str) -> bool:
    for letter in label:
        is_foreign = not letter.isascii() and (letter.isprintable() or letter in _JOINERS)
        if not (letter.isalnum() or letter in "-_" or is_foreign):
            return False
    sent = label if label.isascii() else "xn--" + label.encode("punycode").decode()
    return 0 < len(sent) <= LABEL_CHARS_MAX


def shown_address(text: str) -> str:
    """Return a malformed address for a one-line error message, without any part that may be a credential."""
    found = None if "@" in text else re.match(_HARMLESS_START, text)
    start = re.sub(r"[\w-]{64,}.*", "", found[0])[:_ENDPOINT_CHARS_SHOWN] if found else ""  # No label is that long.
    short = text if start == text else start + "..."
    return short if start and short.isprintable() else repr(short)


class Fitness(IntEnum):
    """How well a host can lead; higher is better. Every rule that moves a leader ranks the hosts by it.

    Rules with different rankings would undo each other's transfers. Leader priorities decide between equally fit hosts.
    """

    EXHAUSTED = 0
    """The host lacks the disk space even for deletes and renewals."""
    FULL = 1
    """The host is low on disk space, so it would refuse puts."""
    LEAVING = 2
    """The host is draining or in maintenance."""
    SLOW = 3
    """The host is throttled, has a slow disk, or still applies a backlog or admits its clients after a restart."""
    FIT = 4


def fitness_of(*, is_full: bool, is_leaving: bool, is_slow: bool, is_exhausted: bool = False) -> Fitness:
    """Return the lowest ``Fitness`` that applies."""
    if is_exhausted:
        return Fitness.EXHAUSTED
    if is_full:
        return Fitness.FULL
    if is_leaving:
        return Fitness.LEAVING
    return Fitness.SLOW if is_slow else Fitness.FIT
