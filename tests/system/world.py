"""What a seed chooses before a run starts. A *node* is a machine with one process, such as ``host-1`` or ``trio``."""

from dataclasses import dataclass
from random import Random

from tests.upgrade.released import LEVELS

HOSTS = [f"host-{number}" for number in range(1, 10)]
HOSTS_MAX = 5
"""The most hosts that run at once. The other names are for replacements, because an id is never used again."""
ADDED_LEARNERS = [f"learner-{number}" for number in range(301, 305)]
LEAF_LEARNER = "learner-201"

MIXING_PROGRAMS = ["asyncio", "trio", "threads", "script", "http"]
PROGRAMS = [*MIXING_PROGRAMS, "probe", "fleet", "leaf"]
"""``programs.__main__`` describes them."""

GROWN_SHARDS, SPLIT_BYTES = 16, 64_000


@dataclass(frozen=True)
class World:
    seed: int
    hosts: list
    learners: dict
    """The parents of each learner."""
    shards: int
    partitioning: str
    has_tls: bool
    accounts: int
    grows: bool
    """Whether one shard on three hosts must grow by itself to ``GROWN_SHARDS`` on ``HOSTS_MAX`` hosts."""
    released: list
    """The nodes that run the last release."""
    has_leases: bool = False

    @property
    def servers(self):
        """All hosts and learners that the run may start."""
        return [*HOSTS, *self.learners, *ADDED_LEARNERS]

    @property
    def nodes(self):
        return [*self.servers, *PROGRAMS, "flood", "gateway", "archiver", "mirror", "rehearsal"]

    @property
    def held_level(self):
        """The last release's feature level if a server runs it, because above that level the hosts would refuse it."""
        return max(LEVELS.values()) if set(self.released) & set(self.servers) else None

    def wants_compression(self, node):
        """Return whether the node is a learner with compression. Every other one is, so that a tree has both kinds."""
        learners = [*self.learners, *ADDED_LEARNERS]
        return node in learners[self.seed % 2 :: 2]

    def hidden_from(self, program):
        """Return the servers that a firewall hides from the program."""
        return {"fleet": HOSTS, "leaf": [each for each in self.servers if each != LEAF_LEARNER]}.get(program, [])

    def __str__(self):
        return (
            f"seed {self.seed}: {len(self.hosts)} hosts, {len(self.learners)} learners, {self.shards} "
            f"{self.partitioning} shards{', growing' * self.grows}{', TLS' * self.has_tls}"
            f"{', leader leases' * self.has_leases}; released: {', '.join(self.released) or 'none'}"
        )


def id_of(server):
    return int(server.partition("-")[2])


def draw_world(seed, *, has_release):
    random = Random(seed)
    grows = seed % 5 == 0  # Not drawn, so that every long series of seeds has such a world.
    hosts = HOSTS[: 3 if grows else random.choice([3, 3, HOSTS_MAX])]
    # Each replica of each shard costs CPU time even when it is idle, so only some worlds can afford a large tree.
    upper, lower = random.choice([(1, 1)] if grows or len(hosts) > 3 else [(1, 1), (2, 4)])
    first_tier = {f"learner-{101 + number}": random.sample(hosts, 3) for number in range(upper)}
    learners = first_tier | {f"learner-{201 + number}": [f"learner-{101 + number % upper}"] for number in range(lower)}
    released_share = random.choice([0, 0.3]) * has_release
    candidates = [*hosts, *learners, *MIXING_PROGRAMS[:-1], "fleet", "gateway", "archiver"]
    return World(
        seed=seed,
        hosts=hosts,
        learners=learners,
        shards=1 if grows else random.choice([1, 2, 3] if upper > 1 else [2, len(hosts), len(hosts), 8]),
        partitioning="hash" if grows else random.choice(["hash", "hash", "range"]),
        has_tls=random.random() < 0.4,
        accounts=random.choice([8, 40, 40, 1000]),
        grows=grows,
        released=[node for node in candidates if random.random() < released_share],
        has_leases=seed % 4 == 3,  # Not drawn either.
    )


def shuffled_forever(random, choices):
    """Yield all choices in random order, again and again. Independent draws could omit one for a whole run."""
    while choices:
        yield from random.sample(choices, len(choices))
