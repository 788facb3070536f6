"""Runs ``shardraft archive`` as a process, and reads its archive."""

import subprocess
import tempfile
from pathlib import Path

from shardraft.archiving.dates import wall_us
from shardraft.archiving.timeline import Timeline
from shardraft.cli.common.replaying import replayed_backup
from shardraft.storage.backup_file import BackupFile
from shardraft_router.blocking import open_router
from tests.dev_cluster import SHARDRAFT
from tests.eventually import eventually


def options_for(hosts):
    certificates = ["--certificates", str(hosts.certificates)] if hosts.certificates else []
    return ["--endpoint", hosts.endpoint, "--timeout", "60", *certificates]


def contents_at(folder, time_text):
    with tempfile.TemporaryDirectory() as scratch:
        backup = replayed_backup(folder, time_text, BackupFile(Path(scratch, "backup")))
        return {key: value for key, value, _ in backup.items()}


class RunningArchiver:
    def __init__(self, hosts, folder, **options):
        self._hosts = hosts
        self.folder, self.target, self._options = folder, options_for(hosts), options

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.kill()

    def start(self):
        self.process = subprocess.Popen([*SHARDRAFT, "archive", self.folder, *self.target], **self._options)

    def kill(self):
        with self.process:
            self.process.kill()

    def stop(self):
        self.process.terminate()
        return self.process.wait(120)

    def await_present(self):
        """Wait until the archive can restore the time of this call."""
        now_us, hosts = wall_us(), self._hosts
        with open_router(hosts.endpoints, certificates=hosts.certificates, timeout_seconds=60) as router:
            router.delete(b"absent")  # An idle archive advances only once a minute.

        def is_covered():
            assert self.process.poll() is None, "the archiver has exited"
            return self.folder.exists() and any(end_us >= now_us for _, end_us in Timeline(self.folder).periods)

        eventually(is_covered, within_seconds=120)
