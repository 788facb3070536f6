"""The token of a watch. It has only revisions and ranges of keys, so it does not depend on the shard map."""

import attrs


@attrs.frozen
class Part:
    """The revisions ``first`` to ``last`` in ``span``."""

    span: range
    first: int
    last: int


@attrs.frozen
class Token:
    position: dict
    """For each watched key, the revision up to which all changes were delivered. The product stores it by range."""
    delivered: tuple = ()
    """The parts that were delivered above the position."""
    group_end: dict = attrs.Factory(dict)
    """Only inside a group: the position that includes the rest of the group."""

    def has(self, key, revision):
        return revision <= self.position[key] or any(
            key in part.span and part.first <= revision <= part.last for part in self.delivered
        )
