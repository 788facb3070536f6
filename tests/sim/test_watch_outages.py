"""Watches and in-memory replicas while the voters are gone, and while learners restart."""

from collections import Counter

import attrs
import pytest

from shardraft.errors import Unavailable
from shardraft.learner.siblings import ALONE_ROUNDS_MIN
from shardraft.requests import ChangesRequest, Consistency, LearnerAddress
from shardraft.shards.keyspace import prefix_range
from shardraft.sim.network import both_ways
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from shardraft_router.core.freshness import Demand
from shardraft_router.core.routing.ranking import UNREPORTED_LEARNERS_MAX, UNREPORTED_US_MAX
from shardraft_router.core.watches.local_replica import ReplicaOptions
from shardraft_router.core.watches.sources import BRIEF_TRIES_MAX, FIREWALLED_TRIES_MAX
from tests.sim.cluster import Cluster
from tests.sim.test_letting_go import RELEASE_SECONDS, dials_of
from tests.sim.test_local_replicas import is_local, open_replica
from tests.sim.test_replica_choice import VOTERS, client_in, read
from tests.sim.test_watches import LEARNER, SHORT_LOG, cut_logs, requests_to, take, watch

pytestmark = pytest.mark.heavy

FIVE_MINUTES = Demand(300_000_000)


def tree(*learners, **options):
    cluster = Cluster(learners=learners, **options)
    cluster.write(b"w/a", b"1")
    cluster.settle()
    cluster.run(seconds=1)
    return cluster


def start_watch(client, **options):
    watcher = client.core.watches.open(prefix_range(b"w/"), lambda: None, **options)
    client.pump()
    return watcher


def fleet(cluster, size):
    clients = [client_in(cluster) for _ in range(size)]
    watchers = [start_watch(client) for client in clients]
    cluster.run(seconds=RELEASE_SECONDS + 1)
    return clients, watchers


def connections(cluster, *clients):
    """Return how many of ``clients`` are connected to each node."""
    endpoints = [endpoint for client in clients for endpoint, is_up in client.connections().items() if is_up]
    return Counter(cluster.world.process_at(endpoint).node for endpoint in endpoints)


def most_connections(cluster, clients, seconds):
    most = 0
    for _ in range(10 * seconds):
        cluster.run(seconds=0.1)
        most = max(most, connections(cluster, *clients).total())
    return most


def await_next_change(cluster, watchers, seconds_max):
    cluster.write(b"w/a", b"2")
    cluster.run_until(lambda: all(watcher.backlog for watcher in watchers), seconds_max=seconds_max)


@pytest.mark.parametrize(("parts", "seconds"), [(0, 60), (2, 30), pytest.param(0, 3_600, marks=pytest.mark.nightly)])
def test_a_fleet_keeps_its_connections_through_an_outage_of_all_voters(parts, seconds):
    cluster = tree(2, 2, shards=2, parts=parts)
    clients, watchers = fleet(cluster, 12)
    before = connections(cluster, *clients)
    cluster.crash(*VOTERS)
    assert most_connections(cluster, clients, 20) <= 1.5 * before.total()
    assert connections(cluster, *clients) == before
    dials = [dials_of(client) for client in clients]
    polls = [requests_to(cluster, node, ChangesRequest) for node in cluster.learners()]
    assert most_connections(cluster, clients, seconds) <= 1.5 * before.total()
    assert sum(each[node] for each in dials for node in cluster.learners()) <= len(clients) * (seconds // 120)
    assert sum(map(len, polls)) <= before.total() * seconds / 5
    cluster.restart(*VOTERS)
    await_next_change(cluster, watchers, 3)
    cluster.run(seconds=RELEASE_SECONDS + 4)
    assert connections(cluster, *clients) == before


@pytest.mark.replaces_code
def test_slow_connections_do_not_make_a_watcher_dial_more_learners():
    cluster = tree(2, 2)
    (client,), _ = fleet(cluster, 1)
    connect = client._connect
    client._connect = lambda endpoint: cluster.world.agenda.after(1_500_000, connect, endpoint)
    dials = dials_of(client)
    cluster.crash(*VOTERS)
    assert most_connections(cluster, [client], 30) == 1
    assert sum(dials[learner] for learner in cluster.learners()) == 2


@pytest.mark.parametrize("is_firewalled", [False, True])
def test_watches_find_the_only_learner_that_is_not_cut_off(is_firewalled):
    cluster = tree(2, 2)
    clients = [client_in(cluster, seeds=cluster.learners()) for _ in range(6)]
    cluster.world.cut(both_ways([client.node for client in clients], VOTERS if is_firewalled else []))
    watchers = [start_watch(client) for client in clients]
    cluster.run(seconds=RELEASE_SECONDS)
    for learner in cluster.learners()[1:]:
        cluster.isolate(learner)
    await_next_change(cluster, watchers, 6.5)


@pytest.mark.parametrize("learners", [(), (2,)])
def test_a_fleet_does_not_stay_connected_to_a_voter_without_a_quorum(learners):
    cluster = tree(*learners, hosts=5)
    clients, watchers = fleet(cluster, 6)
    cluster.crash(1, 2, 3)
    cluster.run(seconds=25)
    assert most_connections(cluster, clients, 30) == len(clients)
    cluster.restart(1)
    await_next_change(cluster, watchers, 3)


@pytest.mark.parametrize(("fault", "seconds_max"), [("crash", 15), ("partition", 40), ("firewall", 90)])
def test_a_watch_leaves_a_learner_that_stays_cut_off_after_an_outage(fault, seconds_max):
    cluster = tree(2)
    client = client_in(cluster, seeds=cluster.learners())
    firewall = both_ways([client.node], VOTERS if fault == "firewall" else [])
    cluster.world.cut(firewall)
    watcher = start_watch(client)
    cluster.run(seconds=RELEASE_SECONDS + 1)
    (learner,) = connections(cluster, client)
    for voter in VOTERS:
        (cluster.isolate if fault == "partition" else cluster.crash)(voter)
    cluster.run(seconds=40)
    cluster.heal()
    cluster.world.cut(firewall)
    cluster.isolate(learner)
    await_next_change(cluster, [watcher], seconds_max)


def test_a_fleet_returns_after_all_learners_restart_during_an_outage():
    cluster = tree(2, 2)
    clients, watchers = fleet(cluster, 8)
    before = connections(cluster, *clients)
    cluster.crash(*VOTERS)
    cluster.run(seconds=15)
    cluster.crash(*cluster.learners())
    cluster.run(seconds=5)
    cluster.restart(*cluster.learners())
    cluster.run(seconds=60)
    assert connections(cluster, *clients) == before
    cluster.restart(*VOTERS)
    await_next_change(cluster, watchers, 3)


def test_a_watcher_keeps_a_limited_number_of_unreported_learners_for_a_limited_time():
    cluster = tree()
    (client,), _ = fleet(cluster, 1)
    ranking, now_us = client.core._replicas.ranking, client.clock.now_us()
    voter = ranking.groups[0][0]

    def ranked_after(learners, at_us):
        ranking.report(voter, learners, 0)
        ranking._rank(at_us)
        return sum(link.tier for group in ranking.groups for link in group)

    many = tuple(LearnerAddress(host=host, endpoint=f"learner:{host}", tier=1, parent=1) for host in range(100, 150))
    assert ranked_after(many, now_us) == len(many)
    assert ranked_after((), now_us) == UNREPORTED_LEARNERS_MAX
    assert ranked_after((), now_us + UNREPORTED_US_MAX) == 0


def test_a_watch_leaves_a_learner_that_hangs_during_an_outage():
    cluster = tree(2)
    (client,), _ = fleet(cluster, 1)
    cluster.crash(*VOTERS)
    cluster.run(seconds=20)
    (hung,) = connections(cluster, client)
    cluster.process(hung).pause(30_000_000)
    (other,) = set(cluster.learners()) - {hung}
    cluster.run_until(lambda: cluster.host(other).polls.count == 1, seconds_max=3)


@pytest.mark.parametrize("is_earlier_version", [False, pytest.param(True, marks=pytest.mark.replaces_code)])
def test_an_outage_counts_toward_the_limit_of_a_watch_until_a_proof_arrives(is_earlier_version):
    cluster = tree(1)
    client = cluster.client()
    send = client._send

    def send_without_the_flag(endpoint, request):
        send(endpoint, attrs.evolve(request, awaits_proof=False) if isinstance(request, ChangesRequest) else request)

    if is_earlier_version:
        client._send = send_without_the_flag
    impatient, patient = watch(cluster, outage_us_max=15_000_000), watch(cluster, outage_us_max=30_000_000)
    replica = open_replica(cluster, client)
    cluster.crash(*VOTERS)
    cluster.run(seconds=20)
    assert isinstance(impatient.error, Unavailable)
    assert not is_local(client, replica)
    cluster.restart(*VOTERS)
    cluster.settle()
    cluster.run_until(lambda: is_local(client, replica), seconds_max=2)
    cluster.run(seconds=20)
    assert patient.error is None


def test_watchers_return_to_their_learners_after_a_rolling_restart_without_dialing_a_voter():
    cluster = tree(2, 2)
    clients, watchers = fleet(cluster, 16)
    before = connections(cluster, *clients)
    for learner in cluster.learners():
        cluster.run(seconds=5)
        cluster.crash(learner)
        cluster.run(seconds=10)
        cluster.restart(learner)
    dials = [dials_of(client) for client in clients]
    cluster.run(seconds=60)
    assert connections(cluster, *clients) == before
    assert not any(each[voter] for each in dials for voter in VOTERS)
    await_next_change(cluster, watchers, 1)


@pytest.mark.parametrize("fault", ["crash", "isolate"])
def test_a_bounded_replica_opens_without_the_voters_only_within_its_bound(fault):
    cluster = tree(1)
    open_replica(cluster, cluster.client())
    for voter in VOTERS:
        getattr(cluster, fault)(voter)
    cluster.run(seconds=3)
    client = client_in(cluster, seeds=[LEARNER])
    began_ms = cluster.now_ms
    replica = open_replica(cluster, client, FIVE_MINUTES)
    assert cluster.now_ms - began_ms < 3_000
    assert is_local(client, replica, FIVE_MINUTES)
    assert not is_local(client, replica, Demand(3_000_000))
    strict = client.core.open_replica(ReplicaOptions(b"w/", Demand(3_000_000), 1_000_000), lambda: None)
    client.pump()
    cluster.run(seconds=10)
    assert not strict.is_loaded


def test_a_bounded_replica_opens_without_the_voters_within_a_short_timeout():
    cluster = tree(1)
    open_replica(cluster, cluster.client()).close()
    for voter in VOTERS:
        cluster.isolate(voter)
    cluster.run(seconds=3)
    client = client_in(cluster, seeds=[LEARNER])
    options = ReplicaOptions(b"w/", FIVE_MINUTES, 1_000_000, open_timeout_us=1_000_000)
    replica = client.core.open_replica(options, lambda: None)
    client.pump()
    cluster.run_until(lambda: replica.is_loaded, seconds_max=1)


def test_a_bounded_replica_opens_with_the_current_state_beside_a_learner_that_is_cut_off():
    cluster = tree(1)
    open_replica(cluster, cluster.client()).close()
    cluster.isolate(LEARNER)
    cluster.write(b"w/a", b"2")
    client = client_in(cluster, seeds=[LEARNER])
    client.core.prefer(cluster.process(LEARNER).endpoint)
    assert open_replica(cluster, client, FIVE_MINUTES).store.values == {b"w/a": b"2"}


def test_follow_starts_from_a_stale_listing_without_the_voters_and_continues_without_a_gap():
    cluster = tree(1)
    cluster.isolate(LEARNER)
    cluster.write(b"w/a", b"2")
    cluster.wait(cluster.delete(b"w/a"))
    cluster.crash(*VOTERS)
    watcher = start_watch(client_in(cluster, seeds=[LEARNER]), follows=True, policy=Consistency.STALE)
    assert take(cluster, watcher, 1) == [(b"w/a", b"1")]
    cluster.run(seconds=30)
    cluster.heal()
    assert take(cluster, watcher, 2) == [(b"w/a", b"2"), (b"w/a", None)]


def test_the_simulator_checks_follow_from_stale_listings():
    options = SimulationOptions(seed=1, watchers=4, shards=2, learners=(1, 1), seconds=3)
    assert simulate(options).checked["stale_listings"] > 0


def test_a_later_listing_of_a_stale_follow_is_current():
    cluster = tree(1, config=SHORT_LOG)
    cluster.isolate(LEARNER)
    cluster.wait(cluster.delete(b"w/a"))
    cut_logs(cluster)
    cluster.client().core.prefer(cluster.process(LEARNER).endpoint)
    watcher = watch(cluster, follows=True, policy=Consistency.STALE)
    assert take(cluster, watcher, 2) == [(b"w/a", b"1"), (b"w/a", None)]


@pytest.mark.parametrize(("learners", "seconds_max"), [(3, 6.5), (7, 55)])
def test_watches_behind_a_firewall_find_the_last_learner_of_a_tier(learners, seconds_max):
    cluster = tree(learners)
    clients = [client_in(cluster, seeds=cluster.learners()) for _ in range(8)]
    cluster.world.cut(both_ways([client.node for client in clients], VOTERS))
    watchers = [start_watch(client) for client in clients]
    cluster.run(seconds=RELEASE_SECONDS)
    for learner in cluster.learners()[1:]:
        cluster.isolate(learner)
    await_next_change(cluster, watchers, seconds_max)


@pytest.mark.parametrize("are_seeds", [False, True])
def test_a_router_with_a_watch_stops_reading_from_a_learner_that_is_cut_off(are_seeds):
    cluster = tree(2)
    cluster.write(b"key", b"old")
    client = client_in(cluster, seeds=cluster.learners() if are_seeds else ())
    start_watch(client)
    cluster.run(seconds=RELEASE_SECONDS + 1)
    cluster.isolate(*connections(cluster, client))
    cluster.run(seconds=60)
    cluster.write(b"key", b"value")
    client.core.watches.close()  # Otherwise its reports would show that the learner lags.
    cluster.run(seconds=1)
    assert read(cluster, client, 12, pause=1).total() == 12


def fleet_at_learners(cluster, size, voter_seeds=(), is_firewalled=False):
    clients = [client_in(cluster, seeds=[*voter_seeds, *cluster.learners()]) for _ in range(size)]
    cluster.world.cut(both_ways([client.node for client in clients], VOTERS if is_firewalled else []))
    watchers = [start_watch(client) for client in clients]
    cluster.run(seconds=RELEASE_SECONDS + 1)
    return clients, watchers


@pytest.mark.parametrize(("voter_seeds", "tries_max"), [((1,), BRIEF_TRIES_MAX), ((), FIREWALLED_TRIES_MAX)])
def test_the_first_search_of_an_outage_polls_few_of_many_learners(voter_seeds, tries_max):
    cluster = tree(7, shards=1)
    fleet_at_learners(cluster, 1, voter_seeds, is_firewalled=not voter_seeds)
    polls = [requests_to(cluster, node, ChangesRequest) for node in cluster.learners()]
    cluster.crash(*VOTERS)
    cluster.run(seconds=15)
    assert sum(map(bool, polls)) == tries_max


@pytest.mark.parametrize(("parts", "survivors"), [(0, ()), (2, ()), (0, (1,))])
def test_routers_that_are_given_only_learners_dial_none_during_an_outage(parts, survivors):
    cluster = tree(2, 1, shards=2, parts=parts)
    clients, watchers = fleet_at_learners(cluster, 4)
    cluster.crash(*VOTERS.difference(survivors))
    cluster.run(seconds=20)
    dials = [dials_of(client) for client in clients]
    cluster.run(seconds=45)
    assert sum(each[node] for each in dials for node in cluster.learners()) == 0
    cluster.restart(*VOTERS.difference(survivors))
    await_next_change(cluster, watchers, 3)
    cluster.run(seconds=10)
    assert not any(link.is_guest for node in cluster.learners() for link in parent_links(cluster, node))


def test_a_watching_router_dials_each_dead_voter_once_per_check():
    cluster = tree(2, shards=2)
    (client,), watchers = fleet_at_learners(cluster, 1)
    cluster.crash(*VOTERS)
    cluster.run(seconds=15)
    dials = dials_of(client)
    cluster.run(seconds=30)
    assert all(4 <= dials[voter] <= 12 for voter in VOTERS), dials
    cluster.restart(*VOTERS)
    await_next_change(cluster, watchers, 3)


@pytest.mark.replaces_code
@pytest.mark.parametrize(("dead", "hellos_max"), [(0, 11), (2, 15)])
def test_a_learner_asks_about_one_sibling_per_round_during_an_outage(monkeypatch, dead, hellos_max):
    cluster = tree(5)
    (client,), _ = fleet_at_learners(cluster, 1)
    (learner,) = connections(cluster, client)
    siblings = [node for node in cluster.learners() if node != learner]
    cluster.crash(*VOTERS, *siblings[:dead])
    cluster.run(seconds=15)
    process, dialed = cluster.process(learner), []
    dial = process.on_dial
    monkeypatch.setattr(process, "on_dial", lambda endpoint: (dialed.append(endpoint), dial(endpoint)))
    for _ in range(30):
        cluster.run(seconds=1)
        assert cluster.host(learner).tree.learner.siblings._alone_rounds < ALONE_ROUNDS_MIN
    hellos = [dialed.count(cluster.process(node).endpoint) for node in siblings]
    assert min(hellos) > 0
    assert sum(hellos) <= hellos_max


def parent_links(cluster, node):
    return cluster.host(node).tree.learner._links.values()


@pytest.mark.parametrize("voter_seeds", [(), (1, 2, 3)])
@pytest.mark.parametrize("reaches_sibling", [False, True])
def test_behind_a_firewall_a_watch_leaves_its_cut_off_learner_soon_after_a_long_outage(voter_seeds, reaches_sibling):
    cluster = tree(2)
    (client,), watchers = fleet_at_learners(cluster, 1, voter_seeds, is_firewalled=True)
    cluster.crash(*VOTERS)
    cluster.run(seconds=60)
    (learner,) = connections(cluster, client)
    if reaches_sibling:
        cluster.world.cut(both_ways([learner], VOTERS))
    else:
        cluster.isolate(learner)
    cluster.restart(*VOTERS)
    await_next_change(cluster, watchers, 20)
