"""``--partial-healing``: the faults first end only for a connected majority of the hosts, which must make progress.

Otherwise a recovery that needlessly waits for one more host would pass, because the final healing brings all back.
"""

from __future__ import annotations

from random import Random

from shardraft.sim.network import both_ways
from shardraft.sim.world import World
from shardraft.types import ShardId


class Minority:
    """Fewer than half of the hosts, which stay cut off from the other hosts, and for some seeds from everyone."""

    def __init__(self, world: World) -> None:
        self._world = world
        random = Random(f"minority {world.options.seed}")
        hosts = [process.node for process in world.voters() if process.node not in world.absent]
        self.hosts = sorted(random.sample(hosts, (min(len(hosts), world.options.hosts) - 1) // 2))
        others = random.choice((hosts, [*world.processes, *[client.node for client in world.clients]]))
        self.directions = both_ways(self.hosts, [node for node in others if node not in self.hosts])

    def is_needed_by(self, shard: ShardId) -> bool:
        """Returns whether the other hosts lack a majority in the committed configuration, or in a replica's latest."""
        world = self._world
        hosts = [process.host for process in world.voters() if process.host is not None]
        latest = [host.voters[shard].raft.membership for host in hosts if shard in host.voters]
        # Healing does not restart a replica that a fault has stopped.
        stopped = [process.node for process in world.voters() if shard in process.stopped]
        missing = {*self.hosts, *world.absent, *stopped}
        for membership in (world.invariants.members.committed(shard), *latest):
            present = {member.replica for member in membership.members if member.host not in missing}
            for voters in (membership.voters, membership.voters_outgoing):
                if voters and 2 * len(present.intersection(voters)) <= len(voters):
                    return True
        return False
