"""Binds a router to the first cluster that it reaches (docs/protocol/identity.md, "Cluster identity")."""

from __future__ import annotations

from shardraft.errors import ErrorCode, ProtocolError
from shardraft.requests.error_texts import DIFFERENT_CLUSTER
from shardraft.shards.founding import describe_founding, is_complete, may_match


class FoundingPin:
    """The founding id that every host of this router must match, taken from the first host that presents one."""

    def __init__(self) -> None:
        self.founding_id = b""
        """The cluster's founding id; empty until a host has presented one of full length."""
        self.digest = 0
        self._seen = b""
        self._source = ""

    def check(self, endpoint: str, founding_id: bytes) -> bool:
        """Check a host's founding id against the one seen so far, and remember it.

        A host with data from before founding ids may present an incomplete id, which is compared as a prefix. Returns
        whether this is the first complete id. Raises ``ProtocolError`` for a host of another cluster.
        """
        if endpoint == self._source and not self.founding_id:
            # Forget the incomplete id that this same host presented earlier. The host may have been upgraded since, and
            # have learned a different id from its peers.
            self._seen = b""
        if not may_match(self._seen, founding_id):
            raise ProtocolError(
                ErrorCode.PERMISSION_DENIED,
                f"it belongs to a {DIFFERENT_CLUSTER} ({describe_founding(founding_id)}) than {self._source} "
                f"({describe_founding(self._seen)}): check the addresses and forwarded ports",
            )
        if len(founding_id) <= len(self._seen):
            return False
        self._seen, self._source = founding_id, endpoint
        if is_complete(founding_id):
            self.founding_id, self.digest = founding_id, digest_of(founding_id)
        return bool(self.founding_id)


def digest_of(founding_id: bytes) -> int:
    """Return the digest of ``founding_id`` that tokens contain; 0 if the id is unknown."""
    return 1 + int.from_bytes(founding_id[-4:], "little") if founding_id else 0


def digests_differ(one: int, other: int) -> bool:
    """Returns whether both digests are known (not 0) and differ."""
    return one != 0 and other != 0 and one != other
