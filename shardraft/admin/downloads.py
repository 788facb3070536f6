"""Downloads the snapshots of a backup, and resumes after broken connections (docs/protocol/backups.md)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from shardraft.admin.cut import CutPoint
from shardraft.admin.inventory import Inventory, Node, fetch_chunks
from shardraft.admin.procedure import Outcome, Procedure, Receive, Send, Sleep, now, request_one
from shardraft.errors import Conflict, ShardraftError, Unavailable
from shardraft.reporting import line_of
from shardraft.requests.recovery import RESUME_US_MAX, FetchRequest, PauseRequest, PinRequest, RecoveryReply
from shardraft.types import NO_HOST, HostId, Index, ShardId

SOURCE_WAIT_US_MAX: Final = 3_000_000
"""How long a download waits for its source while other hosts answer. After a break, hosts return in any order."""
RESUMPTIONS_MAX: Final = 8
"""A download fails if it has resumed this many times without receiving a chunk."""

_KEEPALIVE_US: Final = RESUME_US_MAX // 6
_PROBE_US: Final = 2_000_000
_RETRY_US: Final = 200_000


class Disconnected(Exception):
    """Raised if no host has answered in time after a break. Neither another replica nor another attempt can help."""


class Downloads:
    """The downloads of one attempt of a backup. ``cut`` has its pinned snapshots, if there are any."""

    def __init__(self, found: Inventory, cut: Mapping[ShardId, CutPoint], wait_us: int, *, stale: bool = False) -> None:
        self._wait_us = wait_us
        """How long to wait for any host after a break."""
        self._nodes = dict(found.nodes)
        self._hosts = list(found.nodes) if stale or not found.hosts else found.hosts
        """The processes whose answer shows that the backup can continue. A stale backup needs only a learner."""
        self._pinned = {point.pinned_on: point.fetch_id for point in cut.values()}
        self._unsaved = {shard: point.pinned_on for shard, point in cut.items()}
        """The host of each pinned snapshot that is still needed."""
        self.fetch_ids = dict(self._pinned)
        """The id of each source's snapshots, or 0 if it has none."""
        self._errors: dict[HostId, str] = {}
        """Why each source has failed, if it has sent nothing since. No download waits for such a source again."""
        self.broken_us = 0
        """When a connection was last found broken, or 0."""
        self._keepalive_us = 0

    def download(
        self,
        node: Node,
        shard: ShardId,
        index_min: Index,
        check: Callable[[RecoveryReply], None],
        write: Callable[[bytes], Procedure[None]],
    ) -> Procedure[None]:
        """Pass each chunk of a snapshot to ``write`` once. ``check`` may reject the snapshot by its first reply."""
        self._nodes[node.host] = node
        first = None
        received = resumptions = 0

        def take(number: int, chunk: bytes) -> Procedure[None]:
            nonlocal received, resumptions
            yield from write(chunk)
            received, resumptions = number + 1, 0
            yield from self._keep_alive()

        while True:
            try:
                if first is None:
                    first = yield from self._fetch_first(node, shard, index_min)
                    check(first)
                    yield from take(0, first.data)
                yield from fetch_chunks(node.endpoint, shard, first, received, take)
                break
            except ShardraftError as error:
                resumptions += 1
                may_resume = isinstance(error, Unavailable) and resumptions <= RESUMPTIONS_MAX
                if not (may_resume and (yield from self.reconnect(node.host))):
                    self._errors[node.host] = line_of(error)
                    raise
        self._unsaved.pop(shard, None)
        if first.fetch_id and node.host not in self._unsaved.values():
            self.fetch_ids[node.host] = 0
            yield Send(node.endpoint, PinRequest(0))  # The source cannot know that its last chunk has arrived.

    def _fetch_first(self, node: Node, shard: ShardId, index_min: Index) -> Procedure[RecoveryReply]:
        fetch_id = self.fetch_ids.get(node.host, 0)
        request = FetchRequest(0, shard, 0, index_min, is_resumable=True, fetch_id=fetch_id)
        first = yield from request_one(node.endpoint, request, RecoveryReply)
        self.fetch_ids[node.host] = first.fetch_id
        self._errors.pop(node.host, None)
        return first

    def _keep_alive(self) -> Procedure[None]:
        """Keep the pinned snapshots from expiring, and move them to new connections if theirs have broken.

        The replies are not awaited, so that a frozen host does not stall the download from another.
        """
        if not self._pinned or (now_us := (yield from now())) < self._keepalive_us:
            return
        self._keepalive_us = now_us + _KEEPALIVE_US
        for host, fetch_id in self._pinned.items():
            yield Send(self._nodes[host].endpoint, PauseRequest(0, fetch_id=fetch_id))

    def reconnect(self, source: HostId = NO_HOST) -> Procedure[bool]:
        """Wait until a host answers, and return whether the download from ``source`` can resume.

        If other hosts answer and ``source`` does not, it is dead. If none answers, the client's own link is down.
        """
        is_resumable = bool(self.fetch_ids.get(source)) and source not in self._errors
        fetch_ids = dict.fromkeys(self._hosts, 0) | self.fetch_ids
        now_us = self.broken_us = yield from now()
        deadline_us = now_us + self._wait_us
        source_deadline_us, source_wait_us = 0, min(SOURCE_WAIT_US_MAX, self._wait_us)
        self._keepalive_us = 0
        while True:
            outcomes = yield from self._probe(fetch_ids)
            answered = [host for host, outcome in outcomes.items() if _is_answer(outcome)]
            if source in answered or (answered and not is_resumable):
                return is_resumable and isinstance(outcomes[source], RecoveryReply)
            source_deadline_us = (source_deadline_us or now_us + source_wait_us) if answered else 0
            now_us = yield Sleep(_RETRY_US)
            if answered and now_us >= source_deadline_us:
                return False
            if not answered and now_us >= deadline_us:
                if learners := [host for host in self._nodes if host not in fetch_ids]:  # They may have the same data.
                    self._hosts = list(self._nodes)
                    fetch_ids |= dict.fromkeys(learners, 0)
                    continue
                causes = "; ".join(f"{self._nodes[host].name}: {each}" for host, each in outcomes.items())
                raise Disconnected(
                    f"the connection broke, and no host can be reached after {self._wait_us / 1e6:g} s "
                    f"({causes}): check the network and the hosts, and repeat the backup"
                )

    def _probe(self, fetch_ids: dict[HostId, int]) -> Procedure[dict[HostId, Outcome]]:
        """Ask each host to move its snapshots to the current connection. Without an id, this only tests the host."""
        deadline_us = (yield from now()) + min(_PROBE_US, self._wait_us)
        sent = []
        for host, fetch_id in fetch_ids.items():
            sent.append(Send(self._nodes[host].endpoint, PauseRequest(0, fetch_id=fetch_id), deadline_us))
            yield sent[-1]
        return dict(zip(fetch_ids, (yield Receive(sent)), strict=True))

    def cause_of_loss(self, host: HostId) -> Procedure[str]:
        """Return why the snapshots that ``host`` has pinned cannot be downloaded."""
        name, fetch_id = self._nodes[host].name, self._pinned[host]
        if fetch_id != self.fetch_ids[host] and self._errors and host not in self._errors:
            # A host drops its pinned snapshots when it takes over a shard from a source that has failed.
            return "; ".join(f"{self._nodes[each].name}: {error}" for each, error in self._errors.items())
        outcome = (yield from self._probe({host: fetch_id}))[host]
        if isinstance(outcome, ShardraftError):
            return f"{name}: {line_of(outcome)}"
        return f"{name}: {self._errors.get(host, 'it was unreachable')}"


def _is_answer(outcome: Outcome) -> bool:
    return isinstance(outcome, RecoveryReply | Conflict)
