"""Standing polls: what idle clients cost, and the guarantees that must not suffer from it."""

from functools import partial

import attrs
import pytest

from shardraft.config import HostConfig, Limits, RaftConfig
from shardraft.host.watches.standing import TURN_REPORTS_MAX
from shardraft.requests import ChangesReply, ChangesRequest, ChangesStatus, CompactRequest, LockRequest, PollProgress
from shardraft.requests.pacing import ReplyWindow
from shardraft.requests.standing import _PERIODS_MAX, PERIODS_MS, STAND_MS_MAX, limit_periods, round_period_ms
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from shardraft.sim.workloads.standing_polls import StandingPollChecks
from shardraft_router.core.freshness import Demand
from shardraft_router.core.watches.positions import decode_token
from tests.host.test_polls import request_for
from tests.sim.cluster import Cluster
from tests.sim.locks.test_lock_contention import claim, hold
from tests.sim.watches.test_local_replicas import is_local, open_replica
from tests.sim.watches.test_watches import LEARNER, requests_to, take, watch

CAUSAL = Demand(is_causal=True)
CONNECTION = 1 << 30


def started(hosts=1, learners=(1,), **options):
    cluster = Cluster(hosts=hosts, learners=learners, **options)
    cluster.settle()
    cluster.write(b"first", b"")
    cluster.world.standing_polls = StandingPollChecks(cluster.world)
    return cluster


def record_turns(cluster, node):
    """Return a list that collects the replies of each turn of ``node`` that has any."""
    turns, checks = [], cluster.world.standing_polls
    check = checks.turn_begun

    def record(host, turn):
        if host == node and turn.replies:
            turns.append([reply for _, replies in turn.replies for reply in replies])
        check(host, turn)

    checks.turn_begun = record
    return turns


def of_kind(turns, kind):
    return [reply for turn in turns for reply in turn if isinstance(reply, kind)]


def stand(cluster, number, **changes):
    host = cluster.host(LEARNER)
    request = request_for(host.replicas.values(), number, [b"w/", b"w0"], period_ms=1_000, stand_periods=10)
    host.polls.requested(CONNECTION, attrs.evolve(request, **changes), cluster.process(LEARNER).clock.now_us())


def position(cluster, watcher):
    return decode_token(watcher.token, watcher.cluster_id, watcher.keys).at(cluster.world.shard_map.routing_key(b"x"))


@pytest.mark.parametrize("parts", [0, 2])
def test_an_idle_watch_extends_its_poll_every_ten_seconds_and_no_message_lists_shards(parts):
    cluster = started(shards=8, parts=parts)
    watcher = watch(cluster)
    cluster.run(seconds=8)
    node = next(node for node in cluster.learners() if cluster.host(node).polls.count)
    polls, turns = requests_to(cluster, node, ChangesRequest), record_turns(cluster, node)
    cluster.run(seconds=30)
    reports = of_kind(turns, PollProgress)
    assert 2 <= len(polls) <= 4
    assert 29 <= len(reports) <= 31
    assert not any(poll.cursors for poll in polls)
    assert not any(report.shards for report in reports)
    assert not of_kind(turns, ChangesReply)
    cluster.write(b"w/a", b"1")
    cluster.run_until(lambda: bool(watcher.backlog), seconds_max=0.05)


def test_a_poll_that_is_not_extended_is_answered_after_its_periods():
    cluster = started()
    stand(cluster, 1)
    turns = record_turns(cluster, LEARNER)
    cluster.run(seconds=12)
    assert [type(reply) for turn in turns for reply in turn] == [PollProgress] * 9 + [ChangesReply]


def test_a_token_advances_within_a_period_and_only_the_advanced_shard_is_listed():
    cluster = started(shards=4)
    watcher = watch(cluster)
    cluster.run(seconds=3)
    polls, turns = requests_to(cluster, LEARNER, ChangesRequest), record_turns(cluster, LEARNER)
    for _ in range(3):
        revision = cluster.write(b"x", b"")
        cluster.run(seconds=1.05)
        assert position(cluster, watcher) == revision
    assert not polls
    assert max(len(report.shards) for report in of_kind(turns, PollProgress)) == 1


def test_a_watch_survives_a_compaction_and_the_loss_of_its_replica_a_second_later():
    cluster = started()
    watcher = watch(cluster)
    cluster.run(seconds=3)
    for _ in range(5):
        cluster.write(b"x", b"")
    client, compact = cluster.client(), partial(CompactRequest, shard=1, timeout_ms=1_000)
    client.core.call_host(cluster.process(1).endpoint, compact, client.clock.now_us() + 1_000_000)
    client.pump()
    cluster.run(seconds=1.1)
    assert cluster.host(1).replicas[1].history.first_revision() == cluster.host(1).replicas[1].machine.revision
    cluster.crash(LEARNER)
    cluster.write(b"w/a", b"1")
    assert take(cluster, watcher, 1) == [(b"w/a", b"1")]


@pytest.mark.parametrize("phase_seconds", [0, 0.3, 0.6, 0.9])
@pytest.mark.parametrize(("fault", "seconds_max"), [("crash", 0.3), ("cut off", 4.1), ("hang", 2.6)])
def test_a_watch_leaves_a_failed_replica_in_time(fault, seconds_max, phase_seconds):
    cluster = started()
    watcher, client = watch(cluster), cluster.client()
    cluster.run(seconds=3 + phase_seconds)
    if fault == "crash":
        cluster.crash(LEARNER)
    elif fault == "cut off":
        cluster.isolate(LEARNER)
    else:
        cluster.process(LEARNER).pause(10_000_000)
    cluster.put(b"w/a", b"1")
    cluster.run_until(lambda: bool(watcher.backlog), seconds_max=seconds_max)
    assert client.hosts_dropped == (fault == "hang")


def test_the_poll_of_a_closed_watch_ends_at_its_next_report():
    cluster = started()
    watcher = watch(cluster)
    cluster.run(seconds=3)
    watcher.close()
    cluster.run(seconds=1.1)
    polls = cluster.host(LEARNER).polls
    assert (polls.count, polls.size_bytes) == (0, 0)


@pytest.mark.heavy
def test_an_idle_replica_stays_well_within_its_bound_beside_writes_to_other_keys():
    cluster = started(hosts=3, shards=4)
    client = cluster.client()
    replica = open_replica(cluster, client)
    cluster.run(seconds=2)
    polls = requests_to(cluster, LEARNER, ChangesRequest)
    for step in range(1_200):
        if step > 600 and not step % 10:
            cluster.put(b"other/%d" % step, b"")
        cluster.run(seconds=0.01)
        assert client.clock.now_us() - replica.as_of_us < 550_000
        assert 1000 * client.clock.now_us() < replica.direct_until_ns
    assert 1 <= len(polls) <= 2


def test_a_replica_that_misses_a_causal_read_polls_at_its_shorter_period_for_a_while():
    cluster = started()
    client = cluster.client()
    replica = open_replica(cluster, client)
    cluster.run(seconds=2)
    cluster.write(b"other", b"")
    assert not is_local(client, replica, CAUSAL)
    cluster.run(seconds=1)
    for _ in range(5):
        cluster.write(b"other", b"")
        cluster.run_until(lambda: is_local(client, replica, CAUSAL), seconds_max=0.18)
    cluster.run(seconds=11)
    polls = requests_to(cluster, LEARNER, ChangesRequest)
    cluster.run(seconds=3)
    assert len(polls) <= 1


def test_reports_are_spread_over_turns_and_share_one_proof():
    cluster = started()
    for number in range(3 * TURN_REPORTS_MAX):
        stand(cluster, number, period_ms=1_000 + number)
    cluster.run(seconds=2)
    turns, proofs = record_turns(cluster, LEARNER), cluster.host(LEARNER).proofs
    asked = proofs._number
    cluster.run(seconds=1)
    assert [len(turn) for turn in turns] == [TURN_REPORTS_MAX] * 3
    assert proofs._number == asked + 1


def test_no_report_passes_a_change_that_the_turn_had_no_time_to_deliver():
    cluster = started(config=HostConfig(limits=Limits(turn_read_bytes_max=1)))
    for number in range(20):
        stand(cluster, number)
    cluster.run(seconds=2)
    cluster.run_until(lambda: 750_000 < cluster.process(LEARNER).clock.now_us() % 1_000_000 < 800_000)
    cluster.process(LEARNER).pause(300_000)  # The change and the reports then fall into one turn.
    turns = record_turns(cluster, LEARNER)
    cluster.write(b"w/a", b"1")
    cluster.run(seconds=0.5)
    assert [len(reply.shards[0].keys) for reply in of_kind(turns, ChangesReply)] == [1] * 20
    assert not of_kind(turns, PollProgress)


def test_a_poll_that_is_ended_while_woken_does_not_claim_to_be_current():
    cluster = started(config=HostConfig(limits=Limits(turn_read_bytes_max=1)))
    for number in range(1, 11):
        stand(cluster, number)
    cluster.run(seconds=2)
    turns, checks = record_turns(cluster, LEARNER), cluster.world.standing_polls
    record = checks.turn_begun

    def end_all_after_the_first_reply(host, turn):
        record(host, turn)
        if of_kind(turns, ChangesReply):
            stand(cluster, 11, cursors=(), ended=tuple(range(1, 11)))

    checks.turn_begun = end_all_after_the_first_reply
    cluster.write(b"w/a", b"1")
    cluster.run(seconds=1)
    pages = [reply.shards[0] for reply in of_kind(turns, ChangesReply)]
    assert [page.status for page in pages if not page.keys] == [ChangesStatus.BEHIND] * 9


def test_a_new_poll_waits_for_its_first_proof():
    cluster = started()
    cluster.run(seconds=5)
    clock = cluster.process(LEARNER).clock
    cluster.run_until(lambda: clock.now_us() % 1_000_000 > 950_000)
    cluster.process(1).pause(200_000)
    stand(cluster, 1)
    turns = record_turns(cluster, LEARNER)
    cluster.run(seconds=2)
    assert [reply.shards[0].is_proved for reply in of_kind(turns, ChangesReply)] == [True]


def test_a_replica_polls_again_before_the_margin_for_a_hosts_clock_exceeds_its_bound():
    cluster = started(config=HostConfig(raft=RaftConfig(rho_ppm=50_000)))
    client = cluster.client()
    replica = open_replica(cluster, client)
    for _ in range(500):
        cluster.run(seconds=0.05)
        assert is_local(client, replica)


def test_a_poll_is_answered_instead_of_getting_a_second_unsent_report():
    cluster = started()
    window = cluster.host(LEARNER).outbox.pacing.windows[CONNECTION] = ReplyWindow(1 << 20)
    stand(cluster, 1)
    turns = record_turns(cluster, LEARNER)
    cluster.run_until(lambda: bool(turns))
    window.unsent_bytes = 1
    cluster.run(seconds=5)
    assert [type(reply) for turn in turns for reply in turn] == [PollProgress, ChangesReply]


def test_periods_are_rounded_and_the_time_to_stand_is_limited():
    assert {round_period_ms(period_ms) for period_ms in range(1, 1 << 16)} == set(PERIODS_MS)
    assert round_period_ms(1) == PERIODS_MS[0] > 0
    assert limit_periods(255, 1_000) == STAND_MS_MAX // 1_000
    assert limit_periods(333, 30) == _PERIODS_MAX == 255
    assert limit_periods(0, 1_000) == 1


def test_a_lock_waiter_asks_every_ten_seconds():
    cluster = Cluster(hosts=1)
    holder, waiter = hold(cluster), claim(cluster.client())
    cluster.run(seconds=1)
    queries = requests_to(cluster, 1, LockRequest)
    cluster.run(seconds=20)
    assert 1 <= len(queries) <= 3
    assert cluster.client().hosts_dropped == 0
    holder.release()
    cluster.client().pump()
    cluster.run_until(lambda: waiter.is_acquired, seconds_max=0.1)


@pytest.mark.heavy
def test_the_simulator_checks_progress_reports_streamed_pages_and_denied_watches():
    unchecked = {"progress_reports", "streamed_pages", "shared_polls_denied", "watch_ages"}
    for seed in range(2, 8):  # One short run may lack some of these.
        if unchecked:
            options = SimulationOptions(seed=seed, watchers=2, local_replicas=True, shards=2, learners=(1,), seconds=3)
            unchecked -= {name for name, count in simulate(options).checked.items() if count}
    assert not unchecked
