"""The data directories, backups and archives that each earlier version wrote under load open with no manual step."""

import json
import signal
import subprocess
from collections import Counter
from contextlib import ExitStack

import pytest

from shardraft import open_local
from shardraft.levels import FEATURE_LEVEL
from shardraft.shards.founding import is_complete
from shardraft.storage.identity_record import read_record
from shardraft_router import Put, Stale
from shardraft_router.blocking import open_router
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster
from tests.process.server_process import environment_of, python_of
from tests.upgrade import transfers
from tests.upgrade.conftest import await_earlier_cluster, run_command, since, versions
from tests.upgrade.released import RELEASES

pytestmark = pytest.mark.slow

LEARNER = 101
WRITES_BETWEEN = 40
FLUSHING = "[limits]\nflush_age_ms_max = 300\n"
"""With this limit, a killed host has data in both its state and its log."""


class Writer:
    """A process that runs ``transfers.py`` with the router in ``source_tree``."""

    def __init__(self, stack, source_tree, kind, endpoints, journal):
        self._journal = journal
        command = [*python_of(source_tree), transfers.__file__, kind, *endpoints]
        with journal.open("wb") as output:
            self.process = stack.enter_context(
                subprocess.Popen(command, env=environment_of(source_tree), stdout=output)
            )
        stack.callback(self.process.kill)

    def acknowledged(self):
        return set(self._journal.read_bytes().split(b"\n")[:-1])

    def wait_for_more(self):
        """Return the acknowledged receipts, once there are ``WRITES_BETWEEN`` more."""
        wanted = len(self.acknowledged()) + WRITES_BETWEEN
        eventually(lambda: len(self.acknowledged()) >= wanted or self.process.poll() is not None, within_seconds=120)
        assert self.process.poll() is None, "the writer ended"
        return self.acknowledged()


def check_accounts(router, acknowledged):
    """Check that every acknowledged receipt exists, and that each balance is the sum of its amounts in all receipts."""

    def read(transaction):  # A transaction that was in progress may still commit, so both reads need one snapshot.
        return dict(transaction.scan(prefix="receipt/")), transaction.get_many(transfers.ACCOUNTS)

    receipts, balances = router.transact(read)
    assert acknowledged - set(receipts) == set()
    expected = Counter()
    for amounts in receipts.values():
        expected.update(json.loads(amounts))
    assert {account.decode(): int(balance) for account, balance in balances.items()} == dict(expected)
    assert expected.total() == 0


def check_backup(path, acknowledged):
    directory = path.with_suffix(".restored")
    run_command(None, "restore", path, "--local", "--data-dir", directory)
    with open_local(directory, timeout_seconds=60) as store:
        check_accounts(store, acknowledged)


def check_upgraded(cluster, acknowledged):
    """Check the data on the hosts and the learner, and that the cluster gains everything that a new one has."""
    with open_router(cluster.voter_endpoints, timeout_seconds=60) as router:
        check_accounts(router, acknowledged)
        eventually(lambda: {cluster.status(host).level.in_use for host in cluster.processes} == {FEATURE_LEVEL})
        router.batch([Put(f"after/{number}", b"", ttl_seconds=600) for number in range(20)])
        assert router.count(prefix="after/") == 20
        keys = [key for key, _ in router.scan(prefix="receipt/")]
        assert keys == sorted(keys)
        cluster.wait_until_ready()
        router.prefer(str(cluster.endpoints[LEARNER]))
        assert [key for key, _ in router.scan(prefix="receipt/", reverse=True, policy=Stale())] == keys[::-1]

    def founding_ids():
        return {read_record(process.data_dir).founding_id for process in cluster.processes.values()}

    eventually(lambda: all(map(is_complete, founding_ids())))
    assert len(founding_ids()) == 1


@versions(*RELEASES)
def test_a_killed_cluster_its_backup_and_its_archive_have_every_acknowledged_write(tmp_path, released, version):
    cluster = ProcessCluster(tmp_path, shards=3, learners={LEARNER: (1, 2)}, limits=FLUSHING)
    target, archive = ("--endpoint", cluster.voter_endpoints[0], "--timeout=60"), tmp_path / "archive"
    with ExitStack() as stack:
        stack.callback(cluster.destroy)
        for process in cluster.processes.values():
            process.source_tree = released
        cluster.start()
        await_earlier_cluster(cluster, version)
        kind = "transfer" if version in since("0.2.0") else "put"
        writer = Writer(stack, released, kind, cluster.voter_endpoints, tmp_path / "journal")
        saved = writer.wait_for_more()
        if version in since("0.1.0"):
            run_command(released, "backup", tmp_path / "old.backup", *target)
        if version in since("0.5.0"):
            run_command(released, "archive", archive, "--once", "--base", tmp_path / "old.backup", *target)
        archived = writer.wait_for_more()
        if version in since("0.5.0"):
            run_command(released, "archive", archive, "--once", *target)
        writer.wait_for_more()
        for process in cluster.processes.values():
            process.send_signal(signal.SIGKILL)
        writer.process.kill()
        writer.process.wait()

        for process in cluster.processes.values():
            process.exit_code()
            process.source_tree = None
        cluster.start()
        cluster.wait_until_ready()
        check_upgraded(cluster, writer.acknowledged())

    if version in since("0.1.0"):
        check_backup(tmp_path / "old.backup", saved)
    if version in since("0.5.0"):
        run_command(None, "backup", tmp_path / "replayed.backup", "--from", archive, "--at=latest")
        check_backup(tmp_path / "replayed.backup", archived)
