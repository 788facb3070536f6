"""One run, in a process of its own so that it can have namespaces: ``python -m tests.system.run DIRECTORY``.

It reads ``run.json`` there, and leaves the history and the logs.
"""

import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from tests.system import cluster_steps, data_steps, inspections, keyspace
from tests.system.clock import now, pause, wait_until
from tests.system.cluster import PATIENCE_SECONDS, Cluster
from tests.system.ending import end_run
from tests.system.faults import Faults
from tests.system.history import Recorder
from tests.system.mirroring import start_mirror
from tests.system.network import Loopback, PrivateNetwork
from tests.system.operating import Operator
from tests.system.stalls import record_stalls
from tests.system.world import PROGRAMS, World, id_of

BULK_KEYS = 2000
FILLER_KEYS = 8500
"""With the bulk keys, they put more rows between the accounts and the receipts than a scan holds back at its start."""


def start_servers(cluster):
    world = cluster.world
    if world.has_tls:
        cluster.issue_certificates()
    if cluster.network.is_private:
        cluster.network.drop([(program, server) for program in PROGRAMS for server in world.hidden_from(program)])
    for node in cluster.servers:
        cluster.start(node)
    assert cluster.await_ready(cluster.servers, PATIENCE_SECONDS), "the hosts and learners did not become ready"


def store_initial_keys(operator):
    accounts = map(keyspace.account_key, range(operator.cluster.world.accounts))
    initial = dict.fromkeys(accounts, keyspace.account_value(keyspace.BALANCE, 0))
    operator.router.put_many(initial, timeout_seconds=60)
    operator.store_resting([f"{keyspace.BULK}{number}" for number in range(BULK_KEYS)], timeout_seconds=60)
    if not operator.cluster.world.grows:  # There, the filler would cause the splits that the steps are to cause.
        filler = [f"{keyspace.FILLER}{number}" for number in range(FILLER_KEYS)]
        operator.router.put_many(dict.fromkeys(filler, b""), timeout_seconds=60)
    allow_splits(operator)


def allow_splits(operator):
    reply = operator.router.admin.reshape(True)
    unknown = set(reply.silent_learners) - set(map(id_of, operator.cluster.learners))
    operator.expect_effect("the reply of reshape", (reply.on, unknown), (True, set()))


def start_clients(cluster):
    cluster.start("gateway")
    cluster.start("archiver")
    # The base precedes the programs, so that the archive has each of their writes.
    assert wait_until(lambda: any(cluster.archive.glob("*.base")), PATIENCE_SECONDS), "the archiver took no base"
    check = partial(cluster.query, "archive", cluster.archive, "--check", accepted_codes=(0, 1))
    assert wait_until(lambda: check()["periods"], PATIENCE_SECONDS), "the archive can restore no time"
    start_mirror(cluster)
    with cluster.recorder.during("fault", name="start", impaired=PROGRAMS):
        for program in PROGRAMS:
            cluster.start(program)
        wait_until(lambda: len(list((cluster.directory / "history").iterdir())) > len(PROGRAMS), PATIENCE_SECONDS)


def exercise(cluster, settings):
    start_servers(cluster)
    with cluster.open_router(cluster.hosts) as router, ThreadPoolExecutor() as pool:
        operator = Operator(cluster, router)
        assert wait_until(lambda: operator.take(store_initial_keys).is_ok, PATIENCE_SECONDS), "the first writes failed"
        for step in inspections.inspect_new_cluster, inspections.inspect_tiers:
            operator.complete(step, "results_are_consistent")
        start_clients(cluster)
        deadline = now() + settings["seconds"]
        # Two threads, so that backups meet splits and moves.
        duties = cluster_steps.STEPS + cluster_steps.GROWING_STEPS * cluster.world.grows, data_steps.STEPS
        operating = [pool.submit(operator.work_until, deadline, steps, settings["steps"]) for steps in duties]
        Faults(cluster, are_brief=not settings["judges_harm"], only=settings["faults"]).inject_until(deadline)
        pause(deadline - now())  # A run may have neither faults nor steps.
        for thread in operating:
            thread.result()
        end_run(operator, judges_harm=settings["judges_harm"])


def main(directory):
    settings = json.loads((directory / "run.json").read_text())
    world = World(**settings["world"])
    for name in ("history", "logs", "files"):
        (directory / name).mkdir()
    network = (PrivateNetwork if settings["has_namespaces"] else Loopback)(world.nodes)
    cluster = Cluster(world, network, directory, Recorder(directory, "operator.1"), settings["trees"])
    stop = threading.Event()
    threading.Thread(target=record_stalls, args=(cluster, stop)).start()
    try:
        exercise(cluster, settings)
    finally:
        stop.set()
        for node in list(cluster.processes):
            cluster.kill(node)
        for log in (directory / "logs").glob("*.log"):
            _, marker, rest = log.read_text(errors="replace").partition("Traceback (most recent call last)")
            cluster.recorder.expect("nothing_crashes", f"a traceback in {log.name}", marker + rest, "")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
