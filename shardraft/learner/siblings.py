"""Finds other learners that are current while this one is not (docs/protocol/tree.md, "Substitute parents").

The result gives the learner a source of last resort, and tells its watchers whether another learner may serve them.
In this package, a sibling is a candidate for a substitute parent, and not another process of the same machine.
"""

from __future__ import annotations

from typing import Final

from shardraft.learner.parents import Parents
from shardraft.learner.sources import Sources
from shardraft.shards.directory import DIRECTORY_ENTRIES_MAX, Directory
from shardraft.shards.parts import part_ids
from shardraft.types import NEVER_US, HostId

ROUND_US: Final = 3_000_000
"""The interval between two rounds. Each asks the next sibling in turn.

The first round waits as long. By then an ordinary failover has ended, and in an outage the siblings know of it too.
"""
ALONE_ROUNDS_MIN: Final = 2
"""After an outage, learners recover a few seconds apart. So one round must not send the watchers away.

After a round without an answer, or with one from a current sibling, the learner also asks the one that answered last.
"""
DEPARTED_US_MAX: Final = 30_000_000
"""A learner that left the directory at most this long before the path was lost still counts as a sibling.

The directory of a host that is being cut off first loses exactly those learners that have found a better parent.
"""


class Siblings:
    """Reads the hellos of the other learners in the directory, as their guest."""

    def __init__(self, host: HostId, parts: int, parents: Parents, sources: Sources) -> None:
        self._own = {host, *part_ids(host, parts)}
        self._parents = parents
        self._sources = sources
        self._directory = Directory(())
        """The last directory that this learner had. A parent that has restarted without a path offers none."""
        self._departed_us: dict[str, int] = {}
        """When each endpoint left the directory, oldest first. It has at most ``DIRECTORY_ENTRIES_MAX`` entries."""
        self._turn = host
        self._next_round_us = NEVER_US
        """``NEVER_US`` while every shard has a path to the voters."""
        self._awaited: list[str] = []
        """The endpoints of this round whose hellos have not arrived."""
        self._witness = ""
        """The endpoint that answered last. One that has a path to the voters takes precedence."""
        self._is_unanswered = False
        self._has_seen_path = False
        self._alone_rounds = 0

    @property
    def is_alone(self) -> bool:
        """Whether this learner is cut off, and either reaches no sibling or one that is not cut off."""
        return self._directory.is_outdated and self._alone_rounds >= ALONE_ROUNDS_MIN

    def is_only_sibling(self, endpoint: str) -> bool:
        """Returns whether this learner knows ``endpoint`` only from the directory, which is merely a hint."""
        is_known = endpoint in self._departed_us or endpoint in self._listed()
        return is_known and not self._parents.is_candidate(endpoint)

    def ask(self, directory: Directory | None, now_us: int) -> int:
        """Begin a round if some shard has no path to the voters, and a round is due. Returns when the next one is."""
        if directory is not None and directory is not self._directory:
            self._adopt(directory, now_us)
        if not self._sources.lacks_path:
            self._next_round_us, self._alone_rounds, self._parents.siblings = NEVER_US, 0, ()
            self._is_unanswered = self._has_seen_path = False
            self._awaited = []
        elif self._next_round_us == NEVER_US:
            self._next_round_us = now_us + ROUND_US
            self._departed_us = {each: at for each, at in self._departed_us.items() if now_us - at <= DEPARTED_US_MAX}
        elif now_us >= self._next_round_us:
            self._next_round_us = now_us + ROUND_US
            self._alone_rounds = self._alone_rounds + 1 if self._has_seen_path or self._is_unanswered else 0
            self._begin_round(now_us)
        return self._next_round_us

    def _adopt(self, directory: Directory, now_us: int) -> None:
        known = [*self._departed_us.items(), *[(endpoint, now_us) for endpoint in self._listed()]]
        self._directory = directory
        listed = set(self._listed())
        self._departed_us = dict([each for each in known if each[0] not in listed][-DIRECTORY_ENTRIES_MAX:])

    def _listed(self) -> list[str]:
        return [entry.endpoint for entry in self._directory.entries if entry.host not in self._own]

    def _begin_round(self, now_us: int) -> None:
        others = [*self._listed(), *self._departed_us]
        self._is_unanswered, self._has_seen_path = bool(others), False
        self._turn += 1
        self._awaited = [others[self._turn % len(others)]] if others else []
        # Each hello costs both learners a handshake, so the witness is asked only to confirm or refute a suspicion.
        if self._alone_rounds and self._witness in others and self._witness not in self._awaited:
            self._awaited.append(self._witness)
        for endpoint in self._awaited:
            if self._parents.reach((endpoint,), set(), 0, now_us, True).link is not None:
                self._sources.due_us = 0  # No hello will arrive on a link that is already open.

    def collect(self) -> None:
        """Record the hellos that have arrived, and close the links that were only needed for them."""
        for endpoint in self._awaited.copy():
            link = self._parents.link_at(endpoint)
            if link is None or link.hello is None:
                continue
            self._awaited.remove(endpoint)
            if not self._has_seen_path:
                self._witness, self._is_unanswered, self._has_seen_path = endpoint, False, link.is_current
            if link.is_current:
                self._parents.add_siblings((endpoint,))
            if link.is_guest and link.connection not in self._sources.needed_connections():
                self._parents.release(link)
