"""Makes a new router choose the cluster of a stranded learner last, and warns if a router stays on that cluster."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shardraft.errors import ErrorCode, ProtocolError
from shardraft.requests.admin import STRANDED
from shardraft.requests.error_texts import STRANDED_ENDPOINT
from shardraft.wire.errors import is_from_restored_cluster
from shardraft.wire.hello import HelloRefused, HelloReply
from shardraft_router.core import RouterCore
from shardraft_router.runtime.dispatcher import now_us

STRANDED_WAIT_US_MAX: Final = 5_000_000
"""How long a new router prefers a slow or overloaded seed to a stranded learner. All programs may restart at once."""
CUT_OFF_WAIT_US_MAX: Final = 300_000
"""The same for a cut-off learner, which may not have noticed a restore yet. Programs wait for this in an outage too."""
WARNING_INTERVAL_US: Final = 600_000_000
"""The shortest time between two warnings with the same cause."""


class ClusterChoice:
    """Hides a new router's connections to cut-off learners from the core, until the other seeds have answered."""

    def __init__(self, core: RouterCore, warn: Callable[[str], None], timeout_seconds: float) -> None:
        self._wait_us_max = round(timeout_seconds * 1e6) // 2
        """Leaves the first call enough time to read from the learner."""
        self._first_deferred_us = 0
        self._deadline_us = 0
        self._core = core
        self._warn = warn
        self._deferred: dict[str, HelloReply] = {}
        """The hello replies of the cut-off learners whose connections the core does not know yet."""
        self.held: set[str] = set()
        """The endpoints in ``_deferred`` whose connections are ready to send."""
        self.awaited = set(core.seeds)
        """The seeds that have neither answered nor failed."""
        self.conflict = ""
        """Names a seed of another cluster, if one has answered. A learner from before a restore does not count."""
        self._overloaded: set[str] = set()
        self._next_warning_us: dict[str, int] = {}

    @property
    def _is_open(self) -> bool:
        return bool(self.awaited) and not self._core.founding_id and self._core.shard_map is None

    def accepted(self, endpoint: str, reply: HelloReply) -> None:
        """Bind the router to the cluster of ``reply``, or defer that. Raises ``ProtocolError`` for another cluster."""
        self.awaited.discard(endpoint)
        self._forget(endpoint)
        if (reply.is_stranded or reply.is_cut_off) and self._is_open:
            self._first_deferred_us = self._first_deferred_us or now_us()
            wait_us = min(STRANDED_WAIT_US_MAX if reply.is_stranded else CUT_OFF_WAIT_US_MAX, self._wait_us_max)
            self._deadline_us = max(self._deadline_us, self._first_deferred_us + wait_us)
            self._deferred[endpoint] = reply
            self._core.dial_all_seeds()  # Otherwise the wait could end before a restored host is dialed.
            return
        try:
            self._core.check_founding(endpoint, reply.founding_id)
        except ProtocolError as error:
            if reply.is_stranded:  # The usual advice, to check the address, would mislead.
                raise ProtocolError(error.code, STRANDED_ENDPOINT) from None
            if not reply.is_cut_off and endpoint in self._core.seeds:
                self.conflict = f"{endpoint}: {error}"
            raise
        if reply.is_stranded:
            self.warn_of_stranded(endpoint)

    def holds(self, endpoint: str) -> bool:
        """Record that the connection to ``endpoint`` is ready, and return whether it must wait for ``next_due``."""
        if endpoint in self._deferred:
            self.held.add(endpoint)
        return endpoint in self.held

    def _forget(self, endpoint: str) -> None:
        self._deferred.pop(endpoint, None)
        self.held.discard(endpoint)

    def refused(self, endpoint: str, refusal: HelloRefused) -> None:
        if refusal.code is ErrorCode.OVERLOADED and endpoint in self.awaited:
            self._overloaded.add(endpoint)
        elif is_from_restored_cluster(refusal.text):
            # The outage of this endpoint was logged when the former host stopped, and is not logged again.
            self._warn_rarely("refused", f"{endpoint} refuses this router: {refusal.text}")

    def closed(self, endpoint: str) -> None:
        """Record that a connection, or an attempt to connect, has ended."""
        self._forget(endpoint)
        if endpoint not in self._overloaded:
            self.awaited.discard(endpoint)

    def next_due(self) -> tuple[str, HelloReply] | None:
        """Return a deferred reply that must now be passed to ``accepted`` again, with its endpoint."""
        if not self.held:
            return None
        if self._is_open and now_us() < self._deadline_us:
            self._core.wake_at(self._deadline_us)
            return None
        self.awaited.clear()
        endpoint = min(self.held, key=lambda each: self._deferred[each].is_stranded)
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
