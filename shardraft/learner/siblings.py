"""Finds out whether a learner is cut off alone, or with all others (docs/protocol/tree.md, "Cut off alone").

One learner asks on behalf of all its watchers. Otherwise each of them would dial other learners throughout an outage.
"""

from __future__ import annotations

from typing import Final

from shardraft.learner.parents import Parents
from shardraft.learner.sources import Sources
from shardraft.shards.directory import Directory
from shardraft.shards.parts import part_ids
from shardraft.types import HostId

ROUND_US: Final = 3_000_000
"""The interval between two rounds. Each asks the next sibling in turn."""
ALONE_ROUNDS_MIN: Final = 2
"""After an outage, learners recover a few seconds apart. So one round must not send the watchers away."""


class Siblings:
    """Reads the hellos of the other learners in the directory, as their guest."""

    def __init__(self, host: HostId, parts: int, parents: Parents, sources: Sources) -> None:
        self._own = {host, *part_ids(host, parts)}
        self._parents = parents
        self._sources = sources
        self._turn = host
        self._began_us = -2 * ROUND_US
        self._awaited: list[str] = []
        """The endpoints of this round whose hellos have not arrived."""
        self._witness = ""
        """The endpoint that answered last. One that has a path to the voters takes precedence."""
        self._has_answer = False
        self._has_seen_path = False
        self._alone_rounds = 0

    def is_alone(self, directory: Directory | None, now_us: int) -> bool:
        """Returns whether this learner is cut off, and either reaches no sibling or one that is not cut off.

        Call this at least once per ``ROUND_US`` while the answer matters, because only these calls start rounds.
        """
        if directory is None or not directory.is_outdated:
            return False
        if now_us >= self._began_us + ROUND_US:
            others = [entry.endpoint for entry in directory.entries if entry.host not in self._own]
            is_recent = now_us < self._began_us + 2 * ROUND_US
            was_alone = bool(others) and is_recent and (self._has_seen_path or not self._has_answer)
            self._alone_rounds = self._alone_rounds + 1 if was_alone else 0
            self._begin_round(others, now_us)
        return self._alone_rounds >= ALONE_ROUNDS_MIN

    def _begin_round(self, others: list[str], now_us: int) -> None:
        self._began_us, self._has_answer, self._has_seen_path = now_us, False, False
        self._turn += 1
        self._awaited = [others[self._turn % len(others)]] if others else []
        # Each hello costs both learners a handshake, so the witness is asked only to confirm or refute a suspicion.
        if self._alone_rounds and self._witness in others and self._witness not in self._awaited:
            self._awaited.append(self._witness)
        for endpoint in self._awaited:
            self._parents.reach((endpoint,), set(), 0, now_us, True)
        self._sources.due_us = 0

    def collect(self) -> None:
        """Record the hellos that have arrived, and close the links that were only needed for them."""
        for endpoint in self._awaited.copy():
            link = self._parents.link_at(endpoint)
            if link is None or link.hello is None:
                continue
            self._awaited.remove(endpoint)
            if not self._has_seen_path:
                directory = link.hello.directory
                self._witness, self._has_answer = endpoint, True
                self._has_seen_path = directory is not None and not directory.is_outdated
            if link.is_guest and link.connection not in self._sources.needed_connections():
                self._parents.release(link)
