"""Programs that read without pause or at a fixed pace, and slow learners, for ``test_read_shares``."""

from collections import Counter
from random import Random

from shardraft.requests import Consistency
from shardraft.sim.network import LinkQuality, both_ways
from shardraft_router.core import RouterLimits
from shardraft_router.core.calls import PageCall, ReadCall
from tests.sim.cluster import Cluster

KEYS = [b"key %d" % number for number in range(50)]
VALUE_BYTES = 200
LOCAL, REMOTE = (101, 102), (103, 104)


def tree(learners, **options):
    cluster = Cluster(hosts=1, learners=(learners,), **options)
    cluster.wait(*[cluster.put(key, bytes(VALUE_BYTES)) for key in KEYS])
    cluster.settle()
    cluster.run(seconds=1)
    return cluster


class Reader:
    """A router whose ``tasks`` each make one stale read after another, ``pause_us`` apart.

    ``scan_share`` of these reads are pages of a scan.
    """

    def __init__(self, cluster, pause_us=10, tasks=1, scan_share=0.0):
        self._cluster, self._pause_us, self._scan_share = cluster, pause_us, scan_share
        self.client = cluster.world.add_client(RouterLimits(), self._completed)
        self._random = Random(self.client.node)
        self._began_us = {}
        self.served = Counter()
        """The gets that each node has answered."""
        self.waited_us = Counter()
        """The time that those gets took."""
        self.longest_us = 0
        self.hedges = 0
        self._stalled_us = {}
        for task in range(tasks):
            cluster.world.agenda.after(1 + task * pause_us // tasks, self._read)

    def _read(self):
        client = self.client
        deadline_us = client.clock.now_us() + 10_000_000
        if self._random.random() < self._scan_share:
            call = PageCall(b"", b"", len(KEYS), False, Consistency.STALE, deadline_us)
            client.core.submit_page(call)
        else:
            call = client.core.read(self._random.choice(KEYS), Consistency.STALE, deadline_us)
        self._began_us[call] = self._cluster.world.agenda.now_us
        client.pump()

    def _completed(self, call):
        assert call.error is None, call.error
        world = self._cluster.world
        took_us = world.agenda.now_us - self._began_us.pop(call)
        if isinstance(call, ReadCall):
            node = world.process_at(call.served_by).node
            self.served[node] += 1
            self.waited_us[node] += took_us
            self.longest_us = max(self.longest_us, took_us)
        for link in self.client.core._links.by_endpoint.values():
            self.hedges += link.stalled_us != self._stalled_us.get(link, 0)
            self._stalled_us[link] = link.stalled_us
        world.agenda.after(self._pause_us, self._read)

    def delay(self, node, round_trip_us):
        """Add ``round_trip_us`` to the distance between this router and ``node``."""
        for direction in both_ways([node], [self.client.node]):
            quality = LinkQuality(delay_us=LinkQuality().delay_us + round_trip_us // 2)
            self._cluster.world.network.special[direction] = quality


def measure(cluster, readers, seconds):
    """Run for ``seconds``, and return how many gets each node answered meanwhile."""
    for reader in readers:
        reader.served, reader.waited_us, reader.longest_us, reader.hedges = Counter(), Counter(), 0, 0
    cluster.run(seconds=seconds)
    return sum((reader.served for reader in readers), Counter())


def share(served, *nodes):
    return sum(served[node] for node in nodes) / served.total()


def throttle(cluster, node, seconds, pause_us=40_000):
    """Pause ``node`` again and again during the next ``seconds``, with 2 ms in between."""
    for after_us in range(0, int(seconds * 1e6), pause_us + 2_000):
        cluster.world.agenda.after(after_us, cluster.process(node).pause, pause_us)


def two_regions(seed=1, **options):
    """Return a cluster and a reader, which is 30 ms away from the voter and the ``REMOTE`` learners."""
    cluster = tree(4, seed=seed)
    reader = Reader(cluster, **options)
    for node in (1, *REMOTE):
        reader.delay(node, 30_000)
    cluster.run(seconds=2)
    return cluster, reader


def slow_pages(cluster, reader, page_us):
    """Limit the bandwidth of ``reader``, so that a page takes about ``page_us``, and a get far less."""
    cluster.world.network.bandwidths[reader.client.node] = len(KEYS) * VALUE_BYTES * 1_000_000 // page_us
