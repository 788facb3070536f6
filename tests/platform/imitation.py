"""Removes the names that Python lacks on other systems. This proves nothing about kqueue, Winsock or durability."""

import os

CONDA = """
import _socket
vars(_socket).pop("TCP_NOTSENT_LOWAT", None)
"""
_REMOVE = """
import os, select, signal, socket, sys, time
def remove(module, names):
    for name in names.split():
        vars(module).pop(name, None)
        if name in getattr(module, "__all__", ()):
            module.__all__.remove(name)
remove(time, "CLOCK_BOOTTIME pthread_getcpuclockid")
remove(os, "eventfd eventfd_read eventfd_write pipe2 posix_fallocate posix_fadvise fdatasync pwritev sched_getaffinity")
remove(signal, "SIGRTMIN")
remove(select, "EPOLLRDHUP")  # trio needs the rest of epoll on Linux.
remove(socket, "TCP_KEEPIDLE TCP_INFO TCP_USER_TIMEOUT SOCK_SEQPACKET MSG_NOSIGNAL")
"""
MACOS = f"""{_REMOVE}
import fcntl, resource
remove(os, "memfd_create sched_setaffinity pidfd_open unshare setxattr getxattr")
remove(resource, "RUSAGE_THREAD prlimit")
fcntl.F_FULLFSYNC = fcntl.F_GETFD
def hide_proc(event, arguments):
    if event == "open" and str(arguments[0]).startswith("/proc/"):
        raise FileNotFoundError(arguments[0])
sys.addaudithook(hide_proc)
"""
WINDOWS = f"""{_REMOVE}
import asyncio, concurrent.futures.thread, random
sys.modules.update(fcntl=None, termios=None, resource=None)
remove(time, "CLOCK_MONOTONIC clock_gettime clock_gettime_ns")
remove(os, "register_at_fork")
remove(select, "poll POLLIN POLLOUT")
"""


def run_at_startup(code, directory, monkeypatch):
    """Make every Python that this test starts, and their children, run ``code`` first."""
    site = directory / "site"
    site.mkdir()
    (site / "sitecustomize.py").write_text(code)
    monkeypatch.setenv("PYTHONPATH", str(site), prepend=os.pathsep)
