"""The command ``archive``, run against a real host."""

import os
import resource
import subprocess
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

from shardraft.archive.segments import HOUR_US, Segment
from shardraft.archiving import dates
from shardraft.archiving.directory import ArchiveDirectory
from shardraft.archiving.files import base_paths
from shardraft.cli.common.replaying import replayed_backup
from shardraft.cli.common.times import format_time
from shardraft.errors import Compacted, Conflict, InvalidArgument, StorageError
from shardraft.storage.backup_file import BackupFile
from shardraft.testing import cluster
from shardraft_router.blocking import open_router
from tests.dev_cluster import SHARDRAFT
from tests.eventually import eventually
from tests.ports import reserve_ports
from tests.process.archiving import RunningArchiver, contents_at, options_for
from tests.process.test_backup import run

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def hosts():
    with cluster(hosts=1, tls=True) as running:
        yield running


@pytest.fixture
def router(hosts):
    with open_router(hosts.endpoints, certificates=hosts.certificates, timeout_seconds=60) as opened:
        yield opened


def once(hosts, folder, *options):
    return run("archive", folder, "--once", *options, *options_for(hosts))


@pytest.mark.nightly
def test_it_resumes_after_a_kill_and_a_full_disk_and_stops_gracefully(hosts, router, tmp_path):
    audited = hosts.log_of(1).count("action=archive")
    with RunningArchiver(hosts, tmp_path, stderr=subprocess.PIPE, text=True) as archiver:
        archiver.await_present()
        with pytest.raises(StorageError, match="in use by another archiver"):
            once(hosts, tmp_path)
        archiver.kill()
        router.put(b"killed", b"1")
        archiver.start()
        archiver.await_present()
        limits = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.prlimit(archiver.process.pid, resource.RLIMIT_FSIZE, (10, limits[1]))
        router.put(b"full", b"2")
        assert any("cannot be written" in line for line in archiver.process.stderr)
        resource.prlimit(archiver.process.pid, resource.RLIMIT_FSIZE, limits)
        archiver.await_present()
        assert archiver.stop() == 0
    assert contents_at(tmp_path, "latest").keys() >= {b"killed", b"full"}
    assert len(run("archive", tmp_path, "--check")["periods"]) == 1
    assert {path.suffix for path in tmp_path.iterdir()} == {".base", ".backup", ".segment", ".lock"}
    assert {path.stat().st_mode & 0o777 for path in tmp_path.iterdir()} == {0o600}
    assert hosts.log_of(1).count("action=archive") == audited + 2
    assert dict(router.status()[0].counters)["archived_timestamp_seconds"] > 0


def test_an_earlier_backup_is_adopted_as_far_as_the_logs_reach(hosts, router, tmp_path):
    night, folder = tmp_path / "night.backup", tmp_path / "rescue"
    backup = router.admin.backup(BackupFile(night))
    router.put(b"after the backup", b"1")
    for _ in range(2):
        once(hosts, folder, "--base", night)
    assert len(base_paths(folder)) == 1
    assert b"after the backup" in contents_at(folder, "latest")
    with pytest.raises(InvalidArgument, match="does not cover"):
        contents_at(folder, format_time(backup.taken_us - 1))
    router.put(b"in the gap", b"1")
    eventually(lambda: all(each["log_bytes"] == 0 for each in run("compact", *options_for(hosts))["done"]))
    for _ in range(2):
        with pytest.raises(Compacted, match="no longer reach back"):
            once(hosts, tmp_path / "too late", "--base", night)
    once(hosts, folder)
    assert len(run("archive", folder, "--check")["periods"]) == 2
    assert b"in the gap" in contents_at(folder, "latest")


def test_a_file_time_that_is_too_early_does_not_make_a_base_valid_earlier(hosts, router, tmp_path):
    class FileOfASlowClock(BackupFile):
        def begin(self, shard_map, taken_us, founding_id=b""):
            super().begin(shard_map, taken_us - HOUR_US, founding_id)

    router.put(b"newest", b"1")
    backup = router.admin.backup(FileOfASlowClock(tmp_path / "night.backup"))
    os.utime(backup.path, ns=(backup.taken_us * 1000,) * 2)
    once(hosts, tmp_path / "rescue", "--base", backup.path)
    with pytest.raises(InvalidArgument, match="does not cover"):
        contents_at(tmp_path / "rescue", "30m")


def test_a_single_run_does_not_set_the_metric_of_the_alert(hosts, router, tmp_path, monkeypatch):
    before, wall_us = dict(router.status()[0].counters).get("archived_timestamp_seconds"), dates.wall_us
    monkeypatch.setattr(dates, "wall_us", lambda: wall_us() + HOUR_US)  # The metric has only whole seconds.
    once(hosts, tmp_path)
    assert dict(router.status()[0].counters).get("archived_timestamp_seconds") == before


def test_unsuitable_bases_and_other_clusters_are_refused(hosts, router, tmp_path):
    folder, file = tmp_path / "archive", tmp_path / "file"
    once(hosts, folder)
    router.admin.backup(BackupFile(file))
    with pytest.raises(InvalidArgument, match="has an archive already"):
        once(hosts, folder, "--base", file)
    router.admin.backup(BackupFile(file), stale=True)
    with pytest.raises(InvalidArgument, match="was taken with --stale"):
        once(hosts, tmp_path / "new", "--base", file)
    replayed_backup(folder, "latest", BackupFile(file))
    with pytest.raises(InvalidArgument, match="was replayed"):
        once(hosts, tmp_path / "new", "--base", file)
    foreign = min(Path(__file__).parents[1].glob("formats/archive-1/*.backup"))
    with pytest.raises(Conflict, match="backup belongs to another cluster"):
        once(hosts, tmp_path / "new", "--base", foreign)
    directory = ArchiveDirectory(folder, pytest.fail)
    directory.founding_id = bytes(16)
    directory.append(Segment(directory.positions, ()), 0)
    directory.close()
    with pytest.raises(Conflict, match="archive belongs to another cluster"):
        once(hosts, folder)


def test_a_running_archiver_stops_when_its_cluster_is_replaced(tmp_path):
    (port,) = reserve_ports(1)
    address = f"127.0.0.1:{port}"

    def start_host(name):
        options = ["--id", "1", "--listen", address, "--peer", f"1={address}", "--data-dir", tmp_path / name]
        host = stack.enter_context(subprocess.Popen([*SHARDRAFT, "host", *options]))
        stack.callback(host.kill)
        return host

    with ExitStack() as stack:
        host, hosts = start_host("first"), SimpleNamespace(endpoint=address, endpoints=[address], certificates=None)
        archiver = stack.enter_context(RunningArchiver(hosts, tmp_path / "archive", stderr=subprocess.PIPE, text=True))
        archiver.await_present()
        host.kill()
        host.wait()
        start_host("second")
        assert "a new or restored cluster needs a new archive" in archiver.process.stderr.readlines()[-1]
        assert archiver.process.wait() == 1
