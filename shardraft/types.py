"""Small values and names that every room may use.

Identifiers are plain integers behind type aliases: they cross the wire and index dictionaries
on the hot path. Times inside the core are integer microseconds of the host's own monotonic
clock (``*_us``); no two hosts' clocks are ever compared.
"""

from __future__ import annotations

from ipaddress import AddressValueError, IPv6Address
from typing import Final, TypeAlias
from unicodedata import normalize

import attrs

HostId: TypeAlias = int
"""A process of the cluster, voter host or learner, unique for the life of the cluster; 1 to 2**32 - 1."""

ShardId: TypeAlias = int
"""A range of keys and the Raft group that replicates it; 0 is reserved for the meta group."""

ReplicaId: TypeAlias = int
"""A member's replica number, unique within its shard and new at each addition; 1 to 2**32 - 1."""

Term: TypeAlias = int
Index: TypeAlias = int

Revision: TypeAlias = int
"""A key's version: the shard's count of applied operations when the key was last written; 0 means absent."""

SessionId: TypeAlias = bytes
"""The random 128-bit (16 byte) identity of an exactly-once session (thesis section 6.3)."""

FEATURE_LEVEL: Final = 2
"""The highest feature level that this program knows; each hello tells it. What a level brings may be said only to
those who know it. Programs from before there were levels have level 0."""
LEVEL_NOT_HELD: Final = 2**16 - 1
"""What is kept in place of the feature level at which an operator holds a host, while none does."""

NO_HOST: Final = 0
NO_REPLICA: Final = 0
NO_SHARD: Final = 0
META_SHARD: Final = 0
INTEGER_MAX: Final = 2**64 - 1
"""The largest number that a message can hold; in some fields it says that there is none."""
TERM_MAX: Final = 2**62 - 1
"""Terms and indexes above this are refused at the door: no honest cluster reaches them.

It is the largest integer that compiled code holds in a machine word; with greater ones each comparison is a call.
"""
NEVER_US: Final = TERM_MAX
"""The deadline of what waits for nothing."""
NAME_LETTERS_MAX: Final = 253
"""A longer host name is refused, as DNS has none (RFC 1035); it counts without the dot at its end."""
LABEL_LETTERS_MAX: Final = 63
"""The same for each part between two dots."""
_ENDPOINT_LETTERS_SHOWN: Final = 80
_JOINERS: Final = "\u200c\u200d"
"""Letters without a shape that names in some scripts need."""


@attrs.frozen(slots=True)
class Member:
    """One voter of a shard: a replica number and the host that holds it."""

    replica: ReplicaId
    host: HostId


@attrs.frozen(slots=True)
class Membership:
    """The voters of one shard, as Raft counts them (section 6; joint consensus when ``voters_outgoing``).

    ``members`` names every replica of the configuration with its host, sorted by replica;
    ``voters``, ``voters_outgoing``, ``staging`` and ``leaving`` are sorted tuples of replica numbers.
    ``leaving`` are voters that go when those in ``staging`` become voters; until then they are
    voters like any other.
    """

    members: tuple[Member, ...]
    voters: tuple[ReplicaId, ...]
    voters_outgoing: tuple[ReplicaId, ...] = ()
    staging: tuple[ReplicaId, ...] = ()
    leaving: tuple[ReplicaId, ...] = ()

    @classmethod
    def of(cls, members: dict[ReplicaId, HostId]) -> Membership:
        """The plain configuration in which every given replica is a voter."""
        ordered = tuple(sorted(members))
        return cls(tuple(Member(replica, members[replica]) for replica in ordered), ordered)

    @property
    def is_joint(self) -> bool:
        """Whether every decision needs a majority of each half (section 6)."""
        return bool(self.voters_outgoing)

    def host_of(self, replica: ReplicaId) -> HostId:
        """The host that holds ``replica``, or ``NO_HOST`` when it is not a member."""
        for member in self.members:
            if member.replica == replica:
                return member.host
        return 0

    def replica_on(self, host: HostId) -> ReplicaId:
        """The replica that ``host`` holds, or ``NO_REPLICA``."""
        for member in self.members:
            if member.host == host:
                return member.replica
        return 0


@attrs.frozen(slots=True)
class Identity:
    """Who a data directory belongs to; stands in a file and in both environments and must agree.

    ``lineage`` is the cluster's life until a forced recovery; ``incarnation`` counts starts and
    ``boot_nonce`` tells two starts of equal incarnation apart (a restored old copy of a disk).
    """

    cluster_id: bytes
    host: HostId
    incarnation: int
    boot_nonce: int


@attrs.frozen(slots=True)
class Endpoint:
    """Where a process listens: host name or address, and TCP port."""

    host: str
    port: int

    @classmethod
    def of(cls, text: str) -> Endpoint:
        """``HOST:PORT`` as a value, an IPv6 address with or without brackets.

        Raises ``ValueError`` with what is wrong. Whether the host exists, only a connection can tell.
        """
        host, separator, port = text.strip().rpartition(":")
        host = host[1:-1] if host.startswith("[") and host.endswith("]") else host
        if not separator or not _is_port(port):
            fault = "it names no port from 1 to 65535"
        elif not host:
            fault = "it names no host"
        elif not (_is_ipv6(host) if ":" in host else _is_name(host)):
            fault = f"{_shown(host)} is not a host name or an address"
        else:
            return cls(host, int(port.lstrip("0")))
        raise ValueError(f"{_shown(text)} is not of the form HOST:PORT, like 10.0.0.1:7400 or [::1]:7400: {fault}")

    @property
    def is_everywhere(self) -> bool:
        """Whether it is every address of a machine (0.0.0.0, ::): a place to listen on that nobody can connect to."""
        return not set(self.host) - set("0.:")

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def is_endpoint(text: str) -> bool:
    """Whether ``Endpoint.of`` takes it."""
    try:
        Endpoint.of(text)
    except ValueError:
        return False
    return True


def is_url(text: str) -> bool:
    """Whether a client's endpoint is the URL of a tunnel, behind which any host may answer."""
    return "://" in text


def _is_port(text: str) -> bool:
    digits = text.lstrip("0")
    return text.isascii() and text.isdecimal() and 0 < len(digits) <= 5 and int(digits) < 1 << 16


def _is_ipv6(host: str) -> bool:
    """An IPv6 address, which may name the network interface to be used: ``fe80::1%eth0``."""
    address, percent, scope = host.partition("%")
    try:
        IPv6Address(address)
    except AddressValueError:
        return False
    return not percent or (scope.isascii() and scope.isprintable() and scope != "" and not set(scope) & set(" %/,:[]"))


def _is_name(host: str) -> bool:
    """A host name as resolvers take it, which also are more tolerant than DNS, or an IPv4 address."""
    name = host if host.isascii() else normalize("NFKC", host).replace("\u3002", ".")
    name = name.removesuffix(".")
    labels = name.split(".")
    if len(name) > NAME_LETTERS_MAX or not all(map(_is_label, labels)):
        return False
    is_ipv4 = len(labels) == 4 and name.replace(".", "").isdecimal()
    return not is_ipv4 or all(int(label) < 256 or label.startswith("0") for label in labels)  # 0377 is octal.


def _is_label(label: str) -> bool:
    for letter in label:
        is_foreign = not letter.isascii() and (letter.isprintable() or letter in _JOINERS)
        if not (letter.isalnum() or letter in "-_" or is_foreign):
            return False
    sent = label if label.isascii() else "xn--" + label.encode("punycode").decode()
    return 0 < len(sent) <= LABEL_LETTERS_MAX


def _shown(text: str) -> str:
    """For a person, on one line whatever is in it."""
    short = text if len(text) <= _ENDPOINT_LETTERS_SHOWN else text[:_ENDPOINT_LETTERS_SHOWN] + "..."
    return short if short and short.isprintable() else repr(short)
