"""Keeps a restored cluster apart from the former one, and tells each side of the other (docs/protocol/tree.md)."""

from __future__ import annotations

from typing import Final

from shardraft.errors import ErrorCode, ProtocolError, Unavailable
from shardraft.host.host import Host
from shardraft.requests import ErrorReply
from shardraft.requests.admin import STRANDED, STRANDED_REMEDY
from shardraft.requests.error_texts import LEARNER_STRANDED, RESTORED_FROM_BACKUP, STRANDED_ENDPOINT, THIS_IS_CLUSTER
from shardraft.server.telemetry import Telemetry
from shardraft.shards.founding import may_match
from shardraft.storage.log.clock import now_us
from shardraft.transport.connection import Connection
from shardraft.types import Identity, Upstream
from shardraft.wire.client import encode_reply
from shardraft.wire.hello import Hello, Role

_REMEDIES: Final = {
    Role.CLIENT: "open a new client (restart the program) with this cluster's endpoints, and read cached data again",
    Role.PEER: "stop the host, and start it on a directory that shardraft restore made with this cluster's --ticket",
    Role.LEARNER: "save any newer data with `shardraft backup FILE --stale --endpoint LEARNER`, "
    "stop the learner, and start it on an empty data directory",
}


class AfterRestore:
    """The refusals of a restored cluster, and the refusals and notices of a stranded learner."""

    def __init__(self, host: Host, identity: Identity) -> None:
        self._host = host
        self._identity = identity
        self.clients: dict[Connection, bool] = {}
        """The clients, each with whether it has had a notice since this learner became stranded."""
        self._was_stranded = False

    @property
    def is_stranded(self) -> bool:
        return self._host.tier > 0 and self._host.tree.upstream is Upstream.STRANDED

    def check(self, hello: Hello, *, is_restored: bool) -> None:
        """Raise ``ProtocolError``, with advice, if a restore is the reason not to admit ``hello``."""
        ours = self._identity.cluster_id
        if hello.cluster_id in (b"", ours):
            if hello.role is Role.LEARNER and is_restored:
                self._host.tree.refused_learners.remove(hello.host)
            if hello.role is Role.LEARNER and self._host.tier and not hello.cluster_id:
                self._check_empty_learner()
        elif self.is_stranded:
            # This cluster may come from an earlier restore, and must not pose as the successor of the other.
            text = f"{THIS_IS_CLUSTER} {ours.hex()}, and its learner {self._identity.host} {STRANDED}"
            raise ProtocolError(ErrorCode.PERMISSION_DENIED, STRANDED_ENDPOINT if hello.role is Role.CLIENT else text)
        elif is_restored:
            if hello.role is Role.LEARNER:
                self._host.tree.refused_learners.add(hello.host, now_us())
            raise ProtocolError(
                ErrorCode.PERMISSION_DENIED,
                f"{THIS_IS_CLUSTER} {ours.hex()}{RESTORED_FROM_BACKUP}{hello.cluster_id.hex()}: "
                f"unless the address is wrong, {_REMEDIES[hello.role]}",
            )

    def check_client(self, hello: Hello, founding_id: bytes) -> None:
        """Name the cause to a router that has chosen another cluster, but does not know that cluster's id yet."""
        if self.is_stranded and not may_match(founding_id, hello.founding_id):
            raise ProtocolError(ErrorCode.PERMISSION_DENIED, STRANDED_ENDPOINT)

    def _check_empty_learner(self) -> None:
        """Keep an empty learner from adopting the former cluster's id. It retries after this refusal."""
        learner, name = self._host.tree.learner, f"learner {self._identity.host}"
        if learner is not None and learner.upstream.was_stranded:
            text = (
                f"a restore has stranded {name}; an empty learner waits until it is emptied too, or its cluster returns"
            )
            raise ProtocolError(ErrorCode.UNAVAILABLE, text)
        if learner is not None and learner.upstream.is_undecided(now_us()):
            text = f"{name} has just restarted and is searching for its cluster; an empty learner waits for the result"
            raise ProtocolError(ErrorCode.UNAVAILABLE, text)

    def poll(self, telemetry: Telemetry) -> None:
        """Log when this learner becomes or ceases to be stranded, and notify its clients. Called once a second."""
        was_stranded, self._was_stranded = self._was_stranded, self.is_stranded
        if self.is_stranded:
            if not was_stranded:
                telemetry.warn("stranded", reason=f"this learner {STRANDED}; {STRANDED_REMEDY}")
            notice = encode_reply(ErrorReply(0, Unavailable(LEARNER_STRANDED)))
            for connection in [each for each, is_notified in self.clients.items() if not is_notified]:
                self.clients[connection] = connection.send(notice)
        elif was_stranded:
            telemetry.log("no-longer-stranded")
            self.clients = dict.fromkeys(self.clients, False)
