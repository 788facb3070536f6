"""Identity guards without a disk."""

from itertools import count
from random import Random

from shardraft.host.identity.guard import IdentityGuard, JoinPolicy
from shardraft.host.identity.incarnations import KnownIncarnations
from shardraft.host.identity.record import IdentityRecord
from shardraft.shards.founding import FRESH, Directory

OURS = FRESH + b"a" * 15
OTHER = FRESH + b"b" * 15
_ids = count(1)


def member(
    host, founding_id=OURS, *, known_starts=None, record=None, generation=0, founders=(1, 2, 3), is_learner=False,
    **policy,
):  # fmt: skip
    """Return a host's identity guard, for ``record`` or a new directory. An empty ``founding_id`` makes it pending."""
    record = record or IdentityRecord(directory=Directory(next(_ids), generation), founding_id=founding_id)
    starts, allowed = KnownIncarnations(known_starts or {}), JoinPolicy(founders=founders, **policy)
    return IdentityGuard(
        host, record, allowed, starts, starts.check_start, lambda _: None, Random(next(_ids)), is_learner
    )
