"""Asks a machine's processes and their cluster for their state, with the machine's own certificates."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import attrs

from shardraft.admin.copies import Copy, copies_in, copies_to_hosts, may_be_queued
from shardraft.admin.view import ClusterView
from shardraft.deploy.installing.verdicts import (
    State,
    Verdict,
    find_fault,
    is_peer_expired,
    judge_hosts,
    why_learner_is_behind,
    without_quorum,
)
from shardraft.deploy.installing.waits import Cluster, local_endpoint
from shardraft.deploy.manifest import GATEWAY, Manifest
from shardraft.levels import LEVEL_MIN
from shardraft.reporting import named
from shardraft.requests.admin import StatusReply
from shardraft.server.startup.permits import FOUND, JOIN, is_member, read_permit
from shardraft.storage.siblings import process_endpoints, process_ids, sibling_directory
from shardraft.tls.credentials import CERTIFICATE, KEY
from shardraft.types import NO_HOST, Endpoint, HostId, Upstream
from shardraft.wire.hello import Purpose
from shardraft_router.blocking import Router, open_router

REQUEST_SECONDS: Final = 5.0
_TOO_OLD: Final = "too old"
"""A part of the router's reason for refusing a host below ``LEVEL_MIN``."""


class Observer:
    """Observes the host or learner that runs with ``variables``.

    Each request has a new router. A router stays with the first cluster that answers it, and after a restore a
    machine's processes and its peers may belong to different ones.
    """

    def __init__(self, manifest: Manifest, variables: Mapping[str, str], config_dir: Path, data_dir: Path) -> None:
        def option(name: str) -> str:
            return variables.get(f"SHARDRAFT_{manifest.role.upper()}_{name}", "")

        self._manifest, self._config_dir, self._data_dir = manifest, config_dir, data_dir
        count = int(option("PROCESSES")) if option("PROCESSES").isdecimal() else manifest.processes
        endpoints = process_endpoints(local_endpoint(option("LISTEN"), manifest), count)
        self._own = dict(zip(process_ids(manifest.id, count), map(str, endpoints), strict=True))
        """The local endpoint of each process."""
        self._http = local_endpoint(option("HTTP"), manifest) if option("HTTP") else None
        self._parents = option("PARENT").replace(",", " ").split()
        self._peers = [each for each in manifest.endpoints if each != str(Endpoint(manifest.address, manifest.port))]

    @contextmanager
    def _router(self, endpoints: Sequence[str]) -> Iterator[Router]:
        # A host's certificate may read statuses and set maintenance mode. A learner's may do neither.
        certificates = self._config_dir / (self._manifest.name if self._manifest.role == "host" else GATEWAY)
        with open_router(endpoints, certificates=certificates, timeout_seconds=REQUEST_SECONDS) as router:
            driver = router._find()[0]
            driver.purpose = Purpose.COMMAND  # Hosts reserve connections for commands.
            driver.logs_outages = False  # The router's advice after a restore is for programs, not for an installation.
            yield router

    def _host_endpoints(self) -> list[str]:
        own = self._own.values() if self._manifest.role == "host" else ()
        return list(dict.fromkeys([*self._manifest.endpoints, *own]))

    @contextmanager
    def cluster(self) -> Iterator[Cluster]:
        with self._router(self._host_endpoints()) as router:
            yield Cluster(router, self._manifest)

    def status(self, endpoint: str) -> StatusReply | str:
        """Return the status of one process, or why it does not answer."""
        with self._router([endpoint]) as router:
            reply = router.status_of(endpoint, prove_ages=self._manifest.role == "learner")
        return reply if isinstance(reply, StatusReply) else str(reply.error)

    def view(self) -> ClusterView:
        with self._router(self._host_endpoints()) as router:
            return router.admin.view(learners=False)

    def why_too_old(self) -> str:
        """Return why this version cannot run beside the running cluster, with the remedy, or ""."""
        view = self.view()
        answers: dict[str, StatusReply | str] = {each.endpoint: each.reason for each in view.unreachable}
        if not view.hosts:  # A learner may have no route to the hosts.
            answers |= {parent: self.status(parent) for parent in self._parents}
        if old := [endpoint for endpoint, answer in answers.items() if isinstance(answer, str) and _TOO_OLD in answer]:
            return (
                f"the process at {old[0]} runs shardraft 0.10.0 or earlier, beside which this version cannot run. "
                "Roll out 0.11.0 first, or run systemctl stop 'shardraft-*.service' on all machines"
            )
        statuses = [*view.hosts, *(each for each in answers.values() if isinstance(each, StatusReply))]
        if (in_use := max((each.level.in_use for each in statuses), default=LEVEL_MIN)) < LEVEL_MIN:
            return (
                f"the cluster uses feature level {in_use}, and this version needs {LEVEL_MIN}. "
                f"Run shardraft level --release, and wait until shardraft level shows {LEVEL_MIN} in use"
            )
        return ""

    def without_flushed_session_limits(self, *, counts_silent: bool) -> list[HostId]:
        """Return the voter hosts, and the parts of this learner, whose flushed state lacks the limits on sessions.

        Other learners keep their settings until their own installation, so they do not count. A learner may have no
        route to the hosts, so silent hosts count only for a host.
        """
        view = self.view()
        own = [each for each in map(self.status, self._own.values()) if isinstance(each, StatusReply)]
        statuses = {each.host: each for each in (*view.hosts, *own)}
        expected = {host for host in self._own if is_member(self._directory_of(host))}
        if self._manifest.role == "host":
            expected |= {host for shard in view.shards for host in shard.hosts if host not in self._own}
        lacking = {
            host
            for host, status in statuses.items()
            if not all(shard.has_flushed_session_limits for shard in status.shards)
        }
        return sorted(lacking | (expected - statuses.keys() if counts_silent else set()))

    def knows_leader(self) -> bool:
        """Returns whether a process reports a leader, which proves that it belongs to a cluster."""
        statuses = [each for each in map(self.status, self._own.values()) if isinstance(each, StatusReply)]
        return any(shard.leader != NO_HOST for status in statuses for shard in status.shards)

    def has_only_expired_peers(self) -> bool:
        """Returns whether no shard has a quorum, and the certificates of all other machines have expired."""
        view = self.view()
        errors = [each.reason for each in view.unreachable if each.host not in (NO_HOST, *self._own)]
        is_alone = all(reply.host in self._own for reply in view.hosts)
        is_down = len(without_quorum(view)) == len(view.shards)
        # Connections that began with earlier certificates may still carry a quorum.
        return is_alone and is_down and bool(errors) and all(map(is_peer_expired, errors)) and not self.knows_leader()

    def cluster_problem(self) -> str:
        """Return why the cluster does not serve all shards, or ""."""
        view = self.view()
        silent = f" (not reached: {'; '.join(map(str, view.unreachable))})" if view.unreachable else ""
        if not view.shards:
            return f"no host serves a shard{silent}"
        down = {*without_quorum(view), *(each.shard for each in view.shards if each.leader == NO_HOST)}
        return f"the cluster does not serve {named('shard', down)}{silent}" if down else ""

    def judge(self, *, is_active: bool) -> Verdict:
        """Judge the running service. ``is_active`` says whether it has told systemd that all its processes are up."""
        manifest, statuses, silent = self._manifest, [], {}
        for host, endpoint in self._own.items():
            status = self.status(endpoint)
            if isinstance(status, str):
                silent[host] = f"{manifest.role} {host} does not answer ({status})"
            elif status.host != host:
                return Verdict(State.FAULTY, f"{endpoint} belongs to process {status.host}, and not to {host}")
            else:
                statuses.append(status)
        if fault := find_fault(statuses):
            return fault
        # A process without data answers only once it has reached its cluster.
        overdue = [reason for host, reason in silent.items() if is_active or is_member(self._directory_of(host))]
        if overdue:
            return Verdict(State.FAULTY if is_active else State.STARTING, overdue[0])
        if manifest.id in silent:
            return self._judge_new(silent[manifest.id])
        verdict = self._judge_hosts(statuses) if manifest.role == "host" else self._judge_learner(statuses)
        if verdict.state is State.UP and not is_active:
            return Verdict(State.STARTING, next(iter(silent.values()), "it has not told systemd that it is up"))
        if verdict.state is State.UP and (problem := self._why_no_gateway()):
            return Verdict(State.FAULTY, problem)
        return verdict

    def _directory_of(self, host: int) -> Path:
        manifest = self._manifest
        return self._data_dir if host == manifest.id else sibling_directory(self._data_dir, host, manifest.role)

    def _silent_peers(self) -> list[str]:
        return [status for status in map(self.status, self._peers) if isinstance(status, str)]

    def _judge_new(self, reason: str) -> Verdict:
        if self._manifest.is_founder or len(silent := self._silent_peers()) < len(self._peers):
            return Verdict(State.STARTING, reason)
        if self._manifest.role == "learner":
            return Verdict(State.STARTING, f"{reason}, and no host answers: install the hosts first")
        return Verdict(State.AWAITS_PEERS, f"no other host answers ({'; '.join(silent)})")

    def _judge_hosts(self, statuses: Sequence[StatusReply]) -> Verdict:
        manifest = self._manifest
        # The process deletes its permit as soon as it belongs to a cluster.
        if not (manifest.is_founder and self._peers and read_permit(self._data_dir) in (FOUND, JOIN)):
            view = self.view()
            # Only the leaders report a snapshot that has not begun.
            copies = copies_to_hosts([*view.hosts, *statuses])
            own = self._own_among(copies)
            return attrs.evolve(judge_hosts(statuses, view), copies=tuple(copies) if may_be_queued(own) else own)
        silent = self._silent_peers()
        causes = f" (not reached: {'; '.join(silent)})" if silent else ""
        advice = (
            f"for a new cluster, install all {manifest.founders} original machines, "
            f"at least {manifest.founders // 2 + 1} of them with --found{causes}"
        )
        return Verdict(State.AWAITS_PEERS, advice, is_certain=len(silent) == len(self._peers))

    def _judge_learner(self, statuses: Sequence[StatusReply]) -> Verdict:
        reason = why_learner_is_behind(statuses)
        if not reason:
            return Verdict(State.UP)
        if all(status.upstream is not Upstream.CONNECTED for status in statuses):
            if all(each.tier and each.upstream is not Upstream.CONNECTED for each in self._parent_statuses()):
                return Verdict(State.AWAITS_PEERS, "none of its parents answers and has a path to a host")
        # A learner may have no route to the hosts, so their silence alone proves nothing.
        elif (view := self.view()).hosts and (lacking := without_quorum(view)):
            return Verdict(State.AWAITS_PEERS, f"there is no quorum for {named('shard', lacking)}")
        copies = self._own_among(copies_in(statuses))
        if not any(each.is_advancing for each in copies):
            # Its parent may be sending to other learners, or still be receiving its own first copy.
            copies = tuple(copies_in([*self._parent_statuses(), *statuses]))
        return Verdict(State.STARTING, reason, copies=copies)

    def _parent_statuses(self) -> list[StatusReply]:
        return [each for each in map(self.status, self._parents) if isinstance(each, StatusReply)]

    def _own_among(self, copies: Sequence[Copy]) -> tuple[Copy, ...]:
        return tuple(each for each in copies if each.host in self._own)

    def _why_no_gateway(self) -> str:
        """Return why the gateway does not answer, or "". Its parent holds the port, so a connection proves nothing."""
        if self._http is None:
            return ""
        # Nothing is sent after the handshake, so the gateway's certificate need not be verified.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.load_cert_chain(self._config_dir / GATEWAY / CERTIFICATE, self._config_dir / GATEWAY / KEY)
        try:
            with socket.create_connection((self._http.host, self._http.port), REQUEST_SECONDS) as connection:
                context.wrap_socket(connection).close()
        except ssl.SSLError:
            return ""  # A gateway without TLS has answered.
        except OSError as error:
            return f"its HTTP gateway does not answer at {self._http} ({error.strerror or error})"
        return ""
