"""The metric of the longest turn."""

from shardraft.host.status.counters import Counters
from shardraft.server.loop.loop_meter import LONGEST_TURN_POLLS, LoopMeter


def test_the_longest_turn_is_reported_for_a_minute():
    counters, meter = Counters(), LoopMeter(lambda: 0)
    counters.turn_ended(900)
    reported = []
    for _ in range(LONGEST_TURN_POLLS + 1):
        counters.turn_ended(5)
        reported.append(meter.longest_turn_us(counters.take_longest_turn_us()))
    assert reported == [900] * LONGEST_TURN_POLLS + [5]
