"""Windows' job objects, which take the place of process groups and of their watchdog. Empty on other systems."""

from __future__ import annotations

import sys

if sys.platform == "win32":
    import ctypes
    from collections.abc import Iterator
    from contextlib import contextmanager
    from ctypes import wintypes
    from typing import Final

    CREATE_SUSPENDED: Final = 0x4
    _JOB_OBJECT_EXTENDED_LIMIT_INFORMATION: Final = 9
    _JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE: Final = 0x2000
    _PROCESS_SET_QUOTA_AND_TERMINATE: Final = 0x101
    _TH32CS_SNAPTHREAD: Final = 0x4
    _THREAD_SUSPEND_RESUME: Final = 0x2

    _kernel: Final = ctypes.WinDLL("kernel32", use_last_error=True)

    class _ExtendedLimits(ctypes.Structure):
        """``JOBOBJECT_EXTENDED_LIMIT_INFORMATION``, with the unused fields merged."""

        _fields_ = (
            ("time_limits", ctypes.c_int64 * 2),
            ("flags", wintypes.DWORD),
            ("working_set_sizes", ctypes.c_size_t * 2),
            ("active_processes", wintypes.DWORD),
            ("affinity", ctypes.c_size_t),
            ("scheduling", wintypes.DWORD * 2),
            ("io_counters", ctypes.c_uint64 * 6),
            ("memory_sizes", ctypes.c_size_t * 4),
        )

    class _ThreadEntry(ctypes.Structure):
        """``THREADENTRY32``."""

        _fields_ = tuple(
            (name, wintypes.DWORD) for name in ("size", "usage", "thread", "process", "priority", "delta", "flags")
        )

    class Job:
        """A set of processes, to which Windows adds every child of a member."""

        def __init__(self, handle: wintypes.HANDLE) -> None:
            self._handle = handle

        def add_and_resume(self, pid: int) -> None:
            """Add a process that was started with ``CREATE_SUSPENDED``, and so has no children yet, and let it run."""
            with _closing(_kernel.OpenProcess(_PROCESS_SET_QUOTA_AND_TERMINATE, False, pid)) as process:
                _check(_kernel.AssignProcessToJobObject(self._handle, process))
            for thread_id in _threads_of(pid):  # ``subprocess`` has closed its handle of the main thread.
                with _closing(_kernel.OpenThread(_THREAD_SUSPEND_RESUME, False, thread_id)) as thread:
                    _check(_kernel.ResumeThread(thread) != -1)

    @contextmanager
    def open_job() -> Iterator[Job]:
        """Yield a job whose processes are killed if the ``with`` block raises, or this process dies inside it."""
        with _closing(_kernel.CreateJobObjectW(None, None)) as handle:
            _set_limits(handle, _JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE)
            yield Job(handle)
            _set_limits(handle, 0)

    def _set_limits(job: wintypes.HANDLE, flags: int) -> None:
        kind, limits = _JOB_OBJECT_EXTENDED_LIMIT_INFORMATION, _ExtendedLimits(flags=flags)
        _check(_kernel.SetInformationJobObject(job, kind, ctypes.byref(limits), ctypes.sizeof(limits)))

    def _threads_of(pid: int) -> list[int]:
        threads, entry = [], _ThreadEntry(size=ctypes.sizeof(_ThreadEntry))
        with _closing(_kernel.CreateToolhelp32Snapshot(_TH32CS_SNAPTHREAD, 0)) as snapshot:
            _check(_kernel.Thread32First(snapshot, ctypes.byref(entry)))
            while True:
                if entry.process == pid:
                    threads.append(entry.thread)
                if not _kernel.Thread32Next(snapshot, ctypes.byref(entry)):
                    return threads

    @contextmanager
    def _closing(result: int) -> Iterator[wintypes.HANDLE]:
        """Yield the handle that a call has returned. Handles have 32 significant bits, so a C ``int`` holds them."""
        _check(result not in (0, -1))
        try:
            yield wintypes.HANDLE(result)
        finally:
            _kernel.CloseHandle(wintypes.HANDLE(result))

    def _check(has_succeeded: int) -> None:
        if not has_succeeded:
            raise ctypes.WinError(ctypes.get_last_error())
