"""Under overload, limits how many scans and counts a router starts at once.

A page of an ordered scan goes to several hosts. If each lane chose its pages alone, the hosts would work on parts of
different pages, and finish few of them. So all lanes share one backoff, and a page starts as a whole.
A page that needs only one shard is exempt, unless that shard's leader is one of the overloaded hosts.
"""

from __future__ import annotations

from random import Random
from typing import Final

from shardraft.errors import ShardraftError
from shardraft.types import NEVER_US, HostId
from shardraft_router.core.calls import Call, Group, PageCall
from shardraft_router.core.overload import Backoff

EXPIRING_US: Final = 100_000
"""A first page with less time left is *expiring*. This is far more than a host needs to call a request late."""
_EXPIRING_SHARE: Final = 1 / 5
"""A page with a short timeout is expiring only for this share of it, so that it first gets its turn."""


def postpone_expiring(pages: list[PageCall], now_us: int) -> None:
    """Move the expiring first pages from the front of a lane's queue to its end.

    In a long queue, each page would otherwise be sent just before its deadline. None would succeed, and the host would
    end each one too soon to notice its overload. So no refusal would start the backoff.
    """
    for call in reversed(pages):  # The new pages are at the end.
        if call.expiring_us != NEVER_US:
            break
        call.expiring_us = call.deadline_us - min(EXPIRING_US, int((call.deadline_us - now_us) * _EXPIRING_SHARE))
    for position, call in enumerate(pages):
        if not call.done and (call.continues or now_us <= call.expiring_us):
            if position:
                pages += pages[:position]
                del pages[:position]
            return


class PageStarts:
    """The backoff for the first pages of linearizable scans."""

    def __init__(self, random: Random) -> None:
        self.backoff = Backoff(random)
        self._started_us = 0
        self.has_changed = False
        """Whether a page has started since the lanes were last scheduled."""
        self._started: dict[Call, None] = {}
        """The pages that were started during the backoff, and not refused since. Some may be done."""
        self._hosts: set[HostId] = set()
        """The hosts that have refused pages, or kept answering them late, during this backoff."""

    def is_overloaded(self, host: HostId) -> bool:
        return host in self._hosts

    def applies_to(self, call: PageCall, leader: HostId) -> bool:
        whole = call.whole
        return leader in self._hosts or (self.backoff.is_active and isinstance(whole, Group) and len(whole.parts) > 1)

    def choose(self, pages: list[PageCall], leader: HostId, now_us: int) -> int:
        """Return the position of the page to send to ``leader`` next, or -1 if all must wait."""
        for position, call in enumerate(pages):
            if call.done or call.continues or call.whole in self._started or not self.applies_to(call, leader):
                return position
        self._started = {page: None for page in self._started if not page.done}
        if now_us == self._started_us and self.backoff.is_pausing:
            return -1  # Unlike reads of keys, pages share no work, so a pause admits only one.
        chosen = self.backoff.choose([call.whole for call in pages], len(self._started), now_us)
        if not chosen:
            return -1
        self._started[chosen[0]], self._started_us, self.has_changed = None, now_us, True
        return [call.whole for call in pages].index(chosen[0])

    def answers_late(self, host: HostId, in_flight: int, now_us: int) -> None:
        """Record that ``host`` keeps answering pages after their deadlines, with ``in_flight`` of them in flight."""
        self._hosts.add(host)
        if not self.backoff.is_active:
            self.backoff.begin(in_flight, now_us)

    def refused(
        self, call: PageCall, host: HostId, error: ShardraftError, in_flight: int, sent_us: int, now_us: int
    ) -> None:
        """Record that ``host`` has refused ``call``, while ``in_flight`` pages of its lane were in flight."""
        self._hosts.add(host)
        self.backoff.refused(error, [call.whole], max(in_flight, len(self._started)), sent_us, now_us)
        self._started.pop(call.whole, None)

    def answered(self, call: PageCall, now_us: int) -> None:
        """Record that ``call`` was answered. A page counts once, when its last part is done."""
        whole = call.whole
        if whole.done and whole in self._started:
            del self._started[whole]
            self.backoff.answered(now_us)

    def end_if_calm(self, now_us: int) -> None:
        self.backoff.end_if_calm(now_us)
        if not self.backoff.is_active:
            self._started.clear()
            self._hosts.clear()
