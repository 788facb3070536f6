"""An open router while addresses are reused, change, or are unreachable."""

import attrs
import pytest
import trio

from shardraft.admin.view import view_of
from shardraft.cli.common.outages import diagnose_outage, why_unavailable
from shardraft.requests import LearnerAddress, MapRequest, StatusRequest
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft_router import HostUnreachable
from shardraft_router.runtime import cluster_view
from shardraft_router.runtime.cluster_view import address_problem
from tests.router.cluster import CLUSTER_ID, FakeCluster, World, at, learner_at

SERVICE = "service:7000"


class Cluster(FakeCluster):
    """A one-shard cluster in which ``listening`` overrides which host answers at an address."""

    def __init__(self, **options):
        super().__init__(shards=1, **options)
        self.listening = {SERVICE: 1}

    def host_of(self, endpoint):
        return (self.listening[endpoint], 0) if endpoint in self.listening else super().host_of(endpoint)

    def advertise(self, addresses):
        known = {address.host: address.endpoint for address in self.shard_map.hosts} | addresses
        self.shard_map = attrs.evolve(self.shard_map, hosts=tuple(HostAddress(*each) for each in sorted(known.items())))

    def replace_voters(self, *hosts):
        fresh = ShardMap.bootstrap(CLUSTER_ID, tuple(HostAddress(host, at(host)) for host in hosts), 1, slots=16)
        self.shard_map = attrs.evolve(fresh, shards=(attrs.evolve(fresh.shards[0], membership_index=9),))
        self.lead(hosts[0])


def finished(world, call):
    while not call.done:
        world.refuse_connections()
        world.pass_time(0.5)
    return call


def discover(world):
    for endpoint in world.core.voters:
        finished(world, world.core.call_host(endpoint, MapRequest, world.deadline()))


@pytest.mark.parametrize("already_open", [False, True])
def test_stale_reads_continue_with_a_new_host_at_a_dead_hosts_address(already_open):
    cluster = Cluster()
    world = World(cluster).ready() if already_open else World(cluster)
    cluster.advertise({4: at(3)})
    cluster.listening[at(3)] = 4
    world.cut(at(3))
    world.settle()
    assert finished(world, world.read(b"key", stale=True)).error is None


def test_discovery_finds_a_new_learner_and_its_successor_at_the_same_address():
    world = World(Cluster()).ready()
    for learner in (101, 102):
        world.cluster.learners = (LearnerAddress(learner, learner_at(101), 1, 1),)
        discover(world)
        assert world.core.learners == world.cluster.learners
        world.kill(at(3))  # Host 3's last report still names the first learner.


@pytest.mark.parametrize("changes", ["id", "address", "both"])
@pytest.mark.parametrize("stale", [False, True])
def test_departed_learners_are_forgotten(changes, stale):
    world, sizes = World(Cluster()).ready(), []
    world.cluster.host_of = lambda endpoint: (host, 1) if endpoint in used else Cluster.host_of(world.cluster, endpoint)
    links, reports, used = world.core._links, world.core._replicas.ranking.reports, set()
    for number in range(101, 121):
        host, endpoint = 101 if changes == "address" else number, learner_at(101 if changes == "id" else number)
        used.add(endpoint)
        world.cluster.learners = (LearnerAddress(host, endpoint, 1, 1),)
        discover(world)
        assert finished(world, world.core.call_host(endpoint, MapRequest, world.deadline())).error is None
        assert finished(world, world.read(b"key", stale=stale)).error is None
        assert world.core.learners == world.cluster.learners
        (world.cut if changes == "id" else world.kill)(endpoint)
        world.pass_time(6)
        sizes.append(sum(map(len, (links.by_endpoint, links.by_host, links._listed, reports._reports))))
    assert max(sizes[10:]) <= max(sizes[:10])


@pytest.mark.parametrize("moved", [(2,), (1, 2, 3)])
def test_hosts_are_found_at_their_new_addresses(moved):
    world = World(Cluster(), endpoints=[SERVICE]).ready()
    world.cluster.advertise({host: f"new{host}:7000" for host in moved})
    world.cluster.lead(2)
    for host in moved:
        world.kill(at(host))
    if 1 in moved:
        world.cut(SERVICE)
    assert finished(world, world.put(b"key")).error is None


def test_hosts_may_swap_addresses():
    world = World(Cluster()).ready()
    world.cluster.advertise({1: at(2), 2: at(1)})
    world.cut(at(1))
    world.cut(at(2))
    for leader in (1, 2):
        world.cluster.lead(leader)
        assert finished(world, world.put(b"key")).error is None


@pytest.mark.parametrize("given", [SERVICE, learner_at(101)])
def test_the_original_endpoint_leads_to_the_successors_of_all_known_hosts(given):
    world = World(Cluster(learners={101: 1}), endpoints=[given]).ready()
    for endpoint in (at(1), at(2), at(3), SERVICE):
        world.kill(endpoint)
    assert finished(world, world.put(b"key")).error is not None
    world.cluster.replace_voters(4, 5, 6)
    world.cluster.listening[SERVICE] = 5
    world.unreachable.remove(SERVICE)
    assert finished(world, world.put(b"key")).error is None
    assert [address.host for address in world.core.shard_map.hosts] == [4, 5, 6]


def test_a_dead_host_is_listed_until_the_cluster_has_removed_it():
    world = World(Cluster()).ready()
    world.kill(at(3))
    world.cluster.replace_voters(1, 2, 4)
    world.cluster.advertise({3: at(3)})
    discover(world)
    assert at(3) in world.core.voters
    world.cluster.replace_voters(1, 2, 4)
    discover(world)
    assert world.core.voters == (at(1), at(2), at(4))


def behind_one_address(*unreachable):
    world = World(Cluster(), endpoints=[SERVICE])
    world.unreachable.update(map(at, unreachable))
    world.cluster.lead(2)
    return world


def test_the_error_says_that_only_the_given_address_answers():
    world = behind_one_address(1, 2, 3)
    error = finished(world, world.put(b"key")).error
    calls = [finished(world, world.core.call_host(each, StatusRequest, world.deadline())) for each in world.core.voters]
    status = [call.reply or HostUnreachable(call.endpoint, call.error) for call in calls]
    view = attrs.evolve(view_of(status[:1]), address_problem=address_problem(each.error for each in status[1:]))
    for text in (str(error), diagnose_outage(status), why_unavailable(view)):
        assert f"{SERVICE} answers, but the addresses that the cluster advertises are unreachable" in text
        assert f"{at(2)}: connection refused" in text
        assert "majority" not in text
        assert "--http-tunnel" in text


def test_a_lost_majority_is_not_blamed_on_an_alias():
    world = behind_one_address(2, 3)
    assert "no majority" in str(finished(world, world.put(b"key")).error)


class SlowAddressDriver:
    """A driver for ``collect_view``. A connection to host 1's advertised address opens or fails only when awaited."""

    def __init__(self, world, is_reachable):
        self.core, self._world, self._is_reachable = world.core, world, is_reachable

    async def wait_for_hosts(self, calls):
        world = self._world
        world.settle()
        for endpoint in (at(2), at(3)):
            self.core.host_disconnected(endpoint, world.now_us, "connection refused")
        world.settle()
        for call in calls:
            if call.endpoint == at(1) and self._is_reachable:
                world.unreachable.discard(at(1))
            finished(world, call)

    async def sleep(self, seconds):
        self._world.pass_time(seconds)


@pytest.mark.parametrize("is_reachable", [True, False])
def test_a_view_blames_the_advertised_addresses_only_after_trying_all_of_them(monkeypatch, is_reachable):
    world = behind_one_address(1, 2, 3)
    monkeypatch.setattr(cluster_view, "now_us", lambda: world.now_us)
    driver = SlowAddressDriver(world, is_reachable)
    view = trio.run(lambda: cluster_view.collect_view(driver, world.deadline(), prove_ages=False, learners=False))
    assert [each.host for each in view.unreachable] == [2, 3]
    if is_reachable:
        assert view.address_problem == ""
    else:
        assert f"{at(1)}: connection refused" in view.address_problem
