"""The handlers that report on the cluster and the gateway: probes, metrics, the status and the read tree."""

from __future__ import annotations

from enum import Enum
from typing import Any, Final

import anyio
import attrs

from shardraft.admin.contact import contact_of
from shardraft.admin.learner_parts import parts_as_value
from shardraft.admin.procedure import listed
from shardraft.admin.view import ClusterView, Unreachable, view_of
from shardraft.gateway.exchange import TEXT, Backend, HttpRequest, HttpResponse, Problem, json_response
from shardraft.gateway.metrics import PROMETHEUS, render
from shardraft.requests import StatusReply
from shardraft.requests.admin import STRANDED_REMEDY
from shardraft.types import NO_HOST, Upstream
from shardraft_router.admin import is_refused_after_restore, known_endpoints

PROBE_SECONDS_MAX: Final = 2.0
"""A process that does not report its status within this time is considered down."""
FULL_VIEW_SECONDS_MAX: Final = 0.2
"""How long a separate gateway's readiness probe waits for all processes, before one that is ready is enough."""
_POLL_SECONDS: Final = 0.05


async def health(request: HttpRequest) -> HttpResponse:
    """Serve the liveness probe.

    The probe contacts no host, because restarting a host that is busy or still reading its log only makes things worse.
    """
    return HttpResponse(200, TEXT, b"ok\n")


async def readiness(request: HttpRequest) -> HttpResponse:
    """Serve the readiness probe. It needs every host of the gateway's machine, or any process otherwise.

    A rolling restart must wait for all hosts, because they form quorums. A learner's parts do not, and a load balancer
    would stop sending to those that run.
    A shard without a majority is reported but does not fail the plain probe: that would take every gateway out of
    service.
    """
    if request.backend.is_stopping():
        raise Problem(503, "unavailable", "this gateway is stopping")
    view = await (_view_unless_slow if request.backend.near is None else _own_view)(request.backend)
    if view is None:
        return HttpResponse(200, TEXT, b"ready\nsome hosts or learners have not answered yet\n")
    if request.backend.near is None and _is_on_former_cluster(view):
        problem = "this gateway is stranded: a restored cluster refuses it or its learners, and it reaches no host"
        raise Problem(503, "unavailable", f"{problem} of its own cluster; {STRANDED_REMEDY}")
    replies = view.processes
    needs_all = request.backend.near is not None and not all(reply.parts for reply in replies)
    silent = [f"{each.endpoint} does not answer: {each.reason}" for each in view.unreachable]
    if not replies or (needs_all and silent):
        raise Problem(503, "unavailable", "; ".join(silent))
    is_strict = request.backend.near is not None and request.arguments.get("strict")
    why_not = _why_not_strictly_ready if is_strict else _why_not_ready
    reasons = [f"{_name(reply)} is not ready: {reason}" for reply in replies if (reason := why_not(reply))]
    if len(reasons) == len(replies) or (needs_all and reasons):
        raise Problem(503, "unavailable", "; ".join(reasons))
    lines = ["ready"] if request.backend.near is None else ["ready", *silent]
    # A gateway that represents one host must not wait for other hosts, so it reports the leaders that its host knows.
    shards = view.shards if request.backend.near is None else [each for host in view.hosts for each in host.shards]
    contact = contact_of(view)
    unjudged = [shard.shard for shard in view.shards if request.backend.near is None and contact.is_unjudged(shard)]
    leaderless = sorted({shard.shard for shard in shards if shard.leader == NO_HOST and shard.shard not in unjudged})
    if leaderless:
        lines.append(f"shards without a majority: {listed(leaderless, ', ')}")
    if unjudged:
        lines.append(f"shards that cannot be judged from here: {listed(unjudged, ', ')}")
    lines += [f"learner {reply.host} has no parent" for reply in replies if reply.tier and reply.parent == NO_HOST]
    return HttpResponse(200, TEXT, "".join(f"{line}\n" for line in lines + reasons).encode())


async def _view_unless_slow(backend: Backend) -> ClusterView | None:
    """Return the view of the whole cluster, or None if it is slow and some process is ready."""
    view: ClusterView | None = None

    async def end_with_ready_process(scope: anyio.CancelScope) -> None:
        await anyio.sleep(FULL_VIEW_SECONDS_MAX)
        await _await_ready_process(backend)
        scope.cancel()

    try:
        async with anyio.create_task_group() as group:
            group.start_soon(end_with_ready_process, group.cancel_scope)
            view = await _own_view(backend)
            group.cancel_scope.cancel()
    except ExceptionGroup as errors:
        raise _first_of(errors) from None
    return view


async def _await_ready_process(backend: Backend) -> None:
    replies: list[StatusReply] = []
    unreachable: list[Unreachable] = []
    asked: set[str] = set()
    async with anyio.create_task_group() as group:
        while True:
            for endpoint in set(known_endpoints(backend.router.admin)) - asked:
                asked.add(endpoint)
                group.start_soon(_ask, backend, endpoint, False, replies, unreachable)
            await anyio.sleep(_POLL_SECONDS)
            is_refused = is_refused_after_restore([each.reason for each in unreachable])
            view = attrs.evolve(view_of(replies, None, unreachable), is_refused_after_restore=is_refused)
            if not all(map(_why_not_ready, replies)) and not _is_on_former_cluster(view):
                group.cancel_scope.cancel()
                return


def _is_on_former_cluster(view: ClusterView) -> bool:
    """Returns whether there is evidence of a restore, and none of a path to a host of the gateway's own cluster.

    The learners' readiness is not enough: one may be unable to reach the restored hosts.
    """
    states = {reply.upstream for reply in view.processes}
    if view.hosts or Upstream.CONNECTED in states:
        return False
    return Upstream.STRANDED in states or view.is_refused_after_restore


def _name(reply: StatusReply) -> str:
    return f"{'learner' if reply.tier else 'host'} {reply.host}"


def _why_not_strictly_ready(reply: StatusReply) -> str:
    return reply.readiness.strict_reason or _why_not_ready(reply)


def _why_not_ready(reply: StatusReply) -> str:
    return "" if reply.readiness.ready else reply.readiness.reason or reply.readiness.code


async def metrics(request: HttpRequest) -> HttpResponse:
    backend = request.backend
    own = cluster = await _own_view(backend, prove_ages=True)
    if backend.near is not None and own.hosts:
        # Query all voter hosts too: when all hosts of a shard are down, only the metrics of the other hosts can show
        # the outage.
        cluster = await backend.router.admin.view(learners=False, timeout_seconds=PROBE_SECONDS_MAX)
    return HttpResponse(200, PROMETHEUS, render(own, cluster, backend))


async def cluster_health(request: HttpRequest) -> HttpResponse:
    can_stop = request.arguments.get("can_stop")
    verdict = await request.router.admin.health(can_stop=can_stop, timeout_seconds=request.timeout_seconds)
    verdict = attrs.evolve(verdict, findings=(*verdict.findings, *request.backend.access_findings(request)))
    return json_response(verdict.as_value())


async def status(request: HttpRequest) -> HttpResponse:
    view = await request.router.admin.view(timeout_seconds=request.timeout_seconds)
    return json_response(
        {
            "shards": [{"shard": shard.shard, "leader": shard.leader or None} for shard in view.shards],
            "hosts": [_process(reply) for reply in view.hosts],
            "learners": [_process(reply) for reply in view.processes if reply.tier],
            "unreachable": view.unreachable_as_value(),
        }
    )


async def tree(request: HttpRequest) -> HttpResponse:
    view = await request.router.admin.view(prove_ages=True, timeout_seconds=request.timeout_seconds)
    ages = {learner.host: learner.age_seconds for learner in view.learners}
    links = sorted((edge.parent, edge.child) for edge in view.edges if edge.parent and edge.shards)
    nodes = [
        {
            "id": reply.host,
            "tier": reply.tier,
            "parents": [parent for parent, child in links if child == reply.host],
            "children": [child for parent, child in links if parent == reply.host],
            "age_seconds": ages.get(reply.host),
            "lag_entries": view.lag_of(reply),
        }
        for reply in view.processes
    ]
    return json_response({"nodes": nodes, "parts": parts_as_value(view), "unreachable": view.unreachable_as_value()})


def _process(reply: StatusReply) -> dict[str, Any]:
    fields = attrs.asdict(reply, value_serializer=_plain)
    del fields["request_id"]
    return {"id": fields.pop("host"), **fields, "build": reply.build or None, "counters": dict(reply.counters)}


def _plain(_owner: object, _field: object, value: object) -> object:
    if isinstance(value, Enum):
        return value.name.lower()
    return value.hex() if isinstance(value, bytes) else value


async def _own_view(backend: Backend, *, prove_ages: bool = False) -> ClusterView:
    """Return a view of the processes that this gateway represents, or of the whole cluster if it represents none."""
    if backend.near is None:
        return await backend.router.admin.view(prove_ages=prove_ages, timeout_seconds=PROBE_SECONDS_MAX)
    replies: list[StatusReply] = []
    unreachable: list[Unreachable] = []
    try:
        async with anyio.create_task_group() as group:
            for endpoint in (backend.near, *backend.siblings):
                group.start_soon(_ask, backend, endpoint, prove_ages, replies, unreachable)
    except ExceptionGroup as errors:
        raise _first_of(errors) from None
    return view_of(replies, None, unreachable)


async def _ask(
    backend: Backend, endpoint: str, prove_ages: bool, replies: list[StatusReply], unreachable: list[Unreachable]
) -> None:
    answer = await backend.router.status_of(endpoint, prove_ages=prove_ages, timeout_seconds=PROBE_SECONDS_MAX)
    if not isinstance(answer, StatusReply):
        unreachable.append(Unreachable(NO_HOST, answer.endpoint, str(answer.error)))
    elif all(answer.host != reply.host for reply in replies):  # A seed may be a second address of a host.
        replies.append(answer)


def _first_of(errors: ExceptionGroup[Exception]) -> Exception:
    """Unwrap ``errors``, because the gateway maps only plain errors to responses."""
    first = errors.exceptions[0]
    return _first_of(first) if isinstance(first, ExceptionGroup) else first
