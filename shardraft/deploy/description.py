"""The description of a cluster: its machines and clients, from which all other files are derived.

A ``Description`` is validated when it is created, so an edited file is checked like the options of a command.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from pathlib import Path
from typing import Final, TypeVar

import attrs

from shardraft.access.grants import CLIENT_ROLES, Grant, check_grant_count
from shardraft.access.roles import CLUSTER_NAME
from shardraft.deploy.addresses import PORT_DEFAULT, canonical_address, directory_name
from shardraft.deploy.documents import OPTIONAL, encode_document, read_document
from shardraft.deploy.locations import check_locations
from shardraft.deploy.manifest import TOKENS
from shardraft.errors import InvalidArgument
from shardraft.local.sizes import PROCESSES_MAX, VOTERS
from shardraft.shards.founding import FOUNDING_VOTERS
from shardraft.shards.machines import losses_survived
from shardraft.shards.parts import ID_STEP
from shardraft.storage.siblings import PORT_MAX
from shardraft.types import Endpoint, is_loopback

FORMAT: Final = 1
DESCRIPTION: Final = "cluster.json"
AUTHORITY: Final = "ca"
"""The directory of the CA, as ``shardraft certificates --dir`` takes it."""
OPERATOR: Final = "ops"
HTTP_PORT_DEFAULT: Final = 7480
VOTERS_DEFAULT: Final = FOUNDING_VOTERS[0]
SHARDS_MAX: Final = 1024
DAYS_MAX: Final = 36_500

_ZONE: Final = re.compile(r"(?!machine-\d+$)\w[\w.-]{0,99}", re.ASCII)
_CLIENT_NAME: Final = re.compile(r"(?!(?:host|learner|gateway|archiver)-\d+$)\w[\w.@-]{0,63}", re.ASCII | re.IGNORECASE)
_DURATION: Final = re.compile(r"(?=.*[1-9])(?:[0-9]+(?:\.[0-9]+)?(?:min|[smhd]))+")

Item = TypeVar("Item", bound=Hashable)


@attrs.frozen(slots=True, kw_only=True)
class Machine:
    """A machine with one host service or one learner service."""

    address: str
    port: int = PORT_DEFAULT
    role: str
    id: int
    processes: int = 1
    zone: str = ""
    parents: tuple[str, ...] = ()
    """The addresses of a learner's parents, in order of preference. If there are none, hosts are its parents."""
    compress: bool = attrs.field(default=False, metadata=OPTIONAL)
    """Whether a learner asks its parents for compression."""
    gateway_role: str | None = attrs.field(default=None, metadata=OPTIONAL)
    gateway_prefix: str = attrs.field(default="", metadata=OPTIONAL)
    """The only grant of the gateway's certificate, which limits all its callers. The default role is "write"."""
    gateway_grants: tuple[str, ...] | None = attrs.field(default=None, metadata=OPTIONAL)
    """Instead of ``gateway_role`` and ``gateway_prefix``: all grants, each as ``ROLE[:PREFIX]``."""
    revision: int = 0
    digest: str = ""
    """The digest of the machine's directory at ``revision``. A different digest means that it needs an install."""

    def __attrs_post_init__(self) -> None:
        if (canonical := canonical_address(self.address)) != self.address:
            raise InvalidArgument(f"the address {self.address!r} must be written as {canonical}")
        if self.role not in ("host", "learner"):
            raise InvalidArgument(f"the role of {self.address} must be host or learner, not {self.role!r}")
        _check_range(f"the id of {self.address}", self.id, ID_STEP - 1)
        _check_range(f"the number of processes of {self.address}", self.processes, PROCESSES_MAX)
        _check_range(f"the first port of {self.address}", self.port, PORT_MAX + 1 - self.processes)
        if self.zone and not _ZONE.fullmatch(self.zone):
            raise InvalidArgument(
                f"the zone {self.zone[:110]!r} is invalid: use up to 100 letters, digits, dots and dashes, "
                "but not the form machine-N"
            )
        if self.parents and self.role == "host":
            raise InvalidArgument(f"{self.address} is a host, and only a learner has parents")
        if self.compress and self.role == "host":
            raise InvalidArgument(f"{self.address} is a host, and only a learner can ask for compression")
        self.all_gateway_grants()

    def all_gateway_grants(self) -> tuple[Grant, ...]:
        """Return the grants of the gateway's certificate, whichever fields describe them."""
        holder = f"the gateway of {self.address}"
        return _grants_of(holder, self.gateway_role, self.gateway_prefix, self.gateway_grants, "write")

    @property
    def has_limited_gateway(self) -> bool:
        return all(grant.role == "read" or grant.prefix for grant in self.all_gateway_grants())

    def with_gateway_grants(self, grants: Sequence[Grant]) -> Machine:
        role, prefix, texts = _fields_of(grants)
        role = None if role == "write" else role
        return attrs.evolve(self, gateway_role=role, gateway_prefix=prefix, gateway_grants=texts)

    @property
    def name(self) -> str:
        return f"{self.role}-{self.id}"

    @property
    def directory(self) -> str:
        return directory_name(self.address)

    @property
    def endpoint(self) -> Endpoint:
        return Endpoint(self.address, self.port)

    @property
    def ports(self) -> range:
        return range(self.port, self.port + self.processes)

    @property
    def domain(self) -> str:
        return self.zone or f"machine-{self.id}"

    @property
    def peer(self) -> str:
        """The machine as an entry of ``--peer``."""
        return f"{self.id}={self.endpoint}"


@attrs.frozen(slots=True)
class Client:
    """A person or a program with a certificate.

    Give either ``role``, which is "read" (the default), "write" or "admin", with an optional ``prefix``; or ``grants``,
    such as ``("read:config/", "write:services/edge/")``. With ``grants``, ``role`` is None.
    """

    name: str
    role: str | None = attrs.field(default=None, metadata=OPTIONAL)
    prefix: str = ""
    grants: tuple[str, ...] | None = attrs.field(default=None, metadata=OPTIONAL, kw_only=True)
    digest: str = attrs.field(default="", eq=False, kw_only=True)
    """The digest of the client's directory when it was last written."""

    def __attrs_post_init__(self) -> None:
        if not _CLIENT_NAME.fullmatch(self.name):
            raise InvalidArgument(
                f"the client name {self.name[:80]!r} is invalid: use up to 64 letters, digits, dots and dashes, "
                "but not the name of a machine's certificate, such as host-1"
            )
        if self.role is None and self.grants is None:
            object.__setattr__(self, "role", "read")
        grants_of(self)


@attrs.frozen(slots=True, kw_only=True)
class Description:
    """The content of ``cluster.json``. Raises ``InvalidArgument`` for a layout that cannot work."""

    name: str
    id: str
    """A random value that distinguishes deployments with the same name."""
    shards: int
    """The number of shards at the founding."""
    voters: int = VOTERS_DEFAULT
    """The number of voters per shard at the founding."""
    peers: tuple[str, ...]
    """The founders, as in ``--peer``. The cluster's id is derived from them, so a removed founder stays listed."""
    http_port: int = HTTP_PORT_DEFAULT
    certificate_days: int = 365
    access_tokens: bool = False
    archiver: str = ""
    """The address of the machine that runs the archiver, or "" for none."""
    archive_keep: str = "7d"
    data_dir: str = ""
    """The directory in which each machine has a subdirectory for its data, or "" for the default."""
    archive_dir: str = ""
    """The directory of the archive, or "" for the default."""
    machines: tuple[Machine, ...]
    """In the order in which they were added."""
    clients: tuple[Client, ...] = ()
    retired_ids: tuple[int, ...] = ()
    """The ids of forgotten machines, which no later machine may get."""

    def __attrs_post_init__(self) -> None:
        if not re.fullmatch(CLUSTER_NAME, self.name):
            raise InvalidArgument(f"a cluster's name is 1 to 40 letters, digits, dots and dashes, not {self.name!r}")
        _check_range("the number of shards", self.shards, SHARDS_MAX)
        _check_range("the HTTP port", self.http_port, PORT_MAX)
        _check_range("the validity of certificates in days", self.certificate_days, DAYS_MAX)
        if not _DURATION.fullmatch(self.archive_keep):
            raise InvalidArgument(f"{self.archive_keep!r} is not a duration for the archive, such as 36h or 7d")
        if not self.hosts:
            raise InvalidArgument("a cluster needs at least one host")
        check_locations(self.data_dir, self.archive_dir)
        self._check_names()
        self._check_peers()
        for machine in self.machines:
            self._check_machine(machine)
        self._check_tree()
        if self.archiver:
            self.machine(self.archiver, "the archiver's machine")

    @property
    def hosts(self) -> list[Machine]:
        return [machine for machine in self.machines if machine.role == "host"]

    @property
    def oldest_hosts(self) -> list[Machine]:
        """The hosts that other machines contact first. Later hosts are left out, so that adding one restarts none."""
        return self.hosts[: max(3, len(self.peers))]

    @property
    def operator(self) -> Client | None:
        """The first client that has all rights."""
        return next((client for client in self.clients if Grant("admin") in grants_of(client)), None)

    def is_founder(self, machine: Machine) -> bool:
        return machine.peer in self.peers

    def machine(self, address: str, purpose: str = "the machine") -> Machine:
        """Return the machine with this canonical address. An error calls it ``purpose``."""
        for machine in self.machines:
            if machine.address == address:
                return machine
        raise InvalidArgument(f"{purpose} {address} is neither a host nor a learner of the cluster")

    def warnings(self) -> list[str]:
        """Return the losses of a machine or a zone that the cluster would not survive."""
        hosts = self.hosts
        if len(hosts) < 3:
            count = "one host machine" if len(hosts) == 1 else "two host machines"
            return [f"with {count}, the cluster survives no machine's loss: use at least three"]
        if len({host.domain for host in hosts}) < 3:
            return ["the hosts are in fewer than three zones, so the cluster survives a machine's loss, not a zone's"]
        placed = self._voter_machines()
        if len(placed) == self.voters and not losses_survived([host.domain for host in placed], len(placed)):
            return ["one zone has most of a shard's voters, so the cluster does not survive its loss: spread the hosts"]
        return []

    def machine_losses_survived(self) -> int:
        """Return how many host machines can be lost at once, whichever they are, with all shards still available."""
        placed = self._voter_machines()
        return losses_survived([host.address for host in placed], len(placed))

    def _voter_machines(self) -> list[Machine]:
        """Return the machine of each voter of a shard. The planner separates zones first, and then machines."""
        free = [host for host in self.hosts for _ in range(host.processes)]
        placed: list[Machine] = []
        while free and len(placed) < self.voters:
            best = min(free, key=lambda host: (sum(each.domain == host.domain for each in placed), placed.count(host)))
            free.remove(best)
            placed.append(best)
        return placed

    def encode(self) -> bytes:
        # Stored deployments omit these defaults, and writing them would change the file.
        defaults = {"voters": VOTERS_DEFAULT, "data_dir": "", "archive_dir": ""}
        omitted = [name for name, default in defaults.items() if getattr(self, name) == default]
        return encode_document(self, FORMAT, omitted)

    def _check_names(self) -> None:
        addresses = ["127.0.0.1" if each.address == "localhost" else each.address for each in self.machines]
        if address := _repeated(addresses):
            raise InvalidArgument(f"the address {address} is repeated: each machine has one host or learner service")
        if number := _repeated([*(each.id for each in self.machines), *set(self.retired_ids)]):
            raise InvalidArgument(f"the id {number} is used twice: an id is never reused")
        # The operator's file system may ignore case.
        names = [*(each.directory for each in self.machines), *(each.name.lower() for each in self.clients)]
        if name := _repeated([AUTHORITY, DESCRIPTION, TOKENS, *names]):
            raise InvalidArgument(f"the name {name} is taken by another client, machine or file: choose another")
        local = [address for address in addresses if is_loopback(address)]
        if 0 < len(local) < len(addresses):
            raise InvalidArgument(f"{local[0]} is a loopback address, which the other machines cannot reach")

    def _check_peers(self) -> None:
        if len(self.peers) not in VOTERS or len(set(self.peers)) < len(self.peers):
            raise InvalidArgument('"peers" must list the 1, 3 or 5 founders')
        if self.voters not in FOUNDING_VOTERS:
            raise InvalidArgument(f"the number of voters must be 3 or 5, not {self.voters}")
        if self.voters > max(VOTERS_DEFAULT, len(self.peers)):
            raise InvalidArgument(f"{self.voters} voters need at least {self.voters} host machines at the founding")
        hosts, retired = {host.peer for host in self.hosts}, set(map(str, self.retired_ids))
        for peer in self.peers:
            if peer not in hosts and peer.partition("=")[0] not in retired:
                raise InvalidArgument(f'the founder {peer!r} in "peers" matches no host')

    def _check_machine(self, machine: Machine) -> None:
        if self.http_port in machine.ports:
            raise InvalidArgument(
                f"{machine.address} needs the port {self.http_port} for a {machine.role} process and for its gateway: "
                "choose another port, or fewer processes"
            )
        if machine.role == "learner" and machine.processes > self.shards:
            raise InvalidArgument(
                f"the learner {machine.address} cannot have {machine.processes} processes, "
                f"because the cluster is founded with {self.shards} shards"
            )
        for parent in machine.parents:
            self.machine(parent, "the parent")

    def _check_tree(self) -> None:
        waiting, placed = list(self.machines), set[str]()
        while waiting:
            ready = {machine.address for machine in waiting if placed.issuperset(machine.parents)}
            if not ready:
                raise InvalidArgument(f"the parents of the learner {waiting[0].address} form a cycle")
            placed |= ready
            waiting = [machine for machine in waiting if machine.address not in ready]


def read_description(directory: Path) -> Description:
    """Read the description in the operator's directory. Raises ``InvalidArgument`` if it is missing or invalid."""
    try:
        return read_document(directory / DESCRIPTION, Description, FORMAT)
    except (FileNotFoundError, NotADirectoryError):
        raise InvalidArgument(
            f"{directory} has no {DESCRIPTION}: give the directory that shardraft deploy init created"
        ) from None


def client_with(name: str, grants: Sequence[Grant]) -> Client:
    role, prefix, texts = _fields_of(grants)
    return Client(name, role, prefix, grants=texts)


def grants_of(client: Client) -> tuple[Grant, ...]:
    """Return the grants of a client's certificate, whichever fields describe them."""
    return _grants_of(f"the client {client.name}", client.role, client.prefix, client.grants, "read")


def _grants_of(
    holder: str, role: str | None, prefix: str, texts: Sequence[str] | None, default_role: str
) -> tuple[Grant, ...]:
    if texts is None:
        if role is not None and role not in CLIENT_ROLES:
            raise InvalidArgument(f"the role of {holder} must be read, write or admin, not {role!r}")
        return (Grant(role or default_role, prefix.encode(errors="surrogateescape")),)
    if role is not None or prefix:
        raise InvalidArgument(f"{holder} has grants, and also a role or prefix: list all its rights as grants")
    grants = tuple(dict.fromkeys(map(Grant.parse, texts)))
    check_grant_count(holder, grants)
    return grants


def _fields_of(grants: Sequence[Grant]) -> tuple[str | None, str, tuple[str, ...] | None]:
    """Return a role, a prefix and a list of grants. One grant needs no list, so that 0.10.0 can read it."""
    first, *others = dict.fromkeys(grants)
    return (None, "", tuple(map(str, (first, *others)))) if others else (first.role, first.prefix_text, None)


def _check_range(subject: str, value: int, highest: int) -> None:
    if not 1 <= value <= highest:
        raise InvalidArgument(f"{subject} must be from 1 to {highest}, not {value}")


def _repeated(items: Iterable[Item]) -> Item | None:
    return next((item for item, count in Counter(items).items() if count > 1), None)
