"""A bank keeps its total in every audit and every restored backup, while leaders and workers are killed.

``make test-bank`` runs this. Each round takes one backup and kills one leader. A second test archives the bank through
kills, moves and splits, and checks ten restore points per round.
"""

import multiprocessing
import os
import random
import shutil
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pytest

from shardraft.archiving.timeline import Timeline
from shardraft.cli.times import format_time
from shardraft.errors import ShardraftError
from shardraft.testing import cluster
from shardraft_router.blocking import open_router
from tests.dev_cluster import SHARDRAFT
from tests.eventually import eventually
from tests.process.archiving import RunningArchiver, contents_at
from tests.process.test_backup import run

ROUNDS = int(os.environ.get("BANK_ROUNDS", "10"))
ACCOUNTS, SHARDS, WORKERS = 1000, 8, 32
KEYS = [b"account/%d" % number for number in range(ACCOUNTS)]
BALANCE = 1000
TIMEOUT_SECONDS = 60.0


def transfer(source, target, amount, transaction):
    balances = transaction.get_many([source, target])
    transaction.put(source, b"%d" % (int(balances[source]) - amount))
    transaction.put(target, b"%d" % (int(balances[target]) + amount))


def work(endpoint, certificates, counts, number):
    os.nice(10)  # On few cores, 32 workers would otherwise starve the three hosts.
    with open_router(endpoint, certificates=certificates, timeout_seconds=TIMEOUT_SECONDS) as router:
        while True:
            router.transact(partial(transfer, *random.sample(KEYS, 2), random.randint(1, 1000)))
            counts[number] += 1


class Workers:
    """Processes that transfer money. They share no lock, since any of them may be killed."""

    def __init__(self, endpoint, certificates=False):
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload([__name__])
        self._target, self._counts = (endpoint, certificates), self._context.RawArray("q", WORKERS)
        self._processes = [self._start(number) for number in range(WORKERS)]

    def _start(self, number):
        process = self._context.Process(target=work, args=(*self._target, self._counts, number), daemon=True)
        process.start()
        return process

    @property
    def transfers(self):
        assert all(each.is_alive() for each in self._processes), "a transfer failed"
        return sum(self._counts)

    def replace_some(self):
        for number in random.sample(range(WORKERS), 4):
            process = self._processes[number]
            process.kill()
            process.join()
            assert process.exitcode < 0, "a transfer failed"
            self._processes[number] = self._start(number)

    def close(self):
        for process in self._processes:
            process.kill()
            process.join()


def audit(router):
    balances = router.transact(lambda transaction: transaction.get_many(KEYS))
    assert (len(balances), sum(map(int, balances.values()))) == (ACCOUNTS, ACCOUNTS * BALANCE)
    return balances


def check_no_key_is_held(router):
    balances = audit(router)
    router.transact(lambda transaction: [transaction.put(*each) for each in transaction.get_many(KEYS).items()])
    return balances


def back_up(hosts, file, *, piped):
    target = ["--endpoint", hosts.endpoint, "--timeout", str(TIMEOUT_SECONDS)]
    done = subprocess.run([*SHARDRAFT, "backup", "-" if piped else file, *target], capture_output=True, check=False)
    assert done.returncode == 0, done.stderr.decode()
    print(*[line for line in done.stderr.decode().splitlines() if "B from" not in line], sep="\n")
    if piped:
        file.write_bytes(done.stdout)


def run_bank(hosts, router, workers, files):
    audit_seconds, stop = [], threading.Event()

    def keep_auditing():
        while not stop.wait(0.2):
            started = time.monotonic()
            audit(router)
            audit_seconds.append(time.monotonic() - started)

    def wait_for_progress():
        transfers, audits = workers.transfers + 10 * WORKERS, len(audit_seconds)
        eventually(
            lambda: auditor.done() or (workers.transfers > transfers and len(audit_seconds) > audits),
            within_seconds=TIMEOUT_SECONDS,
        )

    with ThreadPoolExecutor() as pool:
        auditor = pool.submit(keep_auditing)
        try:
            for number, file in enumerate(files):
                wait_for_progress()
                backup = pool.submit(back_up, hosts, file, piped=number % 2 == 0)
                if number % 2:  # Kill the leader once this backup has opened its file.
                    eventually(lambda: any(files[0].parent.glob("*.partial")) or backup.done())  # noqa: B023
                    stop.wait(random.uniform(0, 0.5))
                killed = hosts.kill_leader(random.choice(KEYS))
                workers.replace_some()
                wait_for_progress()
                hosts.restart(killed)
                backup.result()
        finally:
            stop.set()
        auditor.result()
    print(f"{workers.transfers:,} transfers, {len(audit_seconds)} audits, the slowest in {max(audit_seconds):.1f} s")


def test_the_total_never_changes(tmp_path):
    files = [tmp_path / f"{number}.backup" for number in range(ROUNDS)]
    with cluster(shards=SHARDS) as hosts, open_router(hosts.endpoints, timeout_seconds=TIMEOUT_SECONDS) as router:
        router.put_many(dict.fromkeys(KEYS, b"%d" % BALANCE))
        previous = audit(router)
        with closing(Workers(hosts.endpoint)) as workers:
            run_bank(hosts, router, workers, files)
        check_no_key_is_held(router)
    with cluster(hosts=1, shards=SHARDS) as restored:
        directory = restored.data_dir / "host-1"
        for file in files:
            restored.kill(1)
            shutil.rmtree(directory)
            run("restore", file, "--id", 1, "--peer", f"1={restored.endpoint}", "--data-dir", directory)
            restored._launch(1)
            with open_router(restored.endpoints, timeout_seconds=TIMEOUT_SECONDS) as router:
                balances = check_no_key_is_held(router)
            assert balances != previous, "each backup has newer transfers"
            previous = balances


def until_accepted(operation):
    """Repeat an operation that a shard refuses during an election or another change."""

    def attempt():
        try:
            operation()
        except ShardraftError as error:
            print(f"retrying: {error}")
            return False
        return True

    eventually(attempt, within_seconds=2 * TIMEOUT_SECONDS)


def move_leader_away(hosts, router, key):
    """Move the leader's replica of the shard of ``key`` to a host that has none."""
    shard = router.admin.shard_of(key)
    leader = hosts.leader(key)
    holders = {reply.host for reply in router.status() for each in getattr(reply, "shards", ()) if each.shard == shard}
    spare = min(hosts.pids.keys() - holders)
    until_accepted(lambda: router.admin.change_members(shard, add=spare, remove=leader))
    eventually(lambda: hosts.leader(key) != leader, within_seconds=TIMEOUT_SECONDS)


def disturb(hosts, router, workers, archiver):
    def wait_for_progress():
        transfers = workers.transfers + 3 * WORKERS
        eventually(lambda: workers.transfers > transfers, within_seconds=TIMEOUT_SECONDS)

    wait_for_progress()
    until_accepted(lambda: router.admin.split(router.admin.shard_of(random.choice(KEYS))))
    wait_for_progress()
    move_leader_away(hosts, router, random.choice(KEYS))
    archiver.await_present()
    archiver.kill()
    killed = hosts.kill_leader(random.choice(KEYS))
    archiver.start()
    workers.replace_some()
    wait_for_progress()
    hosts.restart(killed)


@pytest.mark.parametrize("partitioning", ["hash", "range"])
def test_the_total_holds_at_every_time_in_the_archive(tmp_path, partitioning):
    folder = tmp_path / "archive"
    with (
        cluster(hosts=5, shards=2, partitioning=partitioning, tls=True) as hosts,
        open_router(hosts.endpoints, certificates=hosts.certificates, timeout_seconds=TIMEOUT_SECONDS) as router,
    ):
        router.put_many(dict.fromkeys(KEYS, b"%d" % BALANCE))
        router.admin.switch_planner(on=False)
        router.admin.reshape(True)
        with RunningArchiver(hosts, folder) as archiver:
            archiver.await_present()
            with closing(Workers(hosts.endpoint, hosts.certificates)) as workers:
                for _ in range(ROUNDS):
                    disturb(hosts, router, workers, archiver)
            final = check_no_key_is_held(router)
            archiver.await_present()
            assert archiver.stop() == 0
        ((start_us, end_us),) = Timeline(folder).periods
        assert contents_at(folder, "latest") == final
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("shardraft.archive.schedule.BASE_INTERVAL_US", 0)
            run("archive", folder, "--once", *archiver.target)
    assert run("archive", folder, "--check")["bases_reproduced"] == 1
    states = set()
    for at_us in random.sample(range(start_us, end_us), 10 * ROUNDS):
        balances = contents_at(folder, format_time(at_us))
        assert (len(balances), sum(map(int, balances.values()))) == (ACCOUNTS, ACCOUNTS * BALANCE), at_us
        states.add(frozenset(balances.items()))
    print(f"{len(states)} different states at {10 * ROUNDS} restore points")
    assert len(states) > ROUNDS
