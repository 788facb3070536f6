"""What ``Admin`` must reply about a new cluster that is idle and has had no fault.

Processes report at different moments, so under faults almost any combination of their fields is possible.
"""

import math
import time
from operator import attrgetter

import shardraft
from shardraft.levels import LEVEL_SESSION_LIMITS
from shardraft.requests.admin import LEVEL_NOT_HELD
from shardraft.types import Upstream
from tests.system.world import HOSTS, id_of


class Fields(dict):
    """What each field of a reply must be: a value, a predicate, further ``Fields``, or a list of these."""


def wrong_fields(found, expected, path=""):
    """Yield the path and the value of each field that is not as expected."""
    if isinstance(expected, Fields):
        for name, each in expected.items():
            yield from wrong_fields(getattr(found, name), each, f"{path}.{name}")
    elif isinstance(expected, list) and len(found) == len(expected):
        for number, pair in enumerate(zip(found, expected, strict=True)):
            yield from wrong_fields(*pair, f"{path}[{number}]")
    elif not (expected(found) if callable(expected) else found == expected):
        yield path, found


def _between(least, most=math.inf, *, or_none=False):
    return lambda found: or_none if found is None else least <= found <= most


def _some_of(allowed):
    return lambda found: set(found) <= set(allowed)


def _empty(names):
    return dict.fromkeys(names.split(), lambda found: not found)


def true_tiers(statuses):
    """Return the tier of each host, and of each learner whose shards all come from hosts through the given learners."""
    tiers = dict.fromkeys(map(id_of, HOSTS), 0)
    for _ in statuses:
        for status in statuses:
            parents = {shard.parent for shard in status.shards}
            if parents and parents <= tiers.keys():
                tiers.setdefault(status.host, 1 + max(tiers[parent] for parent in parents))
    return tiers


class NewCluster:
    def __init__(self, view, world, endpoints, trees, seconds):
        """The cluster was started ``seconds`` ago. The nodes in ``trees`` do not run this checkout."""
        self._view, self._world, self._trees, self._seconds = view, world, trees, seconds
        self._nodes = {id_of(node): node for node in (*world.hosts, *world.learners)}
        self._endpoints = {host: endpoints[node] for host, node in self._nodes.items()}
        self._hosts, self._learners = ([*map(id_of, nodes)] for nodes in (world.hosts, world.learners))
        self._statuses, self._tiers = {each.host: each for each in view.processes}, true_tiers(view.processes)
        self._shards = {each.shard: each for each in view.shards}
        self._replicas = {(status.host, each.shard): each for status in view.processes for each in status.shards}
        self._age, self._age_ms = _between(0, seconds, or_none=True), _between(0, 1000 * seconds)

    def view(self):
        view, hosts, world = self._view, self._hosts, self._world
        holders = {(host, each.shard) for each in view.shards for host in (*each.voters, *self._learners)}
        is_attached = self._nodes.keys() == self._statuses.keys() <= self._tiers.keys()
        if not (view.all_led and is_attached and holders == self._replicas.keys()):
            return "a view with all leaders, replicas and parents"
        learners = sorted(self._learners, key=lambda host: (self._tiers[host], host))
        addressed = [each.host for each in view.learner_addresses]
        known = max(each.level.known for each in view.hosts)
        awaited = hosts if (world.held_level or known) < known else []
        return Fields(
            **_empty("unreachable address_problem id_conflicts is_refused_after_restore foreign_hosts"),
            **_empty("foreign_endpoints unlisted_learners expected_learners missing_learners departed_learners"),
            processes=[self._status(self._statuses[host]) for host in (*hosts, *learners)],
            hosts=view.processes[: len(hosts)],
            shards=[self._shard(each) for each in view.shards],
            shard_map=lambda found: found and len(found.shards) == len(view.shards) == world.shards + len(found.splits),
            all_led=True,
            learners=[Fields(self._position(host), lag_entries=0, age_seconds=self._age) for host in learners],
            learner_addresses=[self._address(host) for host in sorted(learners, key=[*addressed, *learners].index)],
            listed_learners=set(learners),
            present_learners=set(learners),
            edges=[self._edge(parent, host) for host in learners for parent in self._feeds(host)],
            level=Fields(in_use=world.held_level or known, known=known, awaited=[[host, bool] for host in awaited]),
            timestamp_seconds=_between(time.time() - self._seconds, time.time()),
            domains={host: self._nodes[host] for host in hosts},
            endpoints={host: self._endpoints[host] for host in hosts},
            machines=lambda found: [each.hosts for each in found.values()] == [(host,) for host in hosts],
        )

    def health(self, health):
        """A busy machine can cause findings, so they need only fit the verdict and the cluster."""
        severities = {each.severity for each in health.findings}
        finding = Fields(
            dict.fromkeys(["code", "reason", "remedy"], bool),
            severity=lambda found: found in ("warning", "degraded"),
            hosts=_some_of(self._nodes),
            shards=_some_of(self._shards),
            domain=lambda found: found in ("", *self._world.hosts),
            page=lambda found: not found or found.startswith("docs/"),
        )
        verdict = "degraded" if "degraded" in severities else "healthy"
        return Fields(verdict=verdict, findings=[finding] * len(health.findings), can_stop=None)

    def _feeds(self, learner):
        """Return the shards that the learner receives from each of its parents."""
        shards = self._statuses[learner].shards
        return {each.parent: tuple(other.shard for other in shards if other.parent == each.parent) for each in shards}

    def _position(self, host):
        return Fields(host=host, tier=self._tiers[host], parent=lambda found: found in (self._feeds(host) or [0]))

    def _address(self, host):
        """The address comes from the report of any one parent."""
        tiers = {
            each.host: child.tier for each in self._view.processes for child in each.children if child.host == host
        }
        position = {"parent": lambda found: found in tiers, "tier": lambda found: found in tiers.values()}
        return Fields(position, host=host, endpoint=self._endpoints[host])

    def _link(self, parent, child):
        return Fields(endpoint=self._endpoints[child], shards=self._feeds(child).get(parent, ()), lag_entries=0)

    def _edge(self, parent, child):
        ends = {"parent": parent, "child": child, "tier": self._tiers[child]}
        return Fields(self._link(parent, child), **ends, state="streaming", age_seconds=self._age)

    def _child(self, parent, child):
        healthy = {
            "connected": True,
            "behind_ms": self._age_ms,
            "silent_ms": self._age_ms,
            **_empty("parts pause_reason"),
        }
        return Fields(self._link(parent, child), **healthy, host=child, tier=self._tiers[parent] + 1)

    def _shard(self, shard):
        leader = self._replicas[shard.leader, shard.shard]
        voters = tuple(host for host in self._hosts if (host, shard.shard) in self._replicas)
        lags = {host: 0 for host in voters if host != shard.leader}
        copied = "shard", "leader", "term", "commit_index", "applied_index", "revision", "log_bytes"
        return Fields(
            zip(copied, attrgetter(*copied)(leader), strict=True),
            **_empty("voters_outgoing staging leaving is_changing missing stalled silent"),
            **_empty("majority_domain majority_machine"),
            voters=voters,
            in_sync=voters,
            voting=set(voters),
            hosts=set(voters),
            behind=tuple(lags.items()),
            follower_lags=lags,
            is_settled=True,
        )

    def _status(self, status):
        host, node, is_host = status.host, self._nodes[status.host], status.host in self._hosts
        # A learner may also stay the child of a host from which it receives no shard.
        children = [each.host for each in status.children if each.host in self._learners]
        children += [each for each in self._learners if host in self._feeds(each) and each not in children]
        below = set(children).union(*(self._statuses[each].descendants for each in children))
        peer = Fields(host=lambda found: found in set(self._hosts) - {host}, is_running=True, error="")
        return Fields(
            self._position(host),
            **_empty("fenced certificate_warning parts id_conflicts refused_learners snapshots"),
            version=bool if node in self._trees else shardraft.__version__,
            build=bool if node in self._trees else shardraft.build(),
            domain=node if is_host else "",
            uptime_ms=self._age_ms,
            shards=[self._replica(host, each) for each in status.shards],
            children=[self._child(host, each) for each in children],
            descendants=lambda found: set(found) == below,
            former_learners=_some_of(set(self._learners) - below),
            upstream=Upstream.UNKNOWN if is_host else Upstream.CONNECTED,
            peers=[peer] * len(status.peers),
            level=self._level(is_host),
            room=Fields(_empty("refused reason is_at_quota"), free_bytes=_between(1, or_none=True)),
            readiness=Fields(_empty("code reason conflict strict_reason"), ready=True),
            counters=lambda found: 0 < len(found) == len(dict(found)),
            events=[Fields(kind=bool, text=bool, age_ms=self._age_ms)] * len(status.events),
        )

    def _level(self, is_host):
        in_use, held = self._view.level.in_use, self._world.held_level
        return Fields(
            known=_between(in_use),
            raised=in_use,
            in_use=in_use,
            hold=held if held and is_host else LEVEL_NOT_HELD,
            awaited=_some_of(self._hosts if held else ()),
            unstarted_founders=(),
        )

    def _replica(self, host, replica):
        shard, is_voter = self._shards[replica.shard], host in self._hosts
        leads, index, leader = host == shard.leader, shard.commit_index, self._replicas[shard.leader, shard.shard]
        others, voters = set(leader.membership.voters) - {leader.replica}, shard.voting if is_voter else set()
        follower = Fields(replica=others.__contains__, match_index=index, silent_ms=self._age_ms, copying=False)
        return Fields(
            {name: getattr(leader, name) for name in ("shard", "term", "revision", "sessions")},
            **dict.fromkeys(["commit_index", "applied_index", "last_index"], index),
            **dict.fromkeys(["flushed_index", "membership_index"], _between(0, index)),
            **dict.fromkeys(["size_bytes", "operations"], _between(0, or_none=True) if is_voter else None),
            first_index=_between(1, index + 1),
            log_bytes=_between(0),
            role="leader" if leads else "follower" if is_voter else "learner",
            leader=shard.leader if is_voter else 0,
            replica=leader.membership.replica_on(host),
            membership=lambda found: found and set(map(found.host_of, found.voters)) == voters,
            followers=[follower] * len(others) * leads,
            age_us=_between(0, 1e6 * self._seconds, or_none=True),
            parent=0 if is_voter else self._nodes.__contains__,
            following="" if is_voter else "streaming",
            stuck_transactions=(),
            sessions_used_percent=_between(0, 99) if leads else None,
            has_flushed_session_limits=self._view.level.in_use >= LEVEL_SESSION_LIMITS and replica.flushed_index > 0,
        )
