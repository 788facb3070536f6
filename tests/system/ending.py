"""The last phase of a run. The faults have ended, so each of these steps must succeed."""

import json
import time

from shardraft_router.blocking import Stale
from tests.system import cluster_steps, data_steps, inspections, keyspace
from tests.system.clock import now, wait_until
from tests.system.cluster import PATIENCE_SECONDS, CommandFailed
from tests.system.history import OK, UNKNOWN, History
from tests.system.mirroring import finish_mirror
from tests.system.world import GROWN_SHARDS, HOSTS_MAX, PROGRAMS

PROGRAM_SECONDS_MAX = 120
"""Twice the longest timeout of a call. A program that has not ended by then hangs."""
SECONDS_PER_RESTORE_POINT = 30
LAST_BEAT_SECONDS = 20


def end_run(operator, *, judges_harm):
    steps = [stop_programs, finish_mirror]
    if judges_harm:
        steps += [finish_growing] * operator.cluster.world.grows + [settle]
    steps += [stop_leaf, read_resting_keys, inspections.inspect_tiers, inspections.record_shards]
    for step in [*steps, stop_learners, finish_archive, read_archive, restore_cluster]:
        if not operator.complete(step, "the_cluster_recovers"):
            return


def _stop(operator, programs):
    cluster, deadline = operator.cluster, now() + PROGRAM_SECONDS_MAX
    for program in programs:
        (cluster.directory / f"stop-{program}").touch()
    for program in programs:
        if (code := cluster.await_exit(program, max(deadline - now(), 1))) is not None:
            operator.recorder.expect("nothing_crashes", f"the exit code of {program}", code, 0)


def stop_programs(operator):
    _stop(operator, [program for program in PROGRAMS if program != "leaf"])
    operator.cluster.stop("gateway")


def stop_leaf(operator):
    """Wait until the leaf's watch has a last beat of each tag. Any earlier change that it lacks is then a gap."""
    recorder, value = operator.recorder, operator.recorder.unique()
    beats = dict.fromkeys(map(keyspace.beat_key, keyspace.TAGS), value)
    with recorder.during("write", written=beats) as event:
        revisions = operator.router.put_many(dict.fromkeys(beats, value.encode()))
        recorder.update(event, outcome=OK, revisions={key.decode(): each for key, each in revisions.items()})

    def has_arrived():
        deliveries = History.read(operator.cluster.directory, "leaf").of("changes")
        return beats.items() <= {(key, text) for each in deliveries for key, text, _ in each.changes}

    if not wait_until(has_arrived, LAST_BEAT_SECONDS):  # A watch that is opening misses it, so the step is repeated.
        raise CommandFailed("the last write does not reach the watch at the second tier")
    _stop(operator, ["leaf"])


def read_resting_keys(operator):
    """These were written once, and have since gone through all splits, moves and restarts."""
    found = operator.scanned(keyspace.BULK) | operator.scanned(keyspace.GROWTH)
    acknowledged = {key: found.get(key) for key in operator.resting}
    operator.recorder.expect("resting_keys_survive", "the keys that were written once", acknowledged, operator.resting)


def _expect_eventually(operator, check, subject, function, expected):
    began, results = now(), []

    def is_expected():
        results.append(function())
        return results[-1] == expected

    wait_until(is_expected, PATIENCE_SECONDS, 2)
    operator.recorder.expect(check, subject, results[-1], expected, began=began)


def finish_growing(operator):
    for step in cluster_steps.grow, cluster_steps.add_host:
        while outcome := operator.take(step).outcome:
            if outcome == UNKNOWN:
                raise CommandFailed(f"{step.__name__} failed")

    def placement():
        shards = operator.cluster.query("shards")["shards"]
        return {
            "shards": min(len(shards), GROWN_SHARDS),
            "voting hosts": len({host for shard in shards for host in shard["voters"]}),
            "leading hosts": len({shard["leader"] for shard in shards if shard["leader"]}),
            "plan": operator.cluster.query("plan")["steps"],
        }

    expected = {"shards": GROWN_SHARDS, "voting hosts": HOSTS_MAX, "leading hosts": HOSTS_MAX, "plan": []}
    _expect_eventually(operator, "shards_split_and_spread", "the placement", placement, expected)


def settle(operator):
    cluster, router, check = operator.cluster, operator.router, "the_cluster_settles"
    if operator.leaving_host:
        cluster_steps.remove_host(operator)

    def findings():
        health = router.admin.health()
        return None if health.verdict == "healthy" else str(health.findings)

    def differences_at(learner):
        with cluster.open_router([learner]) as nearby:
            nearby.prefer(cluster.endpoints([learner]))
            return operator.contents(nearby, policy=Stale()).items() ^ operator.contents().items()

    _expect_eventually(operator, check, "the findings of health", findings, None)
    _expect_eventually(operator, check, "the keys with a TTL", lambda: operator.scanned(keyspace.EXPIRING), {})
    for learner in cluster.learners:
        _expect_eventually(operator, check, f"wrong keys at {learner}", lambda at=learner: differences_at(at), set())


def stop_learners(operator):
    for learner in operator.cluster.learners:
        operator.cluster.stop(learner)


def finish_archive(operator):
    """Record the final state, and stop the archiver once it has that state."""
    cluster, began, file = operator.cluster, now(), operator.new_file("backup")
    data_steps.rewrite_accounts(operator.router)
    contents, timestamp = operator.contents(), time.time()

    def is_archived():
        operator.router.put("operator/last", b"")  # An idle archive advances only once a minute.
        return any(end > timestamp for _, end in data_steps.check_archive(operator)["periods"])

    if not wait_until(is_archived, PATIENCE_SECONDS, 1):
        raise CommandFailed("the archive does not reach the present")
    cluster.command("backup", file, "--from", cluster.archive, "--at", "latest")
    if operator.contents() != contents:  # A write with an unknown outcome can arrive at any time.
        raise CommandFailed("keys change although all programs have ended")
    operator.record_snapshot("the final state", contents, began)
    operator.recorder.expect("restores_are_whole", "the end of the archive", operator.contents_of(file), contents)
    cluster.stop("archiver")


def read_archive(operator):
    cluster, recorder = operator.cluster, operator.recorder
    before = data_steps.check_archive(operator)
    periods = before["periods"]
    recorder.note("archive", periods=periods)
    seconds = int(periods[-1][1] - periods[0][0])
    # A time within a transfer is the hardest to restore.
    offset = time.time() - now()
    transfers = [(each.began + offset, each.ended + offset) for each in History.read(cluster.directory).of("transfer")]
    archived = [each for each in transfers if any(start < each[0] and each[1] < end for start, end in periods)]
    for _ in range(seconds // SECONDS_PER_RESTORE_POINT):
        try:
            data_steps.replay_archive(operator, archived or periods)
        except CommandFailed as error:  # Repeating this step would draw another time, and hide the failure.
            recorder.expect("restores_are_whole", "the error of a replay", str(error), None)
    if before["bases"] > 1:  # The archive has had a gap. A long series fails if that happens in each of its runs.
        return
    lines = cluster.command(
        "history", "--prefix", keyspace.KEYS, "--from", cluster.archive, "--json"
    ).stdout.splitlines()
    changes = [
        (each["key"], each.get("value", "").rstrip() or None, each["revision"]) for each in map(json.loads, lines)
    ]
    recorder.note("changes", stream=recorder.note("stream", mode="archive", prefix=keyspace.KEYS).id, changes=changes)
    # A short --keep is also the interval between bases. The check then replays the first base up to the second.
    cluster.command("archive", cluster.archive, "--once", "--keep", f"{seconds - 1}s")
    recorder.expect("bases_are_reproduced", "their number", data_steps.check_archive(operator)["bases_reproduced"], 1)


def restore_cluster(operator):
    cluster = operator.cluster
    file, contents = data_steps.back_up(operator)
    for node in cluster.processes.keys() & cluster.hosts:
        cluster.kill(node)
    data_steps.restore(operator, file, contents, {host: host for host in cluster.hosts[:3]})
