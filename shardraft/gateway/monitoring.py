"""Requests about the cluster and the gateway itself: probes, metrics, the status and the read tree."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from typing import Any, Final

import attrs

from shardraft.gateway.exchange import TEXT, Backend, HttpRequest, HttpResponse, Problem, json_response
from shardraft.gateway.metrics import PROMETHEUS, leaders_of, render
from shardraft.requests import StatusReply
from shardraft.types import NO_HOST
from shardraft_router import HostUnreachable

PROBE_SECONDS_MAX: Final = 2.0
"""A process that does not tell its status within this long is reported as down."""


async def health(request: HttpRequest) -> HttpResponse:
    """Asks nobody: to restart a host that is busy, or still reads its log, only makes things worse."""
    return HttpResponse(200, TEXT, b"ok\n")


async def readiness(request: HttpRequest) -> HttpResponse:
    """A shard without a majority is only mentioned: it must not take every gateway out of service."""
    replies, silent = await _own_status(request.backend)
    if not replies:
        raise Problem(
            503, "unavailable", "; ".join(f"{each.endpoint} does not answer: {each.error}" for each in silent)
        )
    if all(_is_empty_learner(reply) for reply in replies):
        raise Problem(503, "unavailable", "this learner has not received every shard yet")
    lines = ["ready"]
    leaderless = [str(shard) for shard, leader in leaders_of(replies).items() if leader == NO_HOST]
    if leaderless:
        lines.append(f"shards without a majority: {', '.join(leaderless)}")
    lines += [f"learner {reply.host} has no parent" for reply in replies if reply.tier and reply.parent == NO_HOST]
    return HttpResponse(200, TEXT, "".join(f"{line}\n" for line in lines).encode())


def _is_empty_learner(reply: StatusReply) -> bool:
    return reply.tier > 0 and not min((shard.applied_index for shard in reply.shards), default=0)


async def metrics(request: HttpRequest) -> HttpResponse:
    replies, silent = await _own_status(request.backend, prove_ages=True)
    return HttpResponse(200, PROMETHEUS, render(replies, len(silent), request.backend))


async def status(request: HttpRequest) -> HttpResponse:
    replies, silent = _apart(await request.router.status(timeout_seconds=request.timeout_seconds))
    return json_response(
        {
            "shards": [{"shard": shard, "leader": leader or None} for shard, leader in leaders_of(replies).items()],
            "hosts": [_process(reply) for reply in replies if not reply.tier],
            "learners": [_process(reply) for reply in replies if reply.tier],
            "unreachable": _reasons(silent),
        }
    )


async def tree(request: HttpRequest) -> HttpResponse:
    replies, silent = _apart(await request.router.status(prove_ages=True, timeout_seconds=request.timeout_seconds))
    committed = dict(sorted((shard.shard, shard.commit_index) for reply in replies for shard in reply.shards))
    parents = {reply.host: sorted({shard.parent for shard in reply.shards} - {NO_HOST}) for reply in replies}
    nodes = [
        {
            "id": reply.host,
            "tier": reply.tier,
            "parents": parents[reply.host],
            "children": [host for host, feeding in parents.items() if reply.host in feeding],
            "age_seconds": _age_seconds(reply),
            "lag_entries": sum(max(0, committed[shard.shard] - shard.applied_index) for shard in reply.shards),
        }
        for reply in replies
    ]
    return json_response({"nodes": nodes, "unreachable": _reasons(silent)})


def _age_seconds(reply: StatusReply) -> float | None:
    """That of a learner's oldest shard, if each has proved one."""
    ages = [shard.age_us for shard in reply.shards if shard.age_us is not None]
    return max(ages) / 1e6 if reply.tier and ages and len(ages) == len(reply.shards) else None


def _process(reply: StatusReply) -> dict[str, Any]:
    told = attrs.asdict(reply, value_serializer=_plain)
    del told["request_id"]
    return {"id": told.pop("host"), **told, "counters": dict(reply.counters)}


def _plain(_owner: object, _field: object, value: object) -> object:
    if isinstance(value, Enum):
        return value.name.lower()
    return value.hex() if isinstance(value, bytes) else value


def _reasons(silent: Sequence[HostUnreachable]) -> list[dict[str, str]]:
    return [{"endpoint": each.endpoint, "reason": str(each.error)} for each in silent]


async def _own_status(backend: Backend, *, prove_ages: bool = False) -> tuple[list[StatusReply], list[HostUnreachable]]:
    """Of the process that the gateway stands for; one that stands for none speaks for the whole cluster."""
    if backend.near is None:
        return _apart(await backend.router.status(prove_ages=prove_ages, timeout_seconds=PROBE_SECONDS_MAX))
    return _apart(
        [await backend.router.status_of(backend.near, prove_ages=prove_ages, timeout_seconds=PROBE_SECONDS_MAX)]
    )


def _apart(answers: Sequence[StatusReply | HostUnreachable]) -> tuple[list[StatusReply], list[HostUnreachable]]:
    replies = {answer.host: answer for answer in answers if isinstance(answer, StatusReply)}
    return list(replies.values()), [answer for answer in answers if isinstance(answer, HostUnreachable)]
