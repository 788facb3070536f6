"""Makes a new router choose the cluster of a stranded learner last, and warns if a router stays on that cluster."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shardraft.errors import ErrorCode
from shardraft.requests.admin import STRANDED
from shardraft.requests.error_texts import is_from_restored_cluster
from shardraft.wire.hello import HelloRefused, HelloReply
from shardraft_router.core import RouterCore
from shardraft_router.runtime.dispatcher import now_us

OVERLOADED_WAIT_US_MAX: Final = 10_000_000
"""How long a new router prefers an overloaded seed to a stranded learner. All programs may restart at once."""
WARNING_INTERVAL_US: Final = 600_000_000
"""The shortest time between two warnings with the same cause."""


class ClusterChoice:
    """Hides a new router's connections to stranded learners from the core, until the other seeds have answered."""

    def __init__(self, core: RouterCore, warn: Callable[[str], None]) -> None:
        self._core = core
        self._warn = warn
        self._deferred: dict[str, HelloReply] = {}
        """The hello replies of the stranded learners whose connections the core does not know yet."""
        self._held: set[str] = set()
        """The endpoints in ``_deferred`` whose connections are ready to send."""
        self._awaited = set(core.seeds)
        """The seeds that have neither answered nor failed."""
        self._overloaded_until_us: dict[str, int] = {}
        self._next_warning_us: dict[str, int] = {}

    @property
    def _is_open(self) -> bool:
        return bool(self._awaited) and not self._core.founding_id and self._core.shard_map is None

    def accepted(self, endpoint: str, reply: HelloReply) -> None:
        """Bind the router to the cluster of ``reply``, or defer that. Raises ``ProtocolError`` for another cluster."""
        self._awaited.discard(endpoint)
        self._forget(endpoint)
        if reply.is_stranded and self._is_open:
            self._deferred[endpoint] = reply
            return
        self._core.check_founding(endpoint, reply.founding_id)
        if reply.is_stranded:
            self.warn_of_stranded(endpoint)

    def holds(self, endpoint: str) -> bool:
        """Record that the connection to ``endpoint`` is ready, and return whether it must wait for ``next_due``."""
        if endpoint in self._deferred:
            self._held.add(endpoint)
        return endpoint in self._held

    def _forget(self, endpoint: str) -> None:
        self._deferred.pop(endpoint, None)
        self._held.discard(endpoint)

    def refused(self, endpoint: str, refusal: HelloRefused) -> None:
        if refusal.code is ErrorCode.OVERLOADED and endpoint in self._awaited:
            self._overloaded_until_us.setdefault(endpoint, now_us() + OVERLOADED_WAIT_US_MAX)
        elif is_from_restored_cluster(refusal.text):
            # The outage of this endpoint was logged when the former host stopped, and is not logged again.
            self._warn_rarely("refused", f"{endpoint} refuses this router: {refusal.text}")

    def closed(self, endpoint: str) -> None:
        """Record that a connection, or an attempt to connect, has ended."""
        self._forget(endpoint)
        if now_us() >= self._overloaded_until_us.get(endpoint, 0):
            self._awaited.discard(endpoint)

    def next_due(self) -> tuple[str, HelloReply] | None:
        """Return a deferred reply that must now be passed to ``accepted`` again, with its endpoint."""
        if not self._held or self._is_open:
            return None
        endpoint = min(self._held)
        return endpoint, self._deferred[endpoint]

    def warn_of_stranded(self, endpoint: str) -> None:
        if endpoint in self._deferred:
            return  # The router may still choose another cluster.
        self._warn_rarely(
            "stranded",
            f"the learner at {endpoint} {STRANDED}. This router stays on the former cluster: "
            "to use the restored one, restart the program with an endpoint of that cluster",
        )

    def _warn_rarely(self, cause: str, message: str) -> None:
        if now_us() >= self._next_warning_us.get(cause, 0):
            self._next_warning_us[cause] = now_us() + WARNING_INTERVAL_US
            self._warn(message)
