"""Retries that put a batch into the log twice, which random faults rarely show to a watch.

``test_retries`` runs them on the real source tree, and ``tests/planted`` on trees with a bug.
"""

from shardraft.kv.commands import ANY_REVISION, PUT
from shardraft.sim.network import LinkQuality
from shardraft_router.core import RouterLimits
from tests.sim.cluster import Cluster
from tests.sim.watches.test_watches import token_of_now, watch


def write_is_retried_after_another(seed):
    cluster = Cluster(seed=seed)
    leader, network = cluster.elect(), cluster.world.network
    client = cluster.world.add_client(RouterLimits(back_off_ms_max=10), lambda _: None)

    def put(key):
        call = client.track(client.core.write(PUT, key, b"", ANY_REVISION, client.clock.now_us() + 30_000_000))
        client.pump()
        return call

    cluster.wait(put(b"other"))
    token = token_of_now(cluster)
    # Only a new leader appends a retry, if it has not yet applied the first attempt. So commits must be slow.
    first, second = cluster.followers()
    for direction in (first, leader), (second, leader), (first, second), (second, first):
        network.special[direction] = LinkQuality(delay_us=100_000)
    retried = put(b"w/retried")
    cluster.run(seconds=0.02)
    between = cluster.put(b"w/between", b"")
    cluster.run(seconds=0.02)
    cluster.crash(leader)
    cluster.wait(retried, between)
    assert retried.error is between.error is None
    network.special.clear()
    cluster.run(seconds=1)

    for expected in ([b"w/retried", b"w/between"], [b"w/between"]):
        watcher = watch(cluster, token=token)
        cluster.run(seconds=0.5)
        if (keys := [change.key for change in watcher.backlog]) != expected:
            raise cluster.world.failure(f"a watcher was told of {keys}, and not of {expected}")
        token = watcher.pop().token


SCENARIOS = {"write_is_retried_after_another": write_is_retried_after_another}
