"""Keeps a router from reading or writing if its endpoints lead to a single host and to another cluster.

Hosts that were started without ``--peer`` are separate clusters. Programs with the same endpoints would choose among
them at random, so that each could hold the same lock.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeAlias

from shardraft.errors import InvalidArgument
from shardraft.requests import ChangesRequest, ClientRequest, ErrorReply, StatusRequest
from shardraft.requests.kinds import Right
from shardraft.requests.table import kind_of
from shardraft_router.core import Output, RouterCore
from shardraft_router.runtime.cluster_choice import ClusterChoice

GREETING_WAIT_US_MAX: Final = 250_000
"""How long the first read or write waits for the other endpoints, if the cluster has a single host."""

Requests: TypeAlias = list[tuple[str, ClientRequest]]


def _uses_keys(request: ClientRequest) -> bool:
    """A poll for changes is exempt: it follows a read or a token, and would be retried after a refusal."""
    is_exempt = isinstance(request, (StatusRequest, ChangesRequest))
    return not is_exempt and kind_of(request).right in (Right.READ, Right.WRITE)


class SeedCheck:
    """Withholds reads and writes until the other seeds have answered. Administration passes, to report the problem."""

    def __init__(self, core: RouterCore, choice: ClusterChoice, flush_soon: Callable[[], None]) -> None:
        self.is_active = len(core.seeds) > 1
        """False once the check has passed. A refusal is final, because the other cluster may return."""
        self._core = core
        self._choice = choice
        self._flush_soon = flush_soon
        self._withheld: Requests = []
        self._deadline_us = 0

    def screen(self, output: Output, now_us: int) -> Requests:
        """Return the requests to send now."""
        core, shard_map, requests = self._core, self._core.shard_map, output.requests
        for endpoint in output.drops:
            self.closed(endpoint)
        if shard_map is None:
            return requests
        if not self._deadline_us and len(shard_map.hosts) > 1:
            return self._pass(requests)
        if not self._choice.conflict:
            members = {*core.listed_endpoints, *[host.endpoint for host in shard_map.hosts]}
            members.update([learner.endpoint for learner in core.learners])
            if self._choice.awaited <= members or 0 < self._deadline_us <= now_us:
                return self._pass(requests)
        self._withheld += [each for each in requests if _uses_keys(each[1])]
        if self._withheld:
            if not self._deadline_us:
                self._deadline_us = now_us + GREETING_WAIT_US_MAX
                core.dial_all_seeds()
                self._flush_soon()
            if self._choice.conflict:
                self._refuse(now_us)
            else:
                core.wake_at(self._deadline_us)
        return [each for each in requests if not _uses_keys(each[1])]

    def closed(self, endpoint: str) -> None:
        """Discard the requests for a connection that has ended. The core considers them lost."""
        self._withheld = [each for each in self._withheld if each[0] != endpoint]

    def _pass(self, requests: Requests) -> Requests:
        self.is_active, withheld, self._withheld = False, self._withheld, []
        return withheld + requests

    def _refuse(self, now_us: int) -> None:
        message = (
            "the endpoints belong to different clusters, as hosts do that were started without --peer "
            f"({self._choice.conflict}). Start the hosts as one cluster, or list only the endpoints of one, "
            "and open the router again"
        )
        withheld, self._withheld = self._withheld, []
        for endpoint, request in withheld:
            self._core.received(endpoint, ErrorReply(request.request_id, InvalidArgument(message)), now_us)
        self._flush_soon()
