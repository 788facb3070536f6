"""Observing and killing the processes of an embedded host that a test has started."""

import os
import signal

from shardraft.embedding.directory import Directory
from tests.eventually import eventually


def status(path):
    return Directory(path).read_status()


def wait_for_new_host(path, old_pid):
    eventually(lambda: (now := status(path)).state == "running" and now.pid != old_pid, within_seconds=60)


def kill_host_and_supervisor(path):
    before = status(path)
    os.kill(before.pid, signal.SIGSTOP)  # Stop both first, or one could restart the other.
    os.kill(before.supervisor_pid, signal.SIGSTOP)
    os.kill(before.pid, signal.SIGKILL)
    os.kill(before.supervisor_pid, signal.SIGKILL)
