"""How a request is declared. The codecs, the role check and the router all read these declarations."""

from __future__ import annotations

from enum import Enum

import attrs


class Right(Enum):
    """A permission that a certificate's role grants. The value completes the sentence "may not ..."."""

    MAP = "ask for the shard map"
    READ = "read"
    WRITE = "write"
    PLAN = "read host reports or move replicas"
    ADMINISTER = "administer"
    COPY = "back up or recover whole shards"
    VOTE = "speak as a voter host"
    FOLLOW = "follow as a learner"


@attrs.frozen(slots=True)
class RequestKind:
    """One row of the request table.

    ``name`` is the member of the ``Request`` union in ``schema/client.capnp``. The member of ``Reply`` has the same
    name, unless an earlier row already uses the ``reply`` class. ``other_replies`` lists further possible replies.
    """

    name: str
    request: type
    reply: type
    right: Right
    other_replies: tuple[type, ...] = ()
