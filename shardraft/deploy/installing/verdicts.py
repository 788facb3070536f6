"""Judges one machine by what its processes and ``health`` report. It does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from enum import Enum, auto
from typing import Final

import attrs

from shardraft.admin.availability import Need
from shardraft.admin.contact import contact_of
from shardraft.admin.copies import Copy
from shardraft.admin.health.verdict import health_of
from shardraft.admin.view import ClusterView
from shardraft.archive.states import ARCHIVING, RETRYING, STRANDED, base_bytes_in, state_in
from shardraft.deploy.installing.system import UnitState
from shardraft.reporting import EXIT_UNAVAILABLE, named, size_in_words
from shardraft.requests.admin import CATCHING_UP, REFUSED, StatusReply
from shardraft.types import NO_HOST, HostId, ShardId, Upstream

LEARNER_AGE_SECONDS_MAX: Final = 10
"""A learner has caught up once it has proved that none of its shards is older than this."""
_REPLICA_FINDINGS: Final = ("replicas-behind", "replicas-missing")
_RESOLVED_BY_PEERS: Final = (CATCHING_UP, "joining")
"""The causes of unreadiness that end by themselves while the cluster works."""


class State(Enum):
    UP = auto()
    """It runs, and has caught up."""
    STARTING = auto()
    """It is starting or catching up."""
    AWAITS_PEERS = auto()
    """It runs, and only other machines can change its state."""
    FAULTY = auto()
    """It runs, but something on this machine is wrong."""
    STRANDED = auto()
    """Its files belong to the cluster from before a restore."""
    STOPPED = auto()


@attrs.frozen(slots=True)
class Verdict:
    state: State
    reason: str = ""
    is_certain: bool = False
    """Whether a longer wait for its peers is pointless."""
    copies: tuple[Copy, ...] = ()
    """The snapshots that its processes are receiving, and those that they may be queued behind."""
    base_bytes: int | None = None
    """The bytes that the archiver has copied of the base that it is taking."""


def is_peer_expired(error: str) -> bool:
    """Returns whether a connection has failed because the other side's certificate has expired."""
    return "has expired" in error and "this side's" not in error


def find_fault(statuses: Sequence[StatusReply]) -> Verdict | None:
    """Return a verdict if a process is unready for a reason that its peers cannot resolve."""
    for status in statuses:
        readiness, name = status.readiness, f"{'learner' if status.tier else 'host'} {status.host}"
        if status.upstream is Upstream.STRANDED:
            return Verdict(State.STRANDED, f"a restore has stranded {name}")
        is_peers_fault = readiness.code == REFUSED and is_peer_expired(readiness.reason)
        if not (readiness.ready or readiness.code in _RESOLVED_BY_PEERS or is_peers_fault):
            return Verdict(State.FAULTY, f"{name} is not ready: {readiness.reason}")
    return None


def without_quorum(view: ClusterView, own: Collection[HostId] = ()) -> list[ShardId]:
    """Return the shards that lack a quorum of working voters. If ``own`` hosts vote, only their shards count."""
    shards = [each for each in view.shards if each.voting.intersection(own)] or view.shards
    availability = contact_of(view).availability
    return [each.shard for each in shards if not availability.has_quorum(each, Need.WORKING_REPLICA)]


def judge_hosts(statuses: Sequence[StatusReply], view: ClusterView) -> Verdict:
    """Judge the hosts of a machine that have answered with ``statuses``."""
    own = {status.host for status in statuses}
    lacking = without_quorum(view, own)
    # Behind a NAT device, the machine may not reach its own address. Its replicas must be judged even then.
    for finding in health_of(attrs.evolve(view, address_problem="")).findings:
        is_own = finding.code in _REPLICA_FINDINGS and own.issuperset(finding.hosts)
        if is_own and not set(finding.shards).issubset(lacking):
            return Verdict(State.STARTING, finding.reason)
    if lacking or (not view.shards and own.issuperset(reply.host for reply in view.hosts)):
        silent = "; ".join(str(each) for each in view.unreachable if each.host not in own)
        subject = f"there is no quorum for {named('shard', lacking)}" if lacking else "no other host answers"
        return Verdict(State.AWAITS_PEERS, subject + (f" (not reached: {silent})" if silent else ""))
    for status in statuses:
        if not status.readiness.ready:
            return Verdict(State.STARTING, f"host {status.host} is not ready: {status.readiness.reason}")
    if copying := [each.shard for each in view.shards if any(new.copying and new.host in own for new in each.staging)]:
        return Verdict(State.STARTING, f"it is copying {named('shard', copying)}")
    if leaderless := [each.shard for each in view.shards if own & each.voting and each.leader == NO_HOST]:
        return Verdict(State.STARTING, f"there is no leader of {named('shard', leaderless)} yet")
    return Verdict(State.UP) if view.shards else Verdict(State.STARTING, "it knows no shard yet")


def why_learner_is_behind(statuses: Sequence[StatusReply]) -> str:
    """Return why a learner has not caught up, or "". It stays ready without a parent, so readiness is not enough."""
    for status in statuses:
        if not status.readiness.ready:
            return f"learner {status.host} is not ready: {status.readiness.reason}"
        if status.upstream is not Upstream.CONNECTED:
            return f"learner {status.host} has no path to a host"
        age_us_max = LEARNER_AGE_SECONDS_MAX * 1_000_000
        if old := [each.shard for each in status.shards if each.age_us is None or each.age_us > age_us_max]:
            return f"learner {status.host} has no current copy of {named('shard', old)}"
    return ""


def judge_archiver(unit: UnitState, earlier_status: str, cluster_problem: str) -> Verdict:
    """Judge the archiver by its unit. ``earlier_status`` is what it had reported before this wait began."""
    state = state_in(unit.status)
    if state == STRANDED:
        return Verdict(State.STRANDED, unit.status.partition("): ")[2])
    if not unit.is_running:
        # It exits if it finds no cluster, and systemd restarts it.
        if unit.state == "failed" or not (unit.exit_code == EXIT_UNAVAILABLE or is_peer_expired(cluster_problem)):
            return Verdict(State.STOPPED)
    elif unit.status in ("", earlier_status):
        return Verdict(State.STARTING, "it has not finished a round of copying yet")
    elif state not in (ARCHIVING, RETRYING) and (base_bytes := base_bytes_in(unit.status)):
        return Verdict(State.STARTING, f"it has copied {size_in_words(base_bytes)} of a base", base_bytes=base_bytes)
    elif state != RETRYING:
        return Verdict(State.UP) if state == ARCHIVING else Verdict(State.STARTING, "it is catching up")
    if cluster_problem:
        # A failed round or an exit has already waited for the cluster.
        return Verdict(State.AWAITS_PEERS, cluster_problem, is_certain=True)
    return Verdict(State.FAULTY, unit.status.partition("): ")[2] or "it cannot reach the cluster")
