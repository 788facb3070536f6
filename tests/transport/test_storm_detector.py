"""When a connection storm begins and ends."""

import pytest

from shardraft.transport.storms import ABANDONED_MIN, CALM_POLLS_MIN, WAIT_SECONDS_MIN, StormDetector


@pytest.mark.parametrize(("wait_seconds", "abandoned"), [(WAIT_SECONDS_MIN, 0), (0.0, ABANDONED_MIN)])
def test_a_storm_is_reported_for_a_while_after_its_last_sign(wait_seconds, abandoned):
    storms = StormDetector()
    storms.poll(WAIT_SECONDS_MIN / 2, ABANDONED_MIN - 1)
    assert not storms.is_storm
    total = ABANDONED_MIN - 1 + abandoned
    storms.poll(wait_seconds, total)
    assert storms.is_behind
    for _ in range(CALM_POLLS_MIN):
        gauges = {
            "connection_storm": 1,
            "connections_abandoned_total": total,
            "process_handshake_wait_us": wait_seconds * 1e6,
        }
        assert storms.gauges() == gauges
        storms.poll(0.0, total)
        assert not storms.is_behind
    assert not storms.is_storm
