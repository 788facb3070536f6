"""A leader that an operator has chosen does not transfer the leadership to the preferred replica.

See docs/protocol/raft.md, "Handing over leadership".
"""

from __future__ import annotations

from tests.raft.cluster import Cluster


def test_a_transfer_with_keep_overrides_the_preferred_replica() -> None:
    """docs/protocol/raft.md, "Handing over leadership": the override lasts as long as the new leader leads."""
    cluster = Cluster(preferred=3)
    cluster.elect(3).transfer(2, cluster.now_us, keep=True)
    cluster.stabilize()
    cluster.run(60)
    assert (cluster.leaders(), cluster.raft(2).term) == ([2], 2)


def test_without_keep_the_preferred_replica_takes_over_again() -> None:
    cluster = Cluster(preferred=3)
    cluster.elect(3).transfer(2, cluster.now_us)
    cluster.stabilize()
    assert cluster.leaders() == [2]
    cluster.run(6)
    assert cluster.leaders() == [3]


def test_keep_ends_when_another_replica_leads() -> None:
    """If the chosen replica later leads again without ``keep``, it transfers to the preferred replica as usual."""
    cluster = Cluster(preferred=3)
    cluster.elect(3).transfer(2, cluster.now_us, keep=True)
    cluster.stabilize()
    cluster.raft(2).transfer(1, cluster.now_us)
    cluster.stabilize()
    assert cluster.leaders() == [1]
    cluster.raft(1).transfer(2, cluster.now_us)
    cluster.stabilize()
    assert cluster.leaders() == [2]
    cluster.run(6)
    assert cluster.leaders() == [3]


def test_keep_ends_with_a_restart() -> None:
    cluster = Cluster(preferred=3)
    cluster.elect(3).transfer(2, cluster.now_us, keep=True)
    cluster.stabilize()
    cluster.nodes[2].restart()
    cluster.run(12)
    assert cluster.leaders() == [3]


def test_keep_can_be_added_to_a_transfer_in_progress() -> None:
    cluster = Cluster(preferred=3)
    leader = cluster.elect(1)
    cluster.propose(1, "x")
    leader.transfer(2, cluster.now_us)
    leader.transfer(2, cluster.now_us, keep=True)
    cluster.stabilize()
    cluster.run(12)
    assert cluster.leaders() == [2]


def test_keep_leadership_prevents_the_transfer_to_the_preferred_replica() -> None:
    cluster = Cluster(preferred=3)
    cluster.elect(1).keep_leadership()
    cluster.run(12)
    assert cluster.leaders() == [1]
