"""Errors that stop one local copy of a machine. Hosts never send them."""

from __future__ import annotations

from shardraft.errors import ErrorCode, ShardraftError


class Diverged(ShardraftError):
    """This copy of a machine disagrees with another copy or with the stored log.

    See docs/integrations/machines.md, "Repair".
    """

    code = ErrorCode.CONFLICT


class Outdated(ShardraftError):
    """A machine's log or snapshot needs a newer version of this program. Other copies are not affected."""

    code = ErrorCode.UNIMPLEMENTED
