"""A connection is closed only if it has sent data and received nothing for several polls."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from shardraft.config import TransportConfig
from shardraft.host.silence import Silence

FOUR_SECONDS = 4_000


def polls_until_closed(polls: Iterable[tuple[int, int, bool]]) -> int | None:
    """Return the number of the poll (from 1) at which the connection is to be closed, or None if it stays open.

    Each poll is a tuple of the total bytes sent, the total bytes received, and whether data is still queued.
    """
    silence = Silence(FOUR_SECONDS)
    for number, (sent, received, is_sending) in enumerate(polls, 1):
        if silence.is_too_long(sent, received, is_sending=is_sending):
            return number
    return None


def test_a_connection_is_closed_after_four_polls_without_a_reply() -> None:
    assert polls_until_closed((100 * poll, 0, False) for poll in range(1, 9)) == 4


def test_a_connection_with_occasional_replies_stays_open() -> None:
    assert polls_until_closed((100 * poll, poll // 3, False) for poll in range(1, 99)) is None


def test_a_connection_that_sends_nothing_stays_open() -> None:
    assert polls_until_closed((100, 0, False) for _ in range(99)) is None


def test_queued_data_that_cannot_be_sent_counts_as_unanswered() -> None:
    assert polls_until_closed((0, 0, True) for _ in range(9)) == 4


def test_polls_without_sent_data_neither_increase_nor_reset_the_count() -> None:
    assert polls_until_closed((100 * (poll // 2), 0, False) for poll in range(1, 99)) == 8


def test_an_unanswered_timeout_below_three_seconds_is_refused() -> None:
    with pytest.raises(ValueError, match="unanswered_ms_max must be at least 3000"):
        TransportConfig(unanswered_ms_max=2_999)
