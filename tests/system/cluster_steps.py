"""The operator's steps that change the cluster."""

from concurrent.futures import ThreadPoolExecutor

from tests.system import keyspace
from tests.system.clock import pause
from tests.system.operating import NotPossible
from tests.system.world import ADDED_LEARNERS, GROWN_SHARDS, HOSTS_MAX, SPLIT_BYTES, id_of

WITHIN_SECONDS = 20
LIMITS = {
    "log_bytes_max": 300_000,
    "write_buffer_bytes_max": 200_000,
    "flush_age_ms_max": 1000,
    "scan_entries_max": 500,
    "requests_in_flight_max": 256,
    "apply_entries_max": 4,
    "turns_in_flight_max": 1,
    "snapshot_chunk_bytes": 16_384,
}
"""Lower values for limits that may differ between hosts."""


def add_host(operator):
    cluster = operator.cluster
    if len(cluster.hosts) >= HOSTS_MAX or not operator.unused_hosts:
        raise NotPossible
    host = operator.unused_hosts.pop(0)
    cluster.start(host)
    cluster.hosts = [*cluster.hosts, host]


def remove_host(operator):
    cluster = operator.cluster
    if len(cluster.hosts) <= 3 or cluster.world.grows:
        raise NotPossible
    members = _members(cluster)
    if operator.leaving_host is None:
        if len(members) <= 3:
            raise NotPossible
        # Two founders stay, so that the endpoints of all programs and learners keep working.
        operator.leaving_host = operator.random.choice(members[2:])
    host = operator.leaving_host
    if host in members:
        cluster.command("drain", id_of(host), "--within", WITHIN_SECONDS)
        cluster.command("member", "remove", "--host", id_of(host), "--within", WITHIN_SECONDS)
        shards = [
            each for each in cluster.query("shards")["shards"] if each["leader"] and id_of(host) in each["voters"]
        ]
        operator.expect_effect(f"the shards of the removed {host}", shards, [])
    with cluster.reserved([host]) as nodes:
        if nodes:
            cluster.hosts = [each for each in cluster.hosts if each != host]
            cluster.stop(host)
            operator.leaving_host = None


def _members(cluster):
    ids = {host["id"] for host in cluster.query("hosts")["hosts"]}
    return [host for host in cluster.hosts if id_of(host) in ids]


def move_leader(operator):
    """Move a leader's replica to a host that has none, or else transfer the leadership."""
    cluster = operator.cluster
    shard = operator.random.choice(cluster.query("shards")["shards"])
    if not shard["leader"] or operator.leaving_host:
        raise NotPossible
    if spare := [id_of(host) for host in cluster.hosts if id_of(host) not in shard["voters"]]:
        hosts = ["--host", shard["leader"], "--by", operator.random.choice(spare)]
        cluster.command("member", "replace", "--shard", shard["shard"], *hosts, "--within", WITHIN_SECONDS)
    else:
        cluster.command("transfer", "--shard", shard["shard"], "--to", operator.random.choice(shard["voters"]))


def add_learner(operator):
    cluster = operator.cluster
    if not operator.unused_learners:
        raise NotPossible
    learner = operator.unused_learners.pop(0)
    parents = operator.random.sample([*cluster.hosts[:2], *cluster.world.learners], 2)
    cluster.disk(learner)  # Before a fault can choose the learner, and resize that disk.
    cluster.learners = cluster.learners | {learner: parents}
    cluster.start(learner)


def remove_learner(operator):
    cluster = operator.cluster
    with cluster.reserved(ADDED_LEARNERS) as learners:
        if not learners:
            raise NotPossible
        with operator.recorder.during("fault", name="stop", impaired=learners[:1]):
            cluster.learners = {name: parents for name, parents in cluster.learners.items() if name != learners[0]}
            cluster.stop(learners[0])


def split(operator):
    cluster, random = operator.cluster, operator.random
    key = random.choice([keyspace.beat_key, keyspace.account_key])(random.choice(keyspace.TAGS))
    done = cluster.query("split", operator.router.admin.shard_of(key), *random.choice([[], ["--at", key]]))
    leaders = {shard["shard"]: shard["leader"] for shard in cluster.query("shards")["shards"]}
    if leaders.get(done["shard"]):  # Otherwise only lagging hosts may have answered.
        operator.expect_effect(f"{list(leaders)} include the new shard of {done}", done["new_shard"] in leaders, True)


def split_and_lose_the_leader(operator):
    """A split takes only milliseconds, so an independent kill would hardly ever meet one."""
    cluster, admin = operator.cluster, operator.router.admin
    shard = operator.random.choice(admin.view(learners=False).shards)
    with cluster.reserved([f"host-{shard.leader}"] if shard.leader else []) as hosts, ThreadPoolExecutor() as pool:
        if not hosts:
            raise NotPossible
        splitting = pool.submit(admin.split, shard.shard)
        pause(operator.random.uniform(0, 0.1))
        with operator.recorder.during("fault", name="kill", impaired=hosts):
            cluster.kill(*hosts)
            cluster.start(*hosts)
            cluster.await_ready(hosts, 5)
        done = splitting.result()
    reply = [done.shard, done.new_shard, done.epoch, done.slot, done.key and done.key.hex()]
    operator.recorder.note("split", reply=reply)


def restart_with_another_limit(operator):
    cluster, random = operator.cluster, operator.random
    with cluster.reserved([random.choice(cluster.hosts + cluster.servers)]) as nodes:
        if not nodes:
            raise NotPossible
        (node,) = nodes
        # Worlds with an even seed must keep their whole history.
        allowed = [each for each in LIMITS.items() if cluster.world.seed % 2 or each[0] != "log_bytes_max"]
        limits = cluster.limits[node] = dict(random.sample(allowed, 2))
        with operator.recorder.during("fault", name="restart", impaired=nodes, limits=limits):
            cluster.stop(node)
            cluster.start(node)
            cluster.await_ready(nodes, 5)


def compact(operator):
    if operator.cluster.world.seed % 2 == 0:  # The other worlds must keep their whole history.
        raise NotPossible
    operator.cluster.command("compact")


def break_lock(operator):
    cluster = operator.cluster
    locks = [lock for lock in cluster.query("locks")["locks"] if not lock["name"].startswith("probe")]
    if not locks:
        raise NotPossible
    lock = operator.random.choice(locks)
    with operator.recorder.during("break", lock=lock["name"], fencing=lock["fencing"]) as event:
        cluster.command("delete", lock["key"])
        operator.recorder.update(event, is_done=True)
    fencings = [each.fencing for each in operator.router.contenders(lock["name"])]
    operator.expect_effect(f"the deleted claim of {lock} is listed", lock["fencing"] in fencings, False)


def grow(operator):
    """Store a third of the data that ``GROWN_SHARDS`` cannot hold, unless it is all there."""
    prefix, value_bytes = keyspace.GROWTH, 1000
    needed, stored = (GROWN_SHARDS + 2) * SPLIT_BYTES // value_bytes, operator.router.count(prefix=prefix)
    if stored >= needed:
        raise NotPossible
    keys = [prefix + operator.recorder.unique() for _ in range(needed // 3)]
    operator.store_resting(keys, value_bytes)


STEPS = [add_host, remove_host, move_leader, add_learner, remove_learner, split, split_and_lose_the_leader]
STEPS += [restart_with_another_limit, compact, break_lock, break_lock]
GROWING_STEPS = [grow, grow, grow, add_host]
