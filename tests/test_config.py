"""Limits that contradict each other are refused, with an error that explains the constraint."""

from __future__ import annotations

import re

import pytest

from shardraft.config import HostConfig, Limits, RaftConfig
from shardraft_router.core import RouterLimits

CLIENT_TIMEOUT_MS = RouterLimits().timeout_ms_max


@pytest.mark.parametrize("name", ["session_timeout_ms", "session_idle_ms_min"])
@pytest.mark.parametrize(("deadline_ms", "longest_ms"), [(1_000, CLIENT_TIMEOUT_MS), (90_000, 90_000)])
def test_a_session_outlives_every_call_that_may_be_sent_again(name: str, deadline_ms: int, longest_ms: int) -> None:
    Limits(**{name: longest_ms + 1, "deadline_ms_max": deadline_ms})
    with pytest.raises(ValueError, match=f"^{name} must be at least {longest_ms + 1}: .* it would apply twice$"):
        Limits(**{name: longest_ms, "deadline_ms_max": deadline_ms})


@pytest.mark.parametrize(("name", "most"), [("key_bytes_max", 500), ("batch_operations_max", 65_535)])
def test_a_limit_above_what_can_be_stored_is_refused(name: str, most: int) -> None:
    Limits(**{name: most})
    with pytest.raises(ValueError, match=f"^{name} must be at most {most}: "):
        Limits(**{name: most + 1})


MIB = 1 << 20


@pytest.mark.parametrize(
    ("fits", "too_much", "said"),
    [
        ({"frame_bytes_max": 5 * MIB}, {"frame_bytes_max": 5 * MIB - 1}, "frame_bytes_max must be at least 5242880"),
        (
            {"frame_bytes_max": 10 * MIB, "batch_bytes_max": 8 * MIB},
            {"frame_bytes_max": 10 * MIB, "batch_bytes_max": 8 * MIB + 1},
            "frame_bytes_max must be at least 10485761",
        ),
        (
            {"outbox_bytes_max": 32 * MIB + 1},
            {"outbox_bytes_max": 32 * MIB},
            "outbox_bytes_max must be at least 33554433: links to learners would be closed",
        ),
        (
            {"snapshot_silence_ms_max": 1_001},
            {"snapshot_silence_ms_max": 1_000},
            "snapshot_silence_ms_max must be at least 1001: ",
        ),
        (
            {"page_bytes_max": 11 * MIB},
            {"page_bytes_max": 12 * MIB},
            "page_bytes_max and value_bytes_max are too large together: no client takes a full page",
        ),
    ],
)
def test_limits_that_would_repeatedly_close_connections_are_refused(
    fits: dict[str, int], too_much: dict[str, int], said: str
) -> None:
    HostConfig(limits=Limits(**fits))
    with pytest.raises(ValueError, match=re.escape(said)):
        HostConfig(limits=Limits(**too_much))


def test_the_silence_timeout_of_a_learner_must_cover_two_heartbeats() -> None:
    HostConfig(limits=Limits(silence_ms_max=800), raft=RaftConfig(heartbeat_ms=400, election_timeout_ms=2_000))
    with pytest.raises(ValueError, match="silence_ms_max must be at least 800: "):
        HostConfig(limits=Limits(silence_ms_max=799), raft=RaftConfig(heartbeat_ms=400, election_timeout_ms=2_000))
