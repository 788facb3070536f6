"""Finds the processes whose revocation lists are older than those of the others (docs/revocation.md)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import attrs

from shardraft.requests.admin import StatusReply
from shardraft.requests.revocation_gauges import OF_GATEWAY, versions_in
from shardraft.types import HostId


@attrs.frozen(slots=True)
class CallerCertificate:
    """The certificate status of the client or gateway that checks the health. The cluster cannot report it."""

    warning: str
    gauges: Mapping[str, int]
    is_gateway: bool

    @property
    def name(self) -> str:
        return "this gateway" if self.is_gateway else "this client"


@attrs.frozen(slots=True)
class _Process:
    name: str
    hosts: tuple[HostId, ...]
    versions: dict[str, tuple[int, int]]
    accepts_connections: bool = True


def outdated_lists(
    replies: Sequence[StatusReply], caller: CallerCertificate | None
) -> Iterator[tuple[str, tuple[HostId, ...]]]:
    """Yield the reason and the host for each process that lacks the newest list of some CA."""
    processes: list[_Process] = []
    # A gateway may trust a further CA for its HTTP callers, so a list that only gateways have is required of nobody.
    required: set[str] = set()
    for reply in replies:
        name, gauges = f"{'learner' if reply.tier else 'host'} {reply.host}", dict(reply.counters)
        processes.append(_Process(name, (reply.host,), versions_in(gauges)))
        required.update(processes[-1].versions)
        if OF_GATEWAY + "certificate_warning" in gauges:
            processes.append(_Process(f"the gateway of {name}", (reply.host,), versions_in(gauges, OF_GATEWAY)))
    if caller is not None:
        processes.append(_Process(caller.name, (), versions_in(caller.gauges), caller.is_gateway))
        if not caller.is_gateway:
            required.update(processes[-1].versions)
    newest: dict[str, _Process] = {}
    for process in processes:
        for authority, version in process.versions.items():
            if authority not in newest or _is_older(newest[authority].versions[authority], version):
                newest[authority] = process
    for process in processes:
        if problem := _problem_of(process, newest, required):
            yield f"{process.name} {problem}", process.hosts


def _problem_of(process: _Process, newest: dict[str, _Process], required: set[str]) -> str:
    for authority, other in newest.items():
        if authority in process.versions:
            if _is_older(process.versions[authority], other.versions[authority]):
                return f"has an older revocation list than {other.name}"
        elif process.accepts_connections and authority in required:
            return f"lacks a revocation list that {other.name} has"
    return ""


def _is_older(version: tuple[int, int], other: tuple[int, int]) -> bool:
    if version[0] and other[0] and version[0] != other[0]:
        return version[0] < other[0]
    return version[1] < other[1]
