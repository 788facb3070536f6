"""Pacing: while many operations are in flight, new operations wait for the replies and are then sent as one wave."""

from __future__ import annotations

from shardraft.requests import ReadRequest
from shardraft_router.core import RouterLimits
from shardraft_router.core.pacing import Delay, Pace, Pacing
from tests.router.cluster import FakeCluster, World

PACED = RouterLimits(paced_operations_min=4, paced_ms_min=10, paced_ms_max=40)


def world(shards: int = 1) -> World:
    seen = World(FakeCluster(shards=shards), limits=PACED).ready()
    seen.holding = True
    return seen


def put_many(seen: World, count: int, name: str) -> None:
    for number in range(count):
        seen.put(f"{name} {number}".encode())
    seen.settle()


def answer(seen: World, count: int) -> None:
    """Answer the ``count`` oldest requests in flight."""
    answered, seen.outbox = seen.outbox[:count], seen.outbox[count:]
    for endpoint, request in answered:
        seen.deliver(endpoint, request)


def sizes(seen: World) -> list[int]:
    return [len(batch.kinds) for _, batch in seen.batches_sent()]


def test_below_the_limit_nothing_waits() -> None:
    seen = world()
    for number in range(4):
        put_many(seen, 1, f"round {number}")
    assert sizes(seen) == [1, 1, 1, 1]


def test_writes_held_back_by_pacing_are_sent_as_one_batch_after_the_reply() -> None:
    seen = world()
    put_many(seen, 4, "first")
    for number in range(5):
        put_many(seen, 1, f"later {number}")
    assert sizes(seen) == [4]
    answer(seen, 1)
    seen.settle()
    assert sizes(seen) == [4, 5]


def test_writes_wait_for_the_replies_of_all_shards() -> None:
    seen = world(shards=4)
    put_many(seen, 40, "first")
    assert len(sizes(seen)) == 4
    put_many(seen, 40, "second")
    answer(seen, 3)
    seen.settle()
    assert len(sizes(seen)) == 4
    answer(seen, 1)
    seen.settle()
    assert sum(sizes(seen)) == 80


def test_held_writes_are_sent_after_a_time_limit_if_no_reply_arrives() -> None:
    seen = world()
    put_many(seen, 4, "first")
    seen.pass_time(0.004)
    put_many(seen, 2, "second")
    seen.pass_time(0.005)
    assert sizes(seen) == [4]
    seen.pass_time(0.002)
    assert sizes(seen) == [4, 2]


def test_the_pacing_delay_grows_with_latency_within_its_limits() -> None:
    assert wait_ms(after_answers_of(1)) == 10
    assert wait_ms(after_answers_of(5)) in (14, 15)
    assert wait_ms(after_answers_of(30)) == 40


def test_the_pacing_delay_shrinks_again_when_replies_become_fast() -> None:
    pace = after_answers_of(13)
    waits = []
    for number in range(8):
        wave(pace, at_ms=1000 * (2 + number), answered_after_ms=1)
        waits.append(wait_ms(pace))
    assert waits == sorted(waits, reverse=True)
    assert waits[0] in (29, 30)
    assert waits[-1] == 10


def test_the_pacing_delay_grows_up_to_its_limit_when_it_expires_without_replies() -> None:
    pace = Pace(Pacing.TOGETHER, PACED)
    waits = []
    now_us = 1_000_000
    for _ in range(4):
        pace.sent(4, now_us)
        waits.append(wait_ms(pace))
        now_us = pace.opens_us
        pace.decide(1, now_us)
        assert pace.open
    assert waits == [10, 30, 40, 40]


def after_answers_of(took_ms: int) -> Pace:
    """Return a ``Pace`` for writes after 20 waves whose replies each took ``took_ms``."""
    pace = Pace(Pacing.TOGETHER, PACED)
    for number in range(20):
        wave(pace, at_ms=50 * number, answered_after_ms=took_ms)
    return pace


def wave(pace: Pace, at_ms: int, answered_after_ms: int) -> None:
    """Send four operations at ``at_ms`` and complete them, while a fifth waits for their replies or the time limit."""
    pace.sent(4, at_ms * 1000)
    end_us = (at_ms + answered_after_ms) * 1000
    if end_us > pace.opens_us:
        pace.decide(1, pace.opens_us)
    pace.ended(4)
    pace.decide(1, end_us)
    assert pace.open


def wait_ms(pace: Pace) -> int:
    """Return the pacing delay, in milliseconds, that follows the next send."""
    sent_us = 1_000_000_000
    pace.sent(0, sent_us)
    return (pace.opens_us - sent_us) // 1000


def test_pacing_does_not_wait_for_requests_on_a_lost_connection() -> None:
    seen = world()
    put_many(seen, 4, "first")
    put_many(seen, 1, "second")
    endpoint, _ = seen.outbox[0]
    seen.cut(endpoint)
    seen.holding = False
    seen.settle()
    assert seen.core.next_deadline_us > seen.now_us
    seen.pass_time(1.0)
    assert all(call.done and call.error is None for call in seen.completed)
    assert len(seen.completed) == 5


def blames_load(delay: Delay, at_ms: int, *answers_ms: int) -> bool:
    """Record half a second of replies, cycling through ``answers_ms``. Returns whether ``delay`` blames load."""
    for number in range(51):
        delay.answered(answers_ms[number % len(answers_ms)] * 1000, (at_ms + 10 * number) * 1000)
    return delay.is_from_load


def test_uniform_latency_is_not_attributed_to_load() -> None:
    assert not blames_load(Delay(), 0, 7, 8, 9, 10)


def test_widely_varying_latency_is_attributed_to_load() -> None:
    assert blames_load(Delay(), 0, 3, 4, 6, 8)


def test_too_few_samples_or_too_short_a_period_do_not_change_the_attribution() -> None:
    few, within_a_moment = Delay(), Delay()
    for number in range(31):
        few.answered(8000, 1_000_000 * number)
    for number in range(1000):
        within_a_moment.answered(8000, 400 * number)
    assert few.is_from_load
    assert within_a_moment.is_from_load


def test_the_attribution_to_load_has_hysteresis() -> None:
    delay = Delay()
    assert blames_load(Delay(), 0, 7, 11, 14)
    assert not blames_load(delay, 0, 7, 8)
    assert not blames_load(delay, 1000, 7, 11, 14)
    assert blames_load(delay, 2000, 7, 12, 20)


def test_an_old_minimum_latency_is_forgotten() -> None:
    delay = Delay()
    assert not blames_load(delay, 0, 1)
    assert blames_load(delay, 1000, 8)
    spans = next(span for span in range(2, 100) if not blames_load(delay, 1000 * span, 8))
    assert 10 < spans < 40


def test_writes_are_not_paced_if_the_latency_does_not_come_from_load() -> None:
    seen = world()
    for _ in range(60):  # Each reply takes 10 ms, regardless of the load.
        put_many(seen, 4, "first")
        seen.pass_time(0.010)
        answer(seen, len(seen.outbox))
        seen.settle()
    before = len(sizes(seen))
    put_many(seen, 4, "first")
    for number in range(2):
        put_many(seen, 1, f"later {number}")
    assert sizes(seen)[before:] == [4, 1, 1]


def test_linearizable_reads_are_sent_when_as_many_wait_as_are_in_flight() -> None:
    seen = world()
    for number in range(6):
        seen.read(b"first %d" % number)
    seen.settle()
    for number in range(6):
        assert reads(seen) == [6]
        seen.read(b"second %d" % number)
        seen.settle()
    assert reads(seen) == [6, 6]


def test_stale_reads_never_wait() -> None:
    seen = world()
    for number in range(6):
        seen.read(b"first %d" % number, stale=True)
    seen.settle()
    for number in range(4):
        seen.read(b"second %d" % number, stale=True)
        seen.settle()
    assert reads(seen) == [6, 1, 1, 1, 1]


def reads(seen: World) -> list[int]:
    return [len(request.keys) for _, request in seen.sent if isinstance(request, ReadRequest)]
