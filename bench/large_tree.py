"""Measures the cost of large read trees to the voters. It runs in the simulator, so results are machine-independent.

    python -m bench.large_tree

Exits with code 1 if a leader sends over 5 % more frames or bytes with 1,200 learners than with 24.
"""

from __future__ import annotations

import sys
from collections import Counter
from random import Random

import attrs

from shardraft.config import HostConfig, Limits
from shardraft.host.messages import PeerMessage, SnapshotChunk
from shardraft.host.turn import Turn
from shardraft.sim.faults.parents import is_following, read_at
from shardraft.sim.process import Process
from shardraft.types import HostId
from shardraft.wire.peer import encode_link_frame, encode_peer_frame
from tests.sim.cluster import Cluster

SECONDS = 4
STEPS_PER_SECOND = 10
"""Each step has one write, and one read at every learner."""
BOUND_US = 500_000


@attrs.define
class Sent:
    """The encoded frames and bytes that one host sent to hosts and learners."""

    frames: int = 0
    octets: int = 0
    snapshots: Counter[HostId] = attrs.field(factory=Counter)
    """The number of snapshot transfers started by each process of the cluster."""

    def add(self, frame: bytes) -> None:
        self.frames += 1
        self.octets += len(frame)


def count_sent(cluster: Cluster, host: HostId) -> Sent:
    """Install counting hooks in the world, and return the counters of ``host``, which start at zero."""
    sent, world = Sent(), cluster.world
    peer_frame, turn_begun = world.peer_frame, world.turn_begun

    def count_frame(source: HostId, target: HostId, messages: tuple[PeerMessage, ...]) -> None:
        if source == host:
            sent.add(encode_peer_frame(messages))
        peer_frame(source, target, messages)

    def count_turn(process: Process, turn: Turn) -> None:
        for _, messages in turn.link_messages:
            sent.snapshots[process.node] += sum(
                isinstance(each, SnapshotChunk) and not each.number for each in messages
            )
            if process.node == host:
                sent.add(encode_link_frame(messages))
        turn_begun(process, turn)

    vars(world).update(peer_frame=count_frame, turn_begun=count_turn)
    return sent


def read(learner: Process) -> None:
    read_at(learner, BOUND_US)


def leader_sends(tiers: tuple[int, ...]) -> Sent:
    """Return the leader's traffic under a steady load of writes and bounded reads.

    Each learner has the whole tier above as candidate parents, in its own order.
    """
    cluster = Cluster(learners=tiers)
    cluster.write(b"k", b"v")
    cluster.run(seconds=12)  # Gives the leader time to move its children to other parents.
    learners = cluster.world.learners()
    assert Counter(cluster.host(each.node).tier for each in learners) == dict(enumerate(tiers, 1))
    sent, random = count_sent(cluster, cluster.elect()), Random(1)
    for _ in range(SECONDS * STEPS_PER_SECOND):
        cluster.put(b"k", b"v" * 100)
        for learner in learners:
            cluster.world.agenda.after(random.randrange(1_000_000 // STEPS_PER_SECOND), read, learner)
        cluster.run(seconds=1 / STEPS_PER_SECOND)
    assert all(is_following(each) and read_at(each, BOUND_US) for each in learners)
    return sent


def cold_start(tiers: tuple[int, ...]) -> tuple[int, int]:
    """Start all learners at once after the logs were compacted.

    Returns the number of snapshots sent by voters, and the number sent by learners.
    """
    cluster = Cluster(learners=tiers, config=HostConfig(limits=Limits(log_bytes_max=4_000, flush_age_ms_max=50)))
    cluster.crash(*cluster.learners())
    for number in range(40):
        cluster.write(b"k%d" % number, b"v" * 500)
    cluster.run(seconds=1)
    snapshots = count_sent(cluster, 0).snapshots
    cluster.restart(*cluster.learners())
    cluster.settle()
    assert cluster.get_everywhere(b"k0") == b"v" * 500
    by_voters = sum(snapshots[host] for host in cluster.members())
    return by_voters, snapshots.total() - by_voters


def idle_turns() -> list[float]:
    """Return the turns per second in an idle cluster of a feeding host, a tier 1 learner and a tier 2 learner."""
    cluster = Cluster(learners=(1, 1))
    cluster.run(seconds=10)
    processes = [cluster.process(node) for node in (cluster.host(101).tree.parent, 101, 102)]
    before = [process.turns for process in processes]
    cluster.run(seconds=10)
    return [(process.turns - turns) / 10 for process, turns in zip(processes, before, strict=True)]


def main() -> int:
    print("idle, turns a second: {:.0f} at a host that feeds, {:.0f} below it, {:.0f} at a leaf".format(*idle_turns()))
    print("100 cold learners: the 3 voters send {} copies, learners {}".format(*cold_start((100,))), flush=True)
    few, many = leader_sends((24,)), leader_sends((48, 1_152))
    for learners, sent in ((24, few), (1_200, many)):
        print(f"{learners:5,} learners: the leader sends {sent.frames} frames, {sent.octets:,} bytes in {SECONDS} s")
    more = (many.frames / few.frames - 1, many.octets / few.octets - 1)
    print("that is {:+.1%} frames and {:+.1%} bytes".format(*more))
    return int(max(more) > 0.05)


if __name__ == "__main__":
    sys.exit(main())
