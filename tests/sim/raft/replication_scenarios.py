"""Orders of events in log replication that random faults do not produce.

``test_replication`` runs them on the real source tree. ``tests/planted`` runs them on patched trees with a bug, which
contain no tests, so this file imports nothing from ``tests``.
"""

from shardraft.config import HostConfig, RaftConfig
from tests.sim.cluster import Cluster


def a_probe_ends_before_a_divergent_tail(seed):
    """A follower must not rely on where the leader probes, so this leader probes at the start of the log."""
    cluster = Cluster(seed=seed, config=HostConfig(raft=RaftConfig(append_entries_max=2)))
    for number in range(4):
        cluster.write(b"key", b"%d" % number)
    cluster.settle()
    former = cluster.leader()
    stranded = cluster.client(via=former)
    cluster.wait(cluster.put(b"key", b"connected", via=former))
    cluster.isolate(former)
    for number in range(3):
        cluster.wait(cluster.put(b"key", b"lost %d" % number, via=former, timeout_seconds=0.05))
    cluster.world.cut([(stranded.node, cluster.process(former).node)])
    leader = cluster.elect_other_than(former)
    for number in range(6):
        cluster.wait(cluster.put(b"key", b"kept %d" % number, via=leader))
    raft = cluster.host(leader).voters[1].raft
    raft.leading.progress[raft.membership.replica_on(former)].become_probe()
    cluster.heal()
    cluster.settle()
    if cluster.get_everywhere(b"key") != b"kept 5":
        raise cluster.world.failure("the former leader kept its own entries")


SCENARIOS = {"a_probe_ends_before_a_divergent_tail": a_probe_ends_before_a_divergent_tail}
