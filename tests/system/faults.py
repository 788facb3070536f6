"""Injects faults in *episodes*: up to three faults begin, last for a while and end, and then the cluster rests.

Each fault is a context manager. Its event lists the nodes that it has ``impaired``, of which the checks expect nothing.
"""

import signal
import threading
from contextlib import ExitStack, contextmanager, suppress
from itertools import permutations
from random import Random

from shardraft_router.blocking import ShardraftError
from tests.system.checks.conditions import RECOVERY_SECONDS
from tests.system.clock import now, pause
from tests.system.cluster import DISK_MIB
from tests.system.world import HOSTS, MIXING_PROGRAMS, shuffled_forever

BRIEF_SECONDS = (0.3, 1.5, 3, 6)
LASTING_SECONDS = {
    "kill": (*BRIEF_SECONDS, 14, 60),
    "reboot_learners": (70,),
    "isolate_learners": (40, 40, 40, 105),
    "cut_links": (27,),
    "shrink_disks": (22,),
    "overload": (12,),
}
"""Long enough to exceed the bounds that the checks of harm set for each fault."""
FIRST_REBOOT_SECONDS = 40
"""Long enough for routers to get a list of learners without those that are down."""
CONNECTION_SECONDS_MAX = 25
"""Under one-way loss, a connection may take twice ``unacknowledged_ms_max`` to close."""
REFUSING_PUTS_MIB, REFUSING_ALL_MIB = 200, 40


class Faults:
    def __init__(self, cluster, *, are_brief, only=None):
        self._cluster, self._network, self._are_brief = cluster, cluster.network, are_brief
        self._random = Random(f"{cluster.world.seed} faults")
        kinds = [self.kill, self.kill, self.kill_leader, self.suspend, self.overload]
        if self._network.is_private:
            kinds += [self.isolate, self.isolate_learners, self.cut_links, self.shrink_disks, self.shrink_disks]
        else:
            kinds.append(self.demand_space)
        if not are_brief:
            kinds.append(self.reboot_learners)
        self._kinds = [kind for kind in kinds if not only or kind.__name__ in only]
        self._shapes = shuffled_forever(self._random, ["one link", "one way", "bridge", "ring"])

    def inject_until(self, deadline):
        random = self._random
        for first in shuffled_forever(random, self._kinds):
            pause(min(random.uniform(1, 4) if self._are_brief else random.uniform(4, 12), deadline - now()))
            if now() >= deadline:
                return
            durations = LASTING_SECONDS.get(first.__name__, (*BRIEF_SECONDS, 14))
            seconds = random.choice(BRIEF_SECONDS if self._are_brief else durations)
            excluded = first, self.overload, self.reboot_learners
            others = [kind for kind in dict.fromkeys(self._kinds) if kind not in excluded]
            with ExitStack() as episode:
                episode.enter_context(first())
                for kind in random.sample(others, min(len(others), random.choice([0, 0, 0, 1, 1, 2]))):
                    pause(random.random())
                    episode.enter_context(kind())
                pause(min(seconds, deadline - now()))
                self._cluster.kill("mirror")  # It may be holding back a part of a transaction, or be inside a commit.
            self._cluster.start("mirror")
            if random.random() < 0.5:  # The manual promises more to routers that have not met a fault yet.
                self._cluster.kill("fleet")
                self._cluster.start("fleet")

    def _recorded(self, name, impaired, **fields):
        return self._cluster.recorder.during("fault", name=name, impaired=impaired, **fields)

    def _some(self, nodes):
        return self._random.sample(list(nodes), self._random.randint(1, len(nodes)))

    def _victims(self):
        cluster, random = self._cluster, self._random
        servers = [[], [random.choice(cluster.hosts)], self._some(cluster.hosts), self._some(cluster.learners)]
        clients = [*MIXING_PROGRAMS, "gateway", "archiver"]
        chosen = random.choice(servers)
        return chosen + random.sample(clients, random.randint(0 if chosen else 1, 2))

    @contextmanager
    def kill(self, victims=None):
        cluster = self._cluster
        with cluster.reserved(victims or self._victims()) as nodes, self._recorded("kill", nodes):
            for node in nodes:
                cluster.kill(node)
            yield
            for node in nodes:
                cluster.start(node)
            cluster.await_ready(nodes, 5)

    def reboot_learners(self):
        """Kill the second tier, and the other learners soon after it has returned."""
        learners = self._cluster.world.learners
        lower = [learner for learner, parents in learners.items() if parents[0] in learners]
        with self.kill(lower):
            pause(FIRST_REBOOT_SECONDS)
        pause(RECOVERY_SECONDS + 3)  # Otherwise the checks would expect nothing of either tier.
        return self.kill([learner for learner in self._cluster.learners if learner not in lower])

    def kill_leader(self):
        """Kill a leader, at times with the archiver, which must then resume at another host."""
        leaders = []
        with suppress(ShardraftError), self._cluster.open_router(self._cluster.hosts, 2) as router:
            leaders = [f"host-{shard.leader}" for shard in router.admin.view(learners=False).shards if shard.leader]
        return self.kill(
            [self._random.choice(leaders or self._cluster.hosts), *self._random.choice([[], ["archiver"]])]
        )

    @contextmanager
    def suspend(self):
        with self._cluster.reserved(self._victims()) as nodes, self._recorded("pause", nodes):
            self._signal(nodes, signal.SIGSTOP)
            yield
            self._signal(nodes, signal.SIGCONT)

    def _signal(self, nodes, number):
        for node in nodes:
            self._cluster.processes[node].send_signal(number)

    def isolate(self):
        world = self._cluster.world
        return self._partition(self._victims(), self._random.choice([world.nodes, world.servers]))

    def isolate_learners(self):
        """Cut some learners off from the tree. Programs still reach them."""
        learners = list(self._cluster.learners)
        count = self._random.randint(len(learners) // 2, len(learners) - 1)
        return self._partition(self._random.sample(learners, count), self._cluster.world.servers)

    @contextmanager
    def _partition(self, nodes, others):
        outward = [(node, other) for node in nodes for other in others if other not in nodes]
        directions = outward + [pair[::-1] for pair in outward]
        with self._recorded("partition", nodes):
            self._network.drop(directions)
            yield
            self._network.restore(directions)

    @contextmanager
    def cut_links(self):
        """Cut links between hosts, so that each shard keeps a majority, and all hosts stay connected through others."""
        hosts = list(self._cluster.hosts)
        self._random.shuffle(hosts)
        pairs, middle = list(permutations(range(len(hosts)), 2)), len(hosts) // 2
        shapes = {"one link": [(0, 1), (1, 0)], "one way": [(0, 1)]}
        if len(hosts) > 3:
            shapes["bridge"] = [pair for pair in pairs if min(pair) < middle < max(pair)]
            shapes["ring"] = [(one, other) for one, other in pairs if 1 < abs(one - other) < len(hosts) - 1]
        shape = next(each for each in self._shapes if each in shapes)
        directions = [(hosts[source], hosts[target]) for source, target in shapes[shape]]
        ends = {end for pair in directions for end in (pair, pair[::-1]) if self._network.is_connected(*end)}
        with self._recorded("cut links", [], shape=shape, directions=directions) as event:
            self._network.drop(directions)
            yield
            if ends and now() - event.began >= CONNECTION_SECONDS_MAX:
                self._cluster.recorder.update(
                    event, connected=[end for end in ends if self._network.is_connected(*end)]
                )
            self._network.restore(directions)

    @contextmanager
    def overload(self):
        """Flood the hosts. They get only a fifth of the time, as under a CPU quota, so a cheap flood is enough."""
        cluster, stop = self._cluster, threading.Event()

        def throttle():
            while not stop.wait(0.04):
                self._signal(nodes, signal.SIGSTOP)
                pause(0.16)
                self._signal(nodes, signal.SIGCONT)

        with cluster.reserved(cluster.hosts) as nodes, self._recorded("overload", HOSTS):
            cluster.start("flood")
            throttling = threading.Thread(target=throttle, daemon=True)
            throttling.start()
            yield
            stop.set()
            throttling.join()
            cluster.kill("flood")

    @contextmanager
    def shrink_disks(self):
        cluster, random = self._cluster, self._random
        nodes = [*self._some(cluster.hosts), random.choice(list(cluster.learners))]
        free_mib = {node: REFUSING_ALL_MIB if random.random() < 0.15 else REFUSING_PUTS_MIB for node in nodes}
        with self._recorded(
            "small disk", [node for node in nodes if free_mib[node] == REFUSING_ALL_MIB], free=free_mib
        ):
            for node in nodes:
                self._network.set_free_space(cluster.disk(node), free_mib[node])
            yield
            for node in nodes:
                self._network.set_free_space(cluster.disk(node), DISK_MIB)

    @contextmanager
    def demand_space(self):
        """Where disks cannot shrink, restart hosts so that they need more free space than any disk has."""
        cluster = self._cluster

        def restart(free_bytes_min):
            for node in nodes:
                cluster.limits[node]["disk_free_bytes_min"] = free_bytes_min
                cluster.kill(node)
                cluster.start(node)
            cluster.await_ready(nodes, 5)

        with cluster.reserved(self._some(cluster.hosts)) as nodes, self._recorded("small disk", nodes):
            restart(1 << 50)
            yield
            restart(256 << 20)
