"""The token of a watch. It has only revisions and ranges of keys, so it does not depend on the shard map."""

import attrs


@attrs.frozen
class Run:
    """The revisions ``first`` to ``last`` in ``span``."""

    span: range
    first: int
    last: int

    def has(self, key, revision):
        return key in self.span and self.first <= revision <= self.last


@attrs.frozen
class Token:
    position: dict
    """For each watched key, the revision up to which all changes were delivered. The product stores it by range."""
    delivered: tuple = ()
    """The parts that were delivered above the position."""
    rest: tuple = ()
    """Only inside a group: the runs that complete it."""

    def has(self, key, revision):
        return revision <= self.position[key] or any(run.has(key, revision) for run in self.delivered)

    def after(self, runs, rest=()):
        """Return the token of a watch that has also delivered ``runs``."""
        position, runs = dict(self.position), sorted([*self.delivered, *runs], key=lambda run: run.first)
        for run in runs:
            position |= {key: run.last for key, revision in position.items() if run.has(key, revision + 1)}
        above = [run for run in runs if any(position[key] < run.last for key in position.keys() & run.span)]
        return Token(position, tuple(dict.fromkeys(above)), tuple(rest))
