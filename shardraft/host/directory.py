"""Builds a voter host's directory from the learners below all voter hosts (docs/protocol/tree.md, "The directory")."""

from __future__ import annotations

from random import Random
from typing import Final

from shardraft.host.context import HostContext
from shardraft.learner.messages import DescendantAddress
from shardraft.shards.directory import (
    DIRECTORY_ENTRIES_MAX,
    ENDPOINT_CHARS_MAX,
    Directory,
    DirectoryEntry,
    DirectoryUpdate,
    outdated,
)
from shardraft.shards.parts import learner_id
from shardraft.types import NEVER_US, HostId, is_endpoint

PAUSE_US_MIN: Final = 100_000
PAUSE_US_PER_LEARNER: Final = 4_000
"""The pause between two rounds of updates grows with the tree, because each change is sent to all its learners.

It lasts between ``PAUSE_US_MIN`` and ``SAMPLE_US``.
"""
RESEND_US: Final = 1_000_000
"""An update is repeated at this interval until it is acknowledged."""
SAMPLE_US: Final = 5_000_000
"""How long one sample of a large tree is offered."""


class _Peer:
    def __init__(self) -> None:
        self.is_linked = False
        self.entries: tuple[DirectoryEntry, ...] | None = None
        """The learners below the peer. They outlast a link, because the peer may not notice that it broke."""
        self.received_version = 0
        self.acknowledged_version = 0
        self.resend_us = 0


class DirectoryBuilder:
    """Exchanges updates with the other voter hosts. ``turn`` must be called at ``deadline_us``."""

    def __init__(self, context: HostContext) -> None:
        self.directory: Directory | None = None
        """None until all linked hosts have sent their learners."""
        self.deadline_us = 0
        self.descendants: tuple[DescendantAddress, ...] = ()
        self._outbox = context.outbox
        self._random = Random(context.first_number + context.host)
        self._peers: dict[HostId, _Peer] = {}
        self._own = Directory(())
        self._version = context.first_number + 1
        self._pause_until_us = 0
        self._sample_until_us = 0

    def schedule(self) -> None:
        self.deadline_us = min(self.deadline_us, self._pause_until_us)

    def set_descendants(self, descendants: tuple[DescendantAddress, ...]) -> None:
        self.descendants = descendants
        self.schedule()

    def peer_connected(self, host: HostId) -> None:
        peer = self._peers.setdefault(host, _Peer())
        peer.is_linked = True
        # The peer may have restarted, even on an empty disk, from which it counts its versions anew.
        peer.received_version = peer.acknowledged_version = peer.resend_us = 0
        self.schedule()

    def peer_disconnected(self, host: HostId) -> None:
        if host in self._peers:
            self._peers[host].is_linked = False
            self.schedule()

    def received(self, host: HostId, update: DirectoryUpdate) -> None:
        peer = self._peers.get(host)
        if peer is None:
            return
        if update.directory is None:
            if update.version == self._version:
                peer.acknowledged_version = update.version
        elif update.version >= peer.received_version:
            peer.received_version, peer.entries = update.version, update.directory.entries
            self._outbox.to_host(host, DirectoryUpdate(update.version, None))
            self.schedule()

    def turn(self, voters: list[HostId], now_us: int) -> None:
        """Send the updates that are due, and rebuild ``directory``. ``voters`` are all hosts in the shard map."""
        self.deadline_us = NEVER_US
        self._peers = {host: peer for host, peer in self._peers.items() if peer.is_linked or host in voters}
        self._send_updates(now_us)
        linked = [peer for host, peer in self._peers.items() if peer.is_linked and host in voters]
        by_host = {entry.host: entry for peer in linked for entry in peer.entries or ()}
        by_host.update({entry.host: entry for entry in self._own.entries})
        self._pause_until_us = now_us + max(PAUSE_US_MIN, min(PAUSE_US_PER_LEARNER * len(by_host), SAMPLE_US))
        if 2 * (len(linked) + 1) <= len(voters):
            self.directory = outdated(self.directory)  # A new one would miss most learners.
        elif voters and all(peer.entries is not None for peer in linked):
            self._publish(list(by_host.values()), now_us)

    def _send_updates(self, now_us: int) -> None:
        usable = [
            each for each in self.descendants if len(each.endpoint) <= ENDPOINT_CHARS_MAX and is_endpoint(each.endpoint)
        ]
        own = Directory(tuple([DirectoryEntry(each.host, each.endpoint, each.tier, each.parts) for each in usable]))
        has_changed = own != self._own
        if has_changed:
            self._own, self._version = own, self._version + 1
        for host, peer in self._peers.items():
            if peer.is_linked and peer.acknowledged_version != self._version:
                if has_changed or now_us >= peer.resend_us:
                    peer.resend_us = now_us + RESEND_US
                    self._outbox.to_host(host, DirectoryUpdate(self._version, own))
                self.deadline_us = min(self.deadline_us, peer.resend_us)

    def _publish(self, entries: list[DirectoryEntry], now_us: int) -> None:
        is_sample = len(entries) > DIRECTORY_ENTRIES_MAX
        if not is_sample or self.directory is None or self.directory.is_outdated or now_us >= self._sample_until_us:
            chosen = self._sample(entries) if is_sample else entries
            self.directory = Directory(tuple(sorted(chosen, key=lambda entry: entry.host)), is_sample)
            self._sample_until_us = now_us + SAMPLE_US if is_sample else 0
        if is_sample:
            self.deadline_us = min(self.deadline_us, self._sample_until_us)

    def _sample(self, entries: list[DirectoryEntry]) -> list[DirectoryEntry]:
        """Choose whole learners, each with the same probability. Any part of the last one reveals its other parts."""
        learners: dict[HostId, list[DirectoryEntry]] = {}
        for entry in entries:
            learners.setdefault(learner_id(entry.host, entry.parts), []).append(entry)
        chosen = self._random.sample(list(learners.values()), min(len(learners), DIRECTORY_ENTRIES_MAX))
        return [entry for parts in chosen for entry in parts][:DIRECTORY_ENTRIES_MAX]
