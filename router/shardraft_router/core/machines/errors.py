"""The errors of machines. Hosts never send them."""

from __future__ import annotations

from shardraft.errors import ErrorCode, ShardraftError


class Diverged(ShardraftError):
    """This copy of a machine disagrees with another copy or with the stored log, or its class has changed.

    See docs/integrations/machines.md, "Repair".
    """

    code = ErrorCode.CONFLICT


class Outdated(ShardraftError):
    """A machine's log or snapshot needs another version of this program. Other copies are not affected."""

    code = ErrorCode.UNIMPLEMENTED


class CallIdReused(ShardraftError, RuntimeError):
    """A call has the ``call_id`` of another command.

    It is no ``ValueError``, because callers would take that for a refusal by their own command.
    """

    code = ErrorCode.INVALID_ARGUMENT
