"""A host that has started from a restore ticket is never restored from it again."""

import shutil

import click
import pytest

from shardraft.errors import InvalidArgument
from shardraft.storage.restore import Restore
from shardraft_router.blocking import open_router
from tests.process.cluster import process_cluster
from tests.process.test_backup import run

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(tmp_path):
    """Three stopped hosts without data, and their backup."""
    with process_cluster(tmp_path, shards=1) as cluster:
        run("backup", tmp_path / "backup", f"--endpoint={cluster.endpoints[1]}", "--timeout=60")
        erase(cluster)
        yield cluster


def erase(cluster):
    for process in cluster.processes.values():
        process.kill()
        shutil.rmtree(process.data_dir)


def restore(cluster, host, ticket=None):
    options = [f"--id={host}", f"--data-dir={cluster.processes[host].data_dir}"]
    return run("restore", cluster.directory / "backup", *options, *([f"--ticket={ticket}"] if ticket else []))["ticket"]


def restore_all(cluster):
    ticket = restore(cluster, 1)
    for host in (2, 3):
        restore(cluster, host, ticket)
    return ticket


def next_fencing_number(cluster):
    cluster.start()
    with open_router(cluster.voter_endpoints, timeout_seconds=60) as router, router.lock("report") as lease:
        cluster.wait_until_ready()
        return lease.fencing


def test_a_used_ticket_is_refused_and_a_restart_and_a_new_ticket_work(cluster):
    ticket = restore_all(cluster)
    first = next_fencing_number(cluster)
    for process in cluster.processes.values():
        process.kill()
    second = next_fencing_number(cluster)
    erase(cluster)
    for host in cluster.hosts:
        with pytest.raises(InvalidArgument, match=f"host {host} has already started .* the first without --ticket"):
            restore(cluster, host, ticket)
        assert not cluster.processes[host].data_dir.exists()
    restore_all(cluster)
    assert first < second < next_fencing_number(cluster)


def test_a_directory_that_was_moved_aside_stands_in_for_the_record(cluster):
    ticket, host = restore_all(cluster), cluster.processes[2]
    host.start()
    host.wait_for_event("started")
    host.kill()
    (record,) = cluster.directory.glob("used-ticket-*")
    record.unlink()  # Under systemd, the host cannot write it.
    host.data_dir.rename(cluster.directory / "2.old")
    with pytest.raises(InvalidArgument, match=r"has already started .*2\.old"):
        restore(cluster, 2, ticket)


def test_a_ticket_serves_again_until_its_host_has_started(cluster, monkeypatch):
    def crash(*_):
        raise KeyboardInterrupt

    ticket = restore(cluster, 1)
    cluster.start(1)
    cluster.processes[1].wait_for_event("started")
    with monkeypatch.context() as patch:
        patch.setattr(Restore, "_install", crash)
        patch.setattr("shardraft.cli.restore.discard", lambda _: None)  # A killed process cleans nothing up.
        with pytest.raises(click.Abort):
            restore(cluster, 2, ticket)
    assert (cluster.processes[2].data_dir / "restoring").exists()
    restore(cluster, 2, ticket)
    cluster.processes[2].data_dir.rename(cluster.directory / "2.old")
    restore(cluster, 2, ticket)
    cluster.start(2)
    with open_router(cluster.voter_endpoints, timeout_seconds=60) as router:
        router.put("key", b"value")
        assert router.get("key") == b"value"


def test_a_directory_with_only_records_is_empty(cluster):
    target = cluster.directory / "restored"
    target.mkdir()
    (target / f"used-ticket-1-{'0' * 32}").touch()
    assert len(run("restore", cluster.directory / "backup", f"--data-dir={target}")["hosts"]) == 3
