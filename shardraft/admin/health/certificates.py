"""Finds the processes whose trusted CAs or revocation lists differ from the others' (docs/protocol/health.md)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import attrs

from shardraft.admin.health.causes import Cause
from shardraft.admin.health.findings import Finding, finding_of
from shardraft.reporting import named
from shardraft.requests.admin import StatusReply
from shardraft.requests.revocation_gauges import OF_GATEWAY, names_in, outside_in, roots_in, trusted_in, versions_in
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
    noun: str
    """What precedes the id in the process's name. The caller has no id."""
    hosts: tuple[HostId, ...]
    versions: dict[str, tuple[int, int]]
    trusted: set[str]
    """The fingerprints of the trusted CAs. Empty means unknown."""
    outside: set[str]
    """The trusted CAs whose subject does not name the cluster."""
    authority_names: set[str]
    roots: dict[str, str]
    is_gateway: bool

    @classmethod
    def of(
        cls, noun: str, hosts: tuple[HostId, ...], gauges: Mapping[str, int], prefix: str = "", *, is_gateway: bool
    ) -> _Process:
        trusted, outside = trusted_in(gauges, prefix), outside_in(gauges, prefix)
        names, roots = names_in(gauges, prefix), roots_in(gauges, prefix)
        return cls(noun, hosts, versions_in(gauges, prefix), trusted, outside, names, roots, is_gateway)

    @property
    def name(self) -> str:
        return _names([self])

    @property
    def accepts_connections(self) -> bool:
        return self.is_gateway or bool(self.hosts)


def certificate_findings(replies: Sequence[StatusReply], caller: CallerCertificate | None) -> Iterator[Finding]:
    """Yield the warnings about the caller's own certificate, and about differences between the processes."""
    processes: list[_Process] = []
    for reply in replies:
        noun, hosts, gauges = "learner" if reply.tier else "host", (reply.host,), dict(reply.counters)
        processes.append(_Process.of(noun, hosts, gauges, is_gateway=False))
        if OF_GATEWAY + "certificate_warning" in gauges:
            processes.append(_Process.of(f"the gateway of {noun}", hosts, gauges, OF_GATEWAY, is_gateway=True))
    if caller is not None:
        processes.append(_Process.of(caller.name, (), caller.gauges, is_gateway=caller.is_gateway))
        if caller.warning:
            yield finding_of("warning", "certificate", Cause.CERTIFICATE_FILES, f"{caller.name}: {caller.warning}")
    yield from _mismatched_authorities(processes)
    yield from _outdated_lists(processes)


def _names(processes: Sequence[_Process]) -> str:
    ids: dict[str, list[HostId]] = {}
    for process in processes:
        ids.setdefault(process.noun, []).extend(process.hosts)
    return " and ".join(named(noun, hosts) if hosts else noun for noun, hosts in ids.items())


def _mismatched_authorities(processes: Sequence[_Process]) -> Iterator[Finding]:
    """Yield one warning for each group of CAs that the same servers trust, and that others do not."""
    servers = [each for each in processes if each.accepts_connections]
    # A host's gateway need not trust all CAs of that host's clients.
    references = [each for each in processes if each.trusted and not (each.is_gateway and each.hosts)]
    unknown = _names([each for each in servers if not each.trusted and not each.is_gateway])
    groups: dict[tuple[bool, ...], list[str]] = {}
    compared = {authority for each in servers for authority in each.trusted}
    # A gateway may trust an outside CA for its HTTP callers. If the hosts use outside CAs too, it may be a former one.
    if not any(each.outside for each in servers if not each.is_gateway):
        compared -= {authority for each in servers for authority in each.outside}
    for authority in sorted(compared):
        groups.setdefault(tuple(authority in each.trusted for each in processes), []).append(authority)
    for authority, *further in groups.values():
        trusting = [each for each in servers if authority in each.trusted]
        others = [each for each in references if authority not in each.trusted]
        is_of_gateways = all(each.is_gateway for each in trusting)
        if not others:
            continue
        subject, owner = (f"{1 + len(further)} CAs are", "one") if further else ("a CA is", "its")
        fingerprint = ":".join(authority[start : start + 2] for start in range(0, len(authority), 2)).upper()
        reason = (
            f"{subject} trusted by {_names(trusting)}, but not by {_names(others)}; "
            f"{owner} SHA-256 fingerprint begins with {fingerprint}"
        )
        if unknown:
            reason += f"; the trusted CAs of {unknown} are unknown"
        cause = Cause.FURTHER_GATEWAY_CA if is_of_gateways else Cause.FURTHER_CA
        hosts = sorted({host for each in trusting for host in each.hosts})
        yield finding_of("warning", "ca-mismatch", cause, reason, hosts)


def _outdated_lists(processes: Sequence[_Process]) -> Iterator[Finding]:
    """Yield a warning for each process that lacks the newest list of some CA."""
    newest: dict[str, _Process] = {}
    for process in processes:
        for authority, version in process.versions.items():
            if authority not in newest or _is_older(newest[authority].versions[authority], version):
                newest[authority] = process
    for process in processes:
        if problem := _problem_of(process, newest, processes):
            reason = f"{process.name} {problem}"
            yield finding_of("warning", "revocation-list-outdated", Cause.OLD_REVOCATION_LIST, reason, process.hosts)


def _problem_of(process: _Process, newest: dict[str, _Process], processes: Sequence[_Process]) -> str:
    for authority, other in newest.items():
        if authority in process.versions:
            if _is_older(process.versions[authority], other.versions[authority]):
                return f"has an older revocation list than {other.name}"
        elif process.accepts_connections and _needs_list(process, authority, processes):
            return f"lacks a revocation list that {other.name} has"
    return ""


def _needs_list(process: _Process, authority: str, processes: Sequence[_Process]) -> bool:
    """Returns whether ``process`` should have the list of ``authority``, which it lacks."""
    # A gateway may trust a further CA for its HTTP callers, so a list that only gateways have is required of nobody.
    holders = [each for each in processes if authority in each.versions and not each.is_gateway]
    # Only the list of a root CA can be ruled out, because a peer can present an intermediate CA itself.
    names = {each.roots[authority] for each in holders if authority in each.roots}
    if names and process.authority_names:
        return not names.isdisjoint(process.authority_names)
    return bool(holders)


def _is_older(version: tuple[int, int], other: tuple[int, int]) -> bool:
    if version[0] and other[0] and version[0] != other[0]:
        return version[0] < other[0]
    return version[1] < other[1]
