"""A turn checks the host's timers only if a deadline has passed, or once per ``POLL_US``."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from shardraft.config import HostConfig
from shardraft.host.timing import POLL_US, Timing
from shardraft.types import NEVER_US

pytestmark = pytest.mark.replaces_code


class Parts:
    """Fakes for the parts of a host that have timers. ``polls`` records the times at which ``Timing`` ticked them."""

    def __init__(self) -> None:
        self.polls: list[int] = []
        self.touched: list[Any] = []
        self.due: list[Any] = []
        self.others = [SimpleNamespace(deadline_us=None) for _ in range(9)]
        deadlines, piggybacking, disk_watch, rounds, pending = self.others[:5]
        deadlines.take_due = lambda now_us: self.due
        piggybacking.take_due = lambda now_us: []
        disk_watch.tick = lambda now_us: None
        rounds.tick = self.polls.append
        pending.expire = lambda now_us: None
        flusher, snapshots, tree, commits = self.others[5:]
        context = SimpleNamespace(
            rounds=rounds, pending=pending, flusher=flusher, snapshots=snapshots, tree=tree, touch=self.touched.append
        )
        context.voters, context.config, context.commits = {}, HostConfig(), commits
        self.timing = Timing(context, deadlines, piggybacking, disk_watch)


def test_a_turn_checks_the_timers_once_the_reported_deadline_has_passed() -> None:
    for position in range(8):
        parts = Parts()
        parts.timing.turn(0)
        assert parts.timing.next_deadline_us() == NEVER_US
        parts.others[position].deadline_us = 500
        assert parts.timing.next_deadline_us() == 500
        for now_us in (100, 499, 500):
            parts.timing.turn(now_us)
        assert parts.polls == [0, 500]


def test_a_busy_host_checks_its_timers_once_per_poll_interval() -> None:
    parts = Parts()
    for now_us in range(0, 3 * POLL_US, POLL_US // 4):
        parts.timing.turn(now_us)
    assert parts.polls == [0, POLL_US, 2 * POLL_US]


def test_a_due_voter_is_ticked_and_takes_part_in_the_turn() -> None:
    parts = Parts()
    ticked: list[int] = []
    parts.due = [SimpleNamespace(tick=ticked.append)]
    parts.timing.turn(7)
    assert (ticked, parts.touched) == ([7], parts.due)
