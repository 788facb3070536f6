"""The operator's steps that check replies while no fault is injected. Each fails until the cluster has settled."""

from shardraft_router.blocking import HostUnreachable, Stale
from tests.system import keyspace
from tests.system.clock import now
from tests.system.cluster import CommandFailed
from tests.system.replies import Fields, NewCluster, true_tiers, wrong_fields
from tests.system.world import id_of


def _require(reply, expected):
    if wrong := dict(wrong_fields(reply, expected, type(reply).__name__)):
        raise CommandFailed(f"these fields are wrong: {wrong}")


def inspect_new_cluster(operator):
    cluster, admin = operator.cluster, operator.router.admin
    view, health = admin.view(), admin.health()
    expected = NewCluster(view, cluster.world, cluster.network.endpoints, cluster.trees, now() - cluster.began)
    _require(view, expected.view())
    _require(health, expected.health(health))


def inspect_tiers(operator):
    """A learner may change its parents at any time, so only a step that can be repeated can demand the exact tier."""
    cluster, statuses, readings = operator.cluster, [], {}
    for learner in cluster.learners:
        with cluster.open_router([learner]) as router:
            router.prefer(endpoint := cluster.endpoints([learner]))
            if isinstance(status := router.status_of(endpoint), HostUnreachable):
                raise status.error
            statuses.append(status)
            readings[learner] = router.read(keyspace.QUIET_KEY, Stale())
    tiers = true_tiers(statuses)
    for learner, reading in readings.items():
        _require(reading, Fields(served_by=cluster.endpoints([learner]), tier=tiers.get(id_of(learner))))


def record_shards(operator):
    """Record the final shards, with which the checks compare the fields of earlier errors and splits."""
    view = operator.router.admin.view(learners=False)
    _require(view, Fields(all_led=True, shard_map=lambda found: found and len(found.shards) == len(view.shards)))
    shard_map, is_hashed = view.shard_map, operator.cluster.world.partitioning == "hash"
    owners = {str(tag): shard_map.locate(keyspace.beat_key(tag).encode())[0].shard for tag in keyspace.TAGS}
    operator.recorder.note(
        "shards",
        began=operator.cluster.began,
        ids=[each.shard for each in view.shards],
        last_index=max(each.last_index for status in view.hosts for each in status.shards),
        of_tag={tag: [shard, *shard_map.ancestors_of(shard)] for tag, shard in owners.items()},
        splits=[
            [each.parent, each.child, each.epoch]
            + ([int.from_bytes(each.boundary), None] if is_hashed else [None, each.boundary.hex()])
            for each in shard_map.splits
        ],
    )
