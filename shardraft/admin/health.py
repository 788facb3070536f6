"""The health verdict for a cluster, and whether hosts can be stopped safely (docs/monitoring.md)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, Literal, TypeAlias

import attrs

from shardraft.admin.certificate_health import CallerCertificate, outdated_lists
from shardraft.admin.contact import CONNECTING_MS_MAX, Contact, contact_of
from shardraft.admin.expectation_health import expectation_findings
from shardraft.admin.findings import Finding as Finding
from shardraft.admin.findings import Severity as Severity
from shardraft.admin.learner_health import is_paused, learner_findings
from shardraft.admin.learner_parts import joined_findings
from shardraft.admin.limit_health import DISK_REMEDY, limit_findings
from shardraft.admin.machines import whole_machines
from shardraft.admin.recover_health import FencedHosts, may_be_recovered, unreachable_ranges
from shardraft.admin.redundancy import dead_machine_remedy, machine_majorities, machine_remedy, shortages
from shardraft.admin.selection import Selection, selected_hosts
from shardraft.admin.slowness_health import slowness_findings
from shardraft.admin.stranded_health import stranded_findings
from shardraft.admin.view import ClusterView, ShardView
from shardraft.errors import InvalidArgument
from shardraft.levels import SPLITS_LEVEL
from shardraft.placement.reshaping import dominant_shard
from shardraft.placement.state import ClusterState
from shardraft.requests.admin import (
    CATCHING_UP,
    DISK_STALLED,
    DIVERGED,
    REFUSED,
    Refused,
    StatusReply,
    StuckTransactions,
    named,
)
from shardraft.shards.machines import MACHINE_PREFIX
from shardraft.shards.parts import ID_STEP
from shardraft.types import NO_HOST, HostId, ShardId

Verdict: TypeAlias = Literal["healthy", "degraded", "unavailable"]

_WORST_FIRST: Final = ("unavailable", "degraded", "warning")
_CONFLICT: Final = "founding-conflict"
_UNJUDGED_REMEDY: Final = (
    "check this client's network, name lookups and certificates, or check again on one of the hosts"
)
_MACHINE_CODES: Final = ("host-unreachable", "replicas-missing")
_STALLED_REMEDY: Final = "start the hosts that are down; for those that are running, see their own findings"
_MAKE_SPACE_REMEDY: Final = "make space on the named hosts, as their own findings describe"
_TOGETHER_REMEDY: Final = "stop fewer hosts at a time; `shardraft shards` shows the voters of each shard"
_QUOTA_REMEDY: Final = "delete keys, raise state_bytes_max under [limits] and restart the process, or add a host"
_NO_DELETES_REMEDY: Final = "add the disk space that the reason names"
_SMALLER_DISK_REMEDY: Final = "add space until its disk is as large as the other voters', and remove other files"
_SPACE_FIRST_REMEDY: Final = (
    "first make space on that host; `shardraft health` says how, in the finding about its disk or quota"
)
_REMEDIES: Final = {
    "cluster-unreachable": "check the endpoints and certificates, and that the hosts are running",
    "addresses-unreachable": "check again from the cluster's own network; the other hosts cannot be judged from here",
    "no-quorum": "bring these hosts back; if their data is lost for good, run `shardraft recover`",
    "no-leader": "wait for the election; if none succeeds, check the network between the hosts, and their disks",
    "replicas-behind": "wait; if the lag in `shardraft status` does not shrink, check that host's network and disk",
    "link-failed": "check the address in `shardraft hosts`, the certificates, and the network between the hosts",
    "low-redundancy": "start hosts with `shardraft host --join` until three are in use; see `shardraft plan`",
    "host-unreachable": "start it or correct the error shown; if it is gone for good, see `shardraft member --help`",
    "transactions-stuck": "repair the shard that they wait for, or the network between the leaders; they then finish",
    "range-unreachable": "run `shardraft recover` and follow its advice; `--repair` loses nothing",
    "split-stuck": "restore the quorum of that shard; the split then finishes by itself",
    "split-cancelled": "remove the cause, and repeat `shardraft split`; an automatic split is tried again by itself",
    "shard-dominant": "allow splits with `shardraft reshape --on`; first read its --help if you have routers of 0.1.0",
    "outdated-backup": "upgrade the program that makes backups, and take a new one",
    "disk-space": DISK_REMEDY,
    "certificate": "renew or correct the files, and check them with `shardraft certificates show`",
    "revocation-list-outdated": "copy the newest ca.crl beside its ca.crt; versions up to 0.3.0 also need an upgrade",
    "domain-majority": "run hosts in at least three failure domains; `shardraft plan` shows pending moves",
    "readiness-unknown": "upgrade it; until then use `shardraft health --can-stop` instead of its /readyz",
    "would-lose-quorum": "wait until the other voters are running and have caught up",
    "too-few-voters": (
        "accept the outage, or start new hosts with --join and run `shardraft member add --host NEW` for each"
    ),
    "unknown-host": "look the id up with `shardraft status`",
    "unknown-domain": "look the domain or machine up with `shardraft hosts`",
    CATCHING_UP: "wait until it is ready before you stop another host",
    "joining": "start the hosts that are down, and wait; if all are running, its log says what it waits for",
    _CONFLICT: "decide which cluster to keep; see docs/disks.md",
    DISK_STALLED: "check that machine's disk; if it stays stalled, {replacement}",
    DIVERGED: "stop it, and copy its data directory for diagnosis; then {replacement}",
    REFUSED: "correct its id, addresses, version or certificate; if it was removed from the cluster, stop it",
}


@attrs.frozen(slots=True)
class StopCheck:
    """Whether every shard of ``hosts`` keeps a working quorum without all of them.

    If not, ``findings`` says why. It may also have warnings, for example if other hosts stop with the same service.
    """

    host: HostId
    """The first of ``hosts``, or 0 if a failure domain is unknown."""
    safe: bool
    findings: tuple[Finding, ...]
    hosts: tuple[HostId, ...] = ()


@attrs.frozen(slots=True)
class Health:
    """The verdict and its findings, worst first. Warnings alone leave a cluster healthy."""

    verdict: Verdict
    findings: tuple[Finding, ...]
    can_stop: StopCheck | None = None

    def as_value(self) -> dict[str, Any]:
        """The JSON of ``shardraft health --json`` and ``GET /v1/health``."""
        return attrs.asdict(self)


def health_of(
    view: ClusterView,
    can_stop: Selection | None = None,
    state: ClusterState | None = None,
    caller: CallerCertificate | None = None,
) -> Health:
    """Return the cluster's health and, if ``can_stop`` is given, whether those hosts can be stopped now.

    Stuck splits and shards that should be split are reported only if ``state`` is given; see ``needs_planner_state``.
    """
    stop = None if can_stop is None else _with_siblings(view, check_stop(view, can_stop))
    if not view.hosts or not view.shards:
        # The learners still serve reads, so their limits matter. Their lost parents follow from the outage.
        others = [each for each in _of_learners(view) if each.code == "disk-space"]
        others += [*limit_findings(view), *stranded_findings(view), *_certificates(view, caller)]
        others.sort(key=lambda finding: _WORST_FIRST.index(finding.severity))
        return Health("unavailable", (_cluster_unreachable(view), *others), stop)
    contact = contact_of(view)
    if view.address_problem:
        # The cluster may well be healthy, so do not report a lost quorum and advise a forced recovery.
        findings = [_addresses_unreachable(view)]
    else:
        findings = [*_leaderless(view.shards, contact), *_unreachable(view, contact), *_replicas(view, contact)]
        findings += [*_of_learners(view), *stranded_findings(view), *_failed_links(view), *_few_voters(view)]
    findings += [finding for reply in view.processes for finding in _of_process(reply, view)]
    findings += [
        *_refusing_shards(view),
        *conflict_findings(view),
        *domain_warnings(view),
        *_certificates(view, caller),
    ]
    findings += [*_stuck_transactions(view, contact), *limit_findings(view), *slowness_findings(view.processes)]
    if state is not None and not view.address_problem:
        findings += [*_stuck_split(view, state, contact), *_cancelled_splits(state), *_dominant_shard(state)]
    findings = _after_recovery(_by_machine(_with_space_first(findings, view), view, contact), view, state)
    findings = [*joined_findings(findings, view), *expectation_findings(view)]
    # The verdict must not depend on the client's endpoints.
    optional = set(view.unlisted_learners).difference(view.expected_learners)
    findings = [
        attrs.evolve(each, severity="warning") if each.hosts and optional.issuperset(each.hosts) else each
        for each in findings
    ]
    # A conflict of founding ids causes unreachable hosts and missing replicas, so list it before those findings.
    findings.sort(key=lambda finding: (_WORST_FIRST.index(finding.severity), finding.code != _CONFLICT))
    worst: Severity = findings[0].severity if findings else "warning"
    return Health("healthy" if worst == "warning" else worst, tuple(findings), stop)


def needs_planner_state(view: ClusterView) -> bool:
    """Returns whether ``health_of`` could find a stuck or cancelled split, a dominant shard, or an unreachable range.

    Only those findings need the planner's ``ClusterState``. Otherwise a health check need not collect host reports.
    """
    if view.shard_map is None or view.level.in_use < SPLITS_LEVEL:
        return False
    has_cancelled = any(dict(reply.counters).get("shard_splits_cancelled_total") for reply in view.hosts)
    return has_cancelled or not view.all_led or not view.shard_map.is_reshaping or may_be_recovered(view)


def check_stop(view: ClusterView, selection: Selection) -> StopCheck:
    """Check whether the selected hosts can be stopped together now. If information is missing, that is unsafe.

    A stop that keeps every quorum is safe. It has a warning if shards would then refuse puts.
    """
    try:
        hosts = selected_hosts(selection, view.domains, view.endpoints)
    except InvalidArgument as error:
        unknown = _finding("unavailable", "unknown-domain", str(error))
        return StopCheck(NO_HOST, False, (unknown if view.hosts else _cluster_unreachable(view),))
    obstacles = tuple(_obstacles(view, set(hosts)))
    return StopCheck(hosts[0], not obstacles, obstacles or tuple(_refused_puts(view, set(hosts))), hosts)


def conflict_findings(view: ClusterView) -> list[Finding]:
    """Return one finding that covers all processes that have encountered a peer with another founding id.

    Processes that are not ready because of that conflict are omitted, since their readiness reports it. The list is
    empty if no process remains.
    """
    replies = [reply for reply in view.processes if reply.readiness.conflict and reply.readiness.code != _CONFLICT]
    hosts = [reply.host for reply in replies]
    return [_finding("degraded", _CONFLICT, reply.readiness.conflict, hosts) for reply in replies[:1]]


def domain_warnings(view: ClusterView) -> list[Finding]:
    """One warning for each failure domain and each machine that holds a majority of some shard's voters."""
    findings = []
    for domain in sorted({shard.majority_domain for shard in view.shards} - {""}):
        shards = [shard.shard for shard in view.shards if shard.majority_domain == domain]
        hosts = [host for host, each in view.domains.items() if each == domain]
        reason = f"failure domain {domain!r} holds a majority of the voters of {named('shard', shards)}"
        findings.append(attrs.evolve(_finding("warning", "domain-majority", reason, hosts, shards), domain=domain))
    for machine, ids, reason, remedy in machine_majorities(view):
        findings.append(Finding("warning", "machine-majority", reason, remedy, machine.hosts, (*ids,), machine.domain))
    remedy = machine_remedy(view) if findings else ""
    return [attrs.evolve(each, remedy=remedy or each.remedy) for each in findings]


def describe_disk_status(reply: StatusReply) -> str:
    """Describe why a process is out of space, and which writes it refuses as a result."""
    disk = reply.room
    problem = "has reached its storage quota" if disk.is_at_quota else "is low on disk space"
    refused = f"; it refuses {disk.refused.name.lower()} where no majority has space" if disk.refused else ""
    return f"{'learner' if reply.tier else 'host'} {reply.host} {problem}: {disk.reason}{refused}"


def _finding(
    severity: Severity, code: str, reason: str, hosts: Iterable[HostId] = (), shards: Iterable[ShardId] = ()
) -> Finding:
    remedy = _REMEDIES.get(code, "see the log of that process")
    return Finding(severity, code, reason, remedy, tuple(hosts), tuple(shards))


def _replacement(host: HostId) -> str:
    return f"start a new host with --join and run `shardraft member replace --host {host} --by NEW`"


def _grouped(pairs: Iterable[tuple[Iterable[HostId], ShardView]]) -> list[tuple[tuple[HostId, ...], list[ShardId]]]:
    """Group shards by the hosts at fault, so that a thousand shards do not produce a thousand findings."""
    groups: dict[tuple[HostId, ...], list[ShardId]] = {}
    for hosts, shard in pairs:
        groups.setdefault(tuple(sorted(hosts)), []).append(shard.shard)
    return sorted(groups.items())


def _cluster_unreachable(view: ClusterView) -> Finding:
    causes = f" ({'; '.join(map(str, view.unreachable))})" if view.unreachable else ""
    reason = f"no voter is reachable{causes}, so the cluster cannot be judged from here"
    return _finding("unavailable", "cluster-unreachable", reason)


def _addresses_unreachable(view: ClusterView) -> Finding:
    return _finding("unavailable", "addresses-unreachable", view.address_problem)


def _unjudged(hosts: Sequence[HostId], shards: Sequence[ShardId]) -> Finding:
    reason = f"{named('shard', shards)} cannot be judged from here: this client cannot reach {named('host', hosts)}"
    return _finding("unavailable", "addresses-unreachable", reason, hosts, shards)


def _leaderless(shards: Iterable[ShardView], contact: Contact) -> Iterator[Finding]:
    leaderless = [shard for shard in shards if shard.leader == NO_HOST]
    for hosts, ids in _grouped((contact.failed(each), each) for each in leaderless if contact.has_lost_quorum(each)):
        reason = f"no quorum for {named('shard', ids)}: no working replica is reachable on {named('host', hosts)}"
        yield _finding("unavailable", "no-quorum", reason, hosts, ids)
    for hosts, ids in _grouped(
        (each.voting & contact.unjudged, each) for each in leaderless if contact.is_unjudged(each)
    ):
        yield _unjudged(hosts, ids)
    electing = [
        each.shard for each in leaderless if not contact.has_lost_quorum(each) and not contact.is_unjudged(each)
    ]
    if electing:
        yield _finding("unavailable", "no-leader", f"no reachable leader for {named('shard', electing)}", (), electing)


def _replicas(view: ClusterView, contact: Contact) -> Iterator[Finding]:
    led = [shard for shard in view.shards if shard.leader != NO_HOST]
    # Even a shard with a leader can lack a quorum. A leader keeps its role for an election timeout after its quorum is
    # gone, and commits nothing while the quorum depends on a replica that still needs a snapshot.
    hung = {reply.host for reply in view.hosts if reply.readiness.code == DISK_STALLED}
    lost = {shard.shard for shard in led if contact.has_lost_quorum(shard)}
    stalled = [({*contact.failed(shard), *shard.stalled} | (hung & shard.voting), shard) for shard in led]
    for hosts, ids in _grouped((hosts, shard) for hosts, shard in stalled if not shard.is_quorum(shard.voting - hosts)):
        reason = f"no quorum for {named('shard', ids)}: {named('host', hosts)} cannot acknowledge writes"
        finding = _finding("unavailable", "no-quorum", reason, hosts, ids)
        yield finding if lost.issuperset(ids) else attrs.evolve(finding, remedy=_STALLED_REMEDY)
    for hosts, ids in _grouped(([host], shard) for shard in led for host in contact.failed(shard)):
        reason = f"host {hosts[0]} provides no working replica of {named('shard', ids)}"
        remedy = f"bring the host back, or {_replacement(hosts[0])}"
        yield Finding("degraded", "replicas-missing", reason, remedy, hosts, tuple(ids))
    yield from _behind(view, led)


def _behind(view: ClusterView, led: Sequence[ShardView]) -> Iterator[Finding]:
    """Yield the voters that do not keep up with their leader. Waiting helps only those that are connected to it."""
    broken = {frozenset((reply.host, peer.host)) for reply in view.hosts for peer in reply.peers if peer.error}
    behind: list[tuple[list[HostId], ShardView]] = []
    cut_off: list[tuple[list[HostId], ShardView]] = []
    for shard in led:
        for host in shard.voting - {*shard.in_sync, *shard.missing}:
            is_cut_off = host in shard.silent or frozenset((shard.leader, host)) in broken
            (cut_off if is_cut_off else behind).append(([host], shard))
    for hosts, ids in _grouped(cut_off):
        reason = f"host {hosts[0]} is running, but is cut off from the leader of {named('shard', ids)}"
        yield attrs.evolve(_finding("degraded", "replicas-behind", reason, hosts, ids), remedy=_REMEDIES["link-failed"])
    for hosts, ids in _grouped(behind):
        reason = f"host {hosts[0]} is behind the leader of {named('shard', ids)}"
        yield _finding("degraded", "replicas-behind", reason, hosts, ids)


def _failed_links(view: ClusterView) -> Iterator[Finding]:
    """Yield one warning for each running host to which other hosts cannot connect, with the first one's error."""
    uptimes_ms = {reply.host: reply.uptime_ms for reply in view.hosts}
    errors: dict[HostId, dict[HostId, str]] = {}
    for reply in view.hosts:
        for peer in reply.peers:
            # The error may predate the start of a host that has just started.
            is_running = uptimes_ms[peer.host] >= CONNECTING_MS_MAX if peer.host in uptimes_ms else peer.is_running
            if peer.error and is_running:
                errors.setdefault(peer.host, {})[reply.host] = peer.error
    for host, by_caller in sorted(errors.items()):
        reason = f"{named('host', by_caller)} cannot connect to host {host} ({by_caller[min(by_caller)]})"
        yield _finding("warning", "link-failed", reason, [host])


def _few_voters(view: ClusterView) -> Iterator[Finding]:
    for shards, shortage in shortages(view):
        reason = f"{named('shard', shards)} {'has' if len(shards) == 1 else 'have'} {shortage}"
        finding = _finding("warning", "low-redundancy", reason, (), shards)
        yield attrs.evolve(finding, remedy=machine_remedy(view) or finding.remedy)


def _unreachable(view: ClusterView, contact: Contact) -> Iterator[Finding]:
    voting = {host for shard in view.shards for host in shard.voting}
    for each in view.unreachable:
        if each.host == NO_HOST or each.is_learner:
            continue
        severity: Severity = "degraded" if each.host in voting else "warning"
        reason = f"host {each.host} is unreachable ({each})"
        finding = _finding(severity, "host-unreachable", reason, [each.host])
        if each.host in contact.unjudged:
            evidence = ": the cluster is still in contact with it" if each.host in contact.running else ""
            finding = attrs.evolve(
                finding, reason=f"{reason}, and cannot be judged from here{evidence}", remedy=_UNJUDGED_REMEDY
            )
        yield finding


def _by_machine(findings: list[Finding], view: ClusterView, contact: Contact) -> list[Finding]:
    """Return ``findings`` with the domain of each unreachable host, and one finding for all hosts of a dead machine."""
    domains = view.domains
    down = {each.hosts[0] for each in findings if each.code == "host-unreachable"}
    findings = [_with_domain(each, view, domains) if each.code == "host-unreachable" else each for each in findings]
    for name, hosts in [*whole_machines(view, down - contact.unjudged), *whole_machines(view, down & contact.unjudged)]:
        parts = [each for each in findings if each.code in _MACHINE_CODES and each.hosts[0] in hosts]
        shards = sorted({shard for each in parts for shard in each.shards})
        cause = next(each for each in view.unreachable if each.host == hosts[0])
        reason = f"{name} is unreachable, with {named('host', hosts)} ({cause})"
        remedy = dead_machine_remedy(view, hosts)
        if hosts[0] in contact.unjudged:
            reason, remedy = f"{reason}, and cannot be judged from here", _UNJUDGED_REMEDY
        elif shards:
            reason += f"; replicas of {named('shard', shards)} are missing"
        severity = min((each.severity for each in parts), key=_WORST_FIRST.index)
        merged = Finding(severity, "host-unreachable", reason, remedy, tuple(hosts), tuple(shards), domains[hosts[0]])
        findings = [merged if each is parts[0] else each for each in findings if each not in parts[1:]]
    return findings


def _with_domain(finding: Finding, view: ClusterView, domains: dict[HostId, str]) -> Finding:
    """Add the failure domain to a finding about one host. A default domain is the address that the reason shows."""
    (host,) = finding.hosts
    label = view.shard_map.label_of(host).domain if view.shard_map else ""
    reason = f"{finding.reason}; its failure domain is {label!r}" if label else finding.reason
    return attrs.evolve(finding, reason=reason, domain=domains.get(host, ""))


def _refusing_shards(view: ClusterView) -> Iterator[Finding]:
    """Yield the shards whose running voters form a quorum only with hosts that lack space."""
    shards = [shard for shard in view.shards if shard.voters and shard.is_quorum(shard.voting - set(shard.missing))]
    for refused, what in ((Refused.WRITES, "all writes"), (Refused.PUTS, "puts")):
        low = {reply.host for reply in view.hosts if reply.room.refused >= refused}
        refusing = {each.shard for each in shards if not each.is_quorum(each.voting - set(each.missing) - low)}
        for hosts, ids in _grouped((each.voting & low, each) for each in shards if each.shard in refusing):
            reason = f"{what} are refused in {named('shard', ids)}, for lack of space on {named('host', hosts)}"
            lacks_voter = any(each.missing for each in shards if each.shard in ids)
            remedy = _STALLED_REMEDY if lacks_voter else _MAKE_SPACE_REMEDY
            yield Finding("degraded", "disk-space", reason, remedy, hosts, tuple(ids))
        shards = [each for each in shards if each.shard not in refusing]


def _with_space_first(findings: list[Finding], view: ClusterView) -> list[Finding]:
    """Replace the advice to wait for a host that has no space to catch up."""
    full = {(reply.host,) for reply in view.hosts if reply.room.refused is Refused.WRITES}
    waits = (_REMEDIES["replicas-behind"], _REMEDIES[CATCHING_UP])
    return [
        attrs.evolve(each, remedy=_SPACE_FIRST_REMEDY) if each.hosts in full and each.remedy in waits else each
        for each in findings
    ]


def _after_recovery(findings: list[Finding], view: ClusterView, state: ClusterState | None) -> list[Finding]:
    """Return ``findings`` with remedies that allow for fenced hosts, and with a finding for keys without a shard."""
    fenced = FencedHosts(view)
    findings = [attrs.evolve(each, remedy=fenced.remedy(each.hosts, each.shards) or each.remedy) for each in findings]
    ranges = unreachable_ranges(view, state)
    if ranges is not None:
        reason, shards = ranges
        findings.insert(0, _finding("unavailable", "range-unreachable", reason, (), shards))
    return findings


def _of_learners(view: ClusterView) -> Iterator[Finding]:
    for each in learner_findings(view):
        yield Finding(each.severity, each.code, each.reason, each.remedy, (each.host,))


def _stuck_transactions(view: ClusterView, contact: Contact) -> Iterator[Finding]:
    """Yield one finding per shard that stuck transactions wait for.

    Leaderless shards come first, because they are the likely root cause.
    """
    leaders = {shard.shard: shard.leader for shard in view.shards}
    leaderless = _known_leaderless(view, contact)
    waits: dict[ShardId, dict[ShardId, StuckTransactions]] = {}
    for reply in view.hosts:
        for status in reply.shards:
            for stuck in status.stuck_transactions if leaders.get(status.shard) == reply.host else ():
                waits.setdefault(stuck.waiting_for, {})[status.shard] = stuck
    for awaited in sorted(waits, key=lambda shard: (bool(leaders.get(shard)), shard)):
        seconds = max(each.age_ms for each in waits[awaited].values()) // 1000
        reason = (
            f"transactions have blocked keys in {named('shard', sorted(waits[awaited]))} for up to {seconds:,} s, "
            f"waiting for shard {awaited}{', which has no leader' if awaited in leaderless else ''}"
        )
        yield _finding("degraded", "transactions-stuck", reason, (), [awaited])


def _known_leaderless(view: ClusterView, contact: Contact) -> set[ShardId]:
    return {shard.shard for shard in view.shards if shard.leader == NO_HOST and not contact.is_unjudged(shard)}


def _stuck_split(view: ClusterView, state: ClusterState, contact: Contact) -> Iterator[Finding]:
    """Yield findings for splits that cannot finish because one of the two shards has no leader.

    The placement coordinator finishes or cancels any other split.
    """
    leaderless = _known_leaderless(view, contact)
    if state.unfinished_split in leaderless:
        reason = f"the split of shard {state.unfinished_split} waits for that shard's leader, and blocks further splits"
        yield _finding("degraded", "split-stuck", reason, (), [state.unfinished_split])
    splitting = {shard.shard for shard in state.shards if shard.is_splitting}
    latest_children = {split.parent: split.child for split in (view.shard_map.splits if view.shard_map else ())}
    for parent, child in sorted(latest_children.items()):
        if parent in splitting and child in leaderless:
            reason = f"shard {child} has not started since it was split from shard {parent}, whose replicas cannot move"
            yield _finding("degraded", "split-stuck", reason, (), [child])


def _cancelled_splits(state: ClusterState) -> Iterator[Finding]:
    """Yield a warning for each shard whose last split was cancelled, during the backoff and the next attempt."""
    for shard in state.shards:
        if shard.retry_ms or (shard.split_obstacle and state.unfinished_split == shard.shard):
            cause = f", because {shard.split_obstacle.partition(':')[0]}" if shard.split_obstacle else ""
            reason = f"the last split of shard {shard.shard} was cancelled{cause}"
            yield _finding("warning", "split-cancelled", reason, (), [shard.shard])


def _dominant_shard(state: ClusterState) -> Iterator[Finding]:
    shard = dominant_shard(state)
    if shard is not None:
        percent = 100 * shard.size_bytes // sum(each.size_bytes for each in state.shards)
        reason = f"shard {shard.shard} holds {percent} % of the data, and reshaping is off"
        yield _finding("warning", "shard-dominant", reason, (), [shard.shard])


def _of_process(reply: StatusReply, view: ClusterView) -> Iterator[Finding]:
    name, hosts, readiness = f"{'learner' if reply.tier else 'host'} {reply.host}", [reply.host], reply.readiness
    if readiness.ready is None:
        reason = f"{name} runs version {reply.version}, which does not report readiness"
        yield _finding("warning", "readiness-unknown", reason, hosts)
        if any(shard.following == "diverged" for shard in reply.shards):
            yield _unready(reply, DIVERGED, f"{name} has diverged from the cluster")
    elif not readiness.ready and not (readiness.code == CATCHING_UP and is_paused(reply)):
        # Waiting does not help a paused learner, which has a finding of its own.
        yield _unready(reply, readiness.code, f"{name} is not ready: {readiness.reason}")
    if reply.room.reason and not is_paused(reply):
        finding = _finding(
            "degraded" if reply.room.refused else "warning", "disk-space", describe_disk_status(reply), hosts
        )
        if reply.room.refused is Refused.WRITES:
            finding = attrs.evolve(finding, remedy=_no_deletes_remedy(reply.host, view))
        yield attrs.evolve(finding, remedy=_QUOTA_REMEDY) if reply.room.is_at_quota else finding
    if dict(reply.counters).get("outdated_backup"):
        reason = f"an older version took a backup from {name} in the last day; it may contain partial transactions"
        yield _finding("warning", "outdated-backup", reason, hosts)
    if reply.certificate_warning:
        yield _finding("warning", "certificate", f"{name}: {reply.certificate_warning}", hosts)
    elif dict(reply.counters).get("certificate_warning"):
        reason = f"the certificate of {name} expires soon or failed to reload; its log says why"
        yield _finding("warning", "certificate", reason, hosts)


def _no_deletes_remedy(host: HostId, view: ClusterView) -> str:
    shards = [shard for shard in view.shards if host in shard.voting]
    writing = {reply.host for reply in view.hosts if reply.room.refused is not Refused.WRITES}
    if not any(shard.voting & writing for shard in shards):
        return _NO_DELETES_REMEDY
    # The host must also store the writes that it has missed, and cannot know their size.
    with_space = {reply.host for reply in view.hosts if not reply.room.reason}
    if all(shard.is_quorum(shard.voting & with_space) for shard in shards):
        return f"{_SMALLER_DISK_REMEDY}; or {_replacement(host)}"
    return _SMALLER_DISK_REMEDY


def _unready(reply: StatusReply, code: str, reason: str) -> Finding:
    finding = _finding("degraded", code, reason, [reply.host])
    replacement = "start it on an empty data directory" if reply.tier else _replacement(reply.host)
    return attrs.evolve(finding, remedy=finding.remedy.format(replacement=replacement))


def _certificates(view: ClusterView, caller: CallerCertificate | None) -> Iterator[Finding]:
    if caller is not None and caller.warning:
        yield _finding("warning", "certificate", f"{caller.name}: {caller.warning}")
    for reason, hosts in outdated_lists(view.processes, caller):
        yield _finding("warning", "revocation-list-outdated", reason, hosts)


def _with_siblings(view: ClusterView, stop: StopCheck) -> StopCheck:
    """Add the warning about unchecked siblings, which leaves the verdict as it is."""
    return attrs.evolve(stop, findings=(*stop.findings, *_unchecked_siblings(view, stop)))


def _refused_puts(view: ClusterView, stopping: set[HostId]) -> Iterator[Finding]:
    """Yield a warning if the remaining quorum would depend on hosts that are low on disk space."""
    low = {reply.host for reply in view.hosts if reply.room.refused}
    unable = low | {reply.host for reply in view.hosts if reply.readiness.ready is False}
    # A shard that already refuses puts loses nothing, and its hosts must stay stoppable for their repair.
    accepting = [shard for shard in view.shards if shard.is_quorum(set(shard.in_sync) - unable)]
    refusing = [shard for shard in accepting if not shard.is_quorum(set(shard.in_sync) - unable - stopping)]
    for hosts, ids in _grouped((shard.voting & low, shard) for shard in refusing):
        reason = f"{named('shard', ids)} would refuse puts, for lack of space on {named('host', hosts)}"
        yield Finding("warning", "disk-space", reason, _SPACE_FIRST_REMEDY, hosts, tuple(ids))


def _unchecked_siblings(view: ClusterView, stop: StopCheck) -> Iterator[Finding]:
    """Yield a warning if the check omits hosts that stop with the same ``--processes`` command."""
    machines = view.machines
    checked = [host for host in stop.hosts if host in machines]
    siblings = {each for host in checked for each in machines[host].hosts if each % ID_STEP == host % ID_STEP}
    omitted = siblings.difference(checked)
    if not omitted:
        return
    reason = f"stopping the service also stops {named('host', omitted)}, which this check does not cover"
    if obstacle := next(_obstacles(view, siblings), None):
        reason += f"; it is not safe to stop the service ({obstacle.reason})"
    names = sorted({f"{MACHINE_PREFIX}{min(siblings.intersection(machines[host].hosts))}" for host in checked})
    remedy = f"check the whole machine with `shardraft health --can-stop {','.join(names)}`"
    if not all(siblings.issuperset(machines[host].hosts) for host in checked):
        remedy += f", or only the service with `shardraft health --can-stop {','.join(map(str, sorted(siblings)))}`"
    yield Finding("warning", "siblings-unchecked", reason, remedy, tuple(sorted(omitted)))


def _obstacles(view: ClusterView, stopping: set[HostId]) -> Iterator[Finding]:
    if not view.hosts or not view.shards:
        yield _cluster_unreachable(view)
        return
    if view.address_problem:
        yield _addresses_unreachable(view)
        return
    shards = [shard for shard in view.shards if stopping & shard.voting]
    known = {each.host for each in view.processes} | {each.host for each in view.unreachable}
    known |= {edge.child for edge in view.edges} | {host for shard in shards for host in shard.voting}
    for host in sorted(stopping - known):
        yield _finding("unavailable", "unknown-host", f"this cluster has no host or learner {host}", [host])
    contact = contact_of(view)
    yield from _leaderless(shards, contact)
    small = [shard.shard for shard in shards if not shard.is_quorum(shard.voting - stopping)]
    if small:
        reason = f"too few voters in {named('shard', small)} to form a quorum without {named('host', stopping)}"
        finding = _finding("unavailable", "too-few-voters", reason, sorted(stopping), small)
        yield finding if len(stopping) == 1 else attrs.evolve(finding, remedy=_TOGETHER_REMEDY)
    excluded = {*stopping, *(reply.host for reply in view.hosts if reply.readiness.ready is False)}
    full = {reply.host for reply in view.hosts if reply.room.refused is Refused.WRITES}
    if full >= stopping:  # Such hosts store no entries, and must stay stoppable for their repair.
        full = set()
    at_risk = []
    for shard in shards:
        remaining = set(shard.in_sync) - excluded - full
        if shard.leader != NO_HOST and shard.shard not in small and not shard.is_quorum(remaining):
            at_risk.append((shard.voting - remaining - stopping, shard))
    for hosts, ids in _grouped(at_risk):
        verb = "is" if len(hosts) == 1 else "are"
        problem = "out of disk space" if full.issuperset(hosts) else "down, behind or not ready"
        reason = f"{named('shard', ids)} would have no quorum: {named('host', hosts)} {verb} {problem}"
        finding = _finding("unavailable", "would-lose-quorum", reason, hosts, ids)
        if unjudged := sorted(contact.unjudged.intersection(hosts)):
            yield _unjudged(unjudged, ids)
        else:
            yield finding if full.isdisjoint(hosts) else attrs.evolve(finding, remedy=_SPACE_FIRST_REMEDY)
