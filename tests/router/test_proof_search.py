"""The schedule of the search for a replica with a proof, and the connections that it uses."""

from shardraft.errors import Unavailable
from shardraft.requests import ScanRequest
from shardraft.shards.directory import DIRECTORY_ENTRIES_MAX
from shardraft_router.core.routing.holds import REPLICA
from shardraft_router.core.routing.proof_search import LEARNERS_PER_PAUSE, RECOVERY_US, SEARCH_PAUSE_US, VISIT_US
from shardraft_router.core.watches.sources import ChangeSources
from tests.router.cluster import FakeCluster, World, learner_at

SHORTEST_US, LONGEST_US = SEARCH_PAUSE_US


class Outage:
    """A router whose only source polls learner 100, while no replica has a proof."""

    def __init__(self, learners=3, silent=()):
        self.world = world = World(FakeCluster(shards=1, learners=dict.fromkeys(range(100, 100 + learners), 1))).ready()
        world.refuse = lambda _, request: Unavailable("no proof") if isinstance(request, ScanRequest) else None
        world.unreachable.update(map(learner_at, silent))
        self.replicas, self.links = world.core._replicas, world.core._links
        self.replicas.need()
        self.replicas.ranking.has_watches = True
        self.search = self.replicas.proof_search
        self.sources = ChangeSources(self.replicas, world.core._exchange, 1_000_000, 3_000_000)
        self.source = self.sources.of(1)
        self.need = self.source.need
        self.poll(100)

    def link(self, learner):
        return self.links.at(learner_at(learner))

    def poll(self, learner):
        self.source.link = self.link(learner)
        self.sources.unproved(self.source, self.source.link, 0, 0, self.world.now_us)

    def begin_search(self):
        self.world.sent.clear()
        self.world.pass_time((self.need.search_us - self.world.now_us) / 1e6)

    def finish_searches(self, count=1):
        for _ in range(count):
            earlier_us = self.need.searched_us
            self.begin_search()
            while self.need.searched_us == earlier_us:
                self.world.pass_time(0.5)

    def has_asked(self, learner):
        return any(endpoint == learner_at(learner) for endpoint, _ in self.world.sent)

    @property
    def pause_us(self):
        return self.need.search_us - self.need.searched_us


def test_a_poll_during_a_pause_does_not_exclude_its_learner_from_the_next_search():
    outage = Outage()
    outage.finish_searches()
    outage.poll(101)
    outage.poll(100)
    outage.finish_searches()
    assert outage.has_asked(101)


def test_a_reopened_watch_continues_the_backoff_until_a_proof_arrives():
    outage = Outage()
    outage.finish_searches(7)
    outage.sources.stop_searching()
    outage.poll(100)
    outage.finish_searches()
    assert outage.pause_us > LONGEST_US / 2
    outage.sources.proved(outage.source, outage.link(100), outage.world.now_us)
    outage.poll(100)
    outage.finish_searches()
    assert outage.pause_us == SHORTEST_US


def test_the_duration_of_a_search_counts_toward_the_interval():
    outage = Outage(13, silent=range(101, 113))
    outage.finish_searches(4)
    began_us = outage.need.search_us
    outage.finish_searches()
    assert outage.need.searched_us - began_us >= 4 * VISIT_US[1]
    assert outage.need.search_us - began_us <= LONGEST_US


def test_a_shortened_pause_is_longer_in_a_large_tree():
    outage = Outage(2 * LEARNERS_PER_PAUSE)
    outage.finish_searches(3)
    outage.search.hurry(outage.world.now_us)
    assert outage.pause_us == 2 * SHORTEST_US


def test_a_repeated_search_waits_for_a_hello_that_the_driver_has_reported_as_overdue():
    outage = Outage(silent=[101])
    outage.finish_searches()
    outage.begin_search()
    outage.world.pass_time(2)
    outage.world.refuse_connections()
    outage.world.unreachable.clear()
    outage.world.pass_time(1)
    assert outage.has_asked(101)


def test_a_search_asks_a_replica_that_returns_after_its_visit_has_failed():
    outage = Outage(silent=[101, 102])
    world = outage.world
    world.pass_time(0.5)
    world.core.host_disconnected(learner_at(101), world.now_us, "refused")
    world.settle()
    assert outage.link(101) in outage.need.asked
    world.unreachable.remove(learner_at(101))
    world.core.pin(learner_at(101))
    world.settle()
    assert outage.has_asked(101)


def test_a_source_releases_the_replica_that_it_leaves():
    outage = Outage()
    outage.replicas.use_for_watch(outage.link(100), outage.world.now_us)
    outage.need.found = outage.link(101)
    outage.sources.take_finds(outage.world.now_us)
    assert outage.link(100) not in outage.links.holds.of(REPLICA)


def test_a_router_remembers_the_learners_that_were_omitted_last():
    outage = Outage()
    ranking = outage.replicas.ranking
    first, second, *others, last = [outage.link(1000 + number) for number in range(DIRECTORY_ENTRIES_MAX + 1)]
    for link in first, second, *others, first, last:
        link.tier = 1
        ranking.order.append(link)
        ranking._rank(outage.world.now_us)
    assert list(ranking.omitted) == [*others, first, last]


def test_a_search_after_a_recovery_gives_the_usual_learner_time_to_get_a_proof():
    outage = Outage()
    outage.finish_searches(7)
    outage.world.pass_time(10)
    outage.search.link_recovered(outage.links.of(1), outage.world.now_us)
    assert outage.need.search_us == outage.world.now_us + RECOVERY_US
