"""The share of a router's reads that each learner gets (docs/protocol/routing.md, "Spreading reads")."""

import pytest

from shardraft.requests import Consistency
from shardraft_router.core import RouterLimits
from shardraft_router.core.routing.round_trips import NEAR_US
from shardraft_router.core.speculation import KeyRead
from tests.sim.cluster import Cluster
from tests.sim.routing.read_shares import LOCAL, REMOTE, Reader, measure, share, slow_pages, throttle, tree, two_regions
from tests.sim.routing.test_replica_choice import client_in, connections, read
from tests.sim.routing.test_replica_choice import tree as tree_with_one_key

pytestmark = pytest.mark.heavy

FOUR = (101, 102, 103, 104)


def busy_rate(learners, prefers=0, is_slow=False):
    """Return the reads that two blocking routers per learner get from saturated learners.

    With ``prefers``, the routers divide that many learners among them. With ``is_slow``, one answers 20 ms late.
    """
    cluster = tree(learners)
    readers = [Reader(cluster) for _ in range(2 * learners)]
    for number, reader in enumerate(readers if prefers else ()):
        reader.client.core.prefer(cluster.process(FOUR[number % prefers]).endpoint)
    for node in cluster.learners():
        cluster.process(node).step_us = 200
    cluster.run(seconds=0.2)
    if is_slow:
        for reader in readers:
            reader.delay(101, 20_000)
        cluster.run(seconds=0.4)
    served = measure(cluster, readers, 0.4)
    return served.total() - served[1]


def test_four_learners_serve_four_times_the_reads_of_one():
    one = busy_rate(1)
    assert busy_rate(4, prefers=1) < 1.3 * one, "the learners must be the bottleneck"
    assert busy_rate(4) >= 0.95 * 4 * one


def test_a_slow_learner_does_not_slow_down_the_reads_at_the_others():
    assert busy_rate(4, is_slow=True) >= 0.9 * busy_rate(4, prefers=4, is_slow=True)


@pytest.mark.parametrize("learners", [2, 4])
@pytest.mark.parametrize(
    ("distance_us", "late_us"),
    [(0, 20_000), (0, 40_000), (0, 100_000), (0, 2_000_000), (4_000, 38_000), (10_000, 44_000), (10_000, 100_000)],
)
def test_a_late_learner_costs_a_program_few_of_its_reads(distance_us, late_us, learners):
    cluster = tree(learners)
    reader = Reader(cluster, 1_000)
    for node in (1, *cluster.learners()):
        reader.delay(node, distance_us)
    cluster.run(seconds=0.5)
    usual_rate = measure(cluster, [reader], 0.5).total() / 0.5
    reader.delay(101, distance_us + late_us)
    cluster.run(seconds=1)
    served = measure(cluster, [reader], 3)
    assert served.total() / 3 > 0.88 * usual_rate
    assert not served[1]


@pytest.mark.parametrize("fault", ["late", "hung"])
def test_a_learner_that_is_silent_for_seconds_delays_few_reads_and_regains_its_share(fault):
    cluster = tree(2)
    reader = Reader(cluster, 20_000)
    cluster.run(seconds=1)
    if fault == "late":
        reader.delay(101, 2_000_000)
    else:
        cluster.process(101).pause(8_000_000)
    assert set(measure(cluster, [reader], 8)) <= {101, 102}
    assert reader.hedges <= 3
    assert reader.longest_us < 60_000
    reader.delay(101, 0)
    cluster.run(seconds=10)
    assert 0.45 < share(measure(cluster, [reader], 1), 101) < 0.55


@pytest.mark.parametrize(("pause_us", "tasks"), [(10, 1), (25_000, 1), (20_000, 3)])
@pytest.mark.parametrize("nearest_us", [0, 8_000, 80_000])
def test_idle_learners_a_few_milliseconds_apart_get_equal_shares(nearest_us, pause_us, tasks):
    cluster = tree(4)
    reader = Reader(cluster, pause_us, tasks)
    for node, further_us in zip((1, *FOUR), (0, 0, 1_000, 2_500, 4_000), strict=True):
        reader.delay(node, nearest_us + further_us)
    cluster.run(seconds=4 if nearest_us > NEAR_US else 1)  # The router finds distant learners one by one.
    served = measure(cluster, [reader], 3)
    assert all(0.2 < share(served, node) < 0.3 for node in FOUR), served


@pytest.mark.parametrize(("pause_us", "tasks"), [(5_000, 1), (25_000, 1), (80_000, 8)])
@pytest.mark.parametrize("fault", ["throttled", "stalled"])
def test_a_recovered_learner_regains_its_share_without_a_flood(fault, pause_us, tasks):
    cluster = tree(4)
    reader = Reader(cluster, pause_us, tasks)
    cluster.run(seconds=1)
    if fault == "throttled":
        throttle(cluster, 101, seconds=3)
    else:
        cluster.world.agenda.after(1_500_000, cluster.process(101).pause, 1_500_000)
    assert share(measure(cluster, [reader], 3), 101) < 0.15
    shares = [share(measure(cluster, [reader], 1), 101) for _ in range(10)]
    assert shares[-1] > 0.2
    assert max(shares) < 0.3


def test_a_learner_keeps_its_turn_if_the_fast_path_declines_its_idle_connection():
    cluster = tree_with_one_key(2)
    client = cluster.world.add_client(RouterLimits(learners_refresh_ms=60_000), lambda call: None)
    read(cluster, client, 10, pause=0.01)
    cluster.process(101).pause(3_000_000)
    read(cluster, client, 40, pause=0.1)
    idle = client.core._links.at(cluster.process(101).endpoint)
    for _ in range(100):
        if not idle.is_confirmed(client.clock.now_us()):
            break
        assert set(read(cluster, client, pause=0.1)) == {102}
    for _ in range(100):
        now_us = client.clock.now_us()
        if not KeyRead(client.core, now_us + 1_000_000, now_us, b"key").plan(Consistency.STALE, False):
            break
        cluster.run(seconds=0.03)
    else:
        pytest.fail("the learner got no turn")
    assert set(read(cluster, client)) == {101}


@pytest.mark.parametrize("queue_us", [0, 20_000])
def test_a_new_learner_gets_its_share_without_a_flood(queue_us):
    cluster = Cluster(hosts=1, learners=(4,))
    cluster.crash(104)
    cluster.run(seconds=2)
    reader = Reader(cluster, 40_000, tasks=8)
    cluster.run(seconds=1)
    for node in (1, *FOUR[:3]):
        reader.delay(node, queue_us)
    cluster.restart(104)
    cluster.run_until(lambda: reader.served[104] > 0, seconds_max=10)
    reader.delay(104, queue_us)  # It was idle when the router measured it, and now becomes as busy as the others.
    shares = [share(measure(cluster, [reader], 0.25), 104) for _ in range(8)]
    assert all(0.15 < each < 0.35 for each in shares), shares


@pytest.mark.parametrize(("pause_us", "tasks"), [(10_000, 1), (40_000, 4)])
@pytest.mark.parametrize("stalled", [LOCAL[:1], LOCAL])
def test_reads_stay_in_the_region_after_a_stall(stalled, pause_us, tasks):
    cluster, reader = two_regions(pause_us=pause_us, tasks=tasks)
    for node in stalled:
        cluster.process(node).pause(1_000_000)
    measure(cluster, [reader], 1.1)
    assert reader.hedges == len(stalled)
    assert set(measure(cluster, [reader], 6)) <= set(LOCAL)
    assert reader.hedges == 0


@pytest.mark.parametrize(("page_us", "remote_share_max"), [(20_000, 0), (90_000, 0.1)])
@pytest.mark.parametrize(("pause_us", "tasks"), [(10_000, 1), (40_000, 4)])
def test_scans_among_the_gets_cause_no_hedges_and_few_reads_in_another_region(
    pause_us, tasks, page_us, remote_share_max
):
    cluster, reader = two_regions(pause_us=pause_us, tasks=tasks, scan_share=0.3)
    slow_pages(cluster, reader, page_us)
    served = measure(cluster, [reader], 8)
    assert share(served, 1, *REMOTE) <= remote_share_max  # Slow pages count as load, which widens the margin.
    assert reader.hedges == 0


def test_busy_learners_keep_at_least_an_equal_share_beside_a_region_that_load_has_admitted():
    cluster, reader = two_regions()
    for node in LOCAL:
        reader.delay(node, 38_000)
    cluster.run(seconds=3)
    assert 0 < share(measure(cluster, [reader], 6), *REMOTE) < 0.45


def test_rare_slow_replies_do_not_admit_another_region():
    cluster, reader = two_regions(pause_us=600_000)
    cluster.run(seconds=3)
    reader.delay(101, 45_000)
    assert set(measure(cluster, [reader], 20)) == set(LOCAL)


def test_a_program_with_one_read_uses_one_learner_and_such_programs_spread():
    cluster = tree_with_one_key(4)
    chosen = []
    for _ in range(40):
        client = client_in(cluster)
        [node] = read(cluster, client)
        assert connections(cluster, client) & set(FOUR) == {node}
        chosen.append(node)
    assert all(4 <= chosen.count(node) <= 16 for node in FOUR)


def test_a_rolling_restart_delays_no_read_and_ends_with_equal_shares():
    cluster = tree(4)
    reader = Reader(cluster, 20_000)
    cluster.run(seconds=1)
    for node in FOUR:
        cluster.crash(node)
        cluster.world.agenda.after(1_000_000, cluster.restart, node)
        served = measure(cluster, [reader], 6)
        assert not served[1]
        assert reader.longest_us < 60_000
    served = measure(cluster, [reader], 2)
    assert all(0.22 < share(served, node) < 0.28 for node in FOUR), served


def test_learners_with_parts_get_equal_shares_and_a_slow_part_loses_only_its_own():
    cluster = tree(3, shards=4, parts=3)
    learners = [(101, 1101, 2101), (102, 1102), (103,)]
    reader = Reader(cluster, 5_000)
    cluster.run(seconds=1)
    before = measure(cluster, [reader], 3)
    assert all(0.31 < share(before, *parts) < 0.36 for parts in learners), before
    reader.delay(1101, 40_000)
    cluster.run(seconds=1)
    after = measure(cluster, [reader], 3)
    assert share(after, 1101) < share(before, 1101) / 3
    assert share(after, 101, 2101) > 0.8 * share(before, 101, 2101)
