"""Decides whether this process is *throttled*: its timers are late although it uses little CPU time.

A busy process also has late timers, but it uses its core. Moving its leaderships would only move the load.

The detector has a timer of its own, because a follower has almost none, and would seem to have recovered. See
docs/protocol/placement.md, "Throttled hosts".
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import attrs

LATE_US: Final = 20_000
"""A timer is late from this delay."""
CPU_PERCENT_MAX: Final = 15
"""A process that uses this share of a core is busy rather than throttled."""
IDLE_INTERVAL_US: Final = 2_000_000
"""The interval of the timer while it is punctual. It is long because wake-ups are the main cost of an idle host."""
SAMPLE_INTERVAL_US: Final = 100_000
"""Within a window, the interval is between this and twice this. It is the usual period of a CPU quota."""
WINDOW_SAMPLES: Final = 21
"""A late timer opens a window of this many samples, which lasts 3 to 4 s. A pause delays only one of them."""
RECENT_WINDOWS: Final = 6
SLOW_WINDOWS_MIN: Final = 4
"""The process is throttled once this many of its ``RECENT_WINDOWS`` are slow.

By then, other hosts that became slow at the same time report their own delay.
"""
GOOD_WINDOWS_MIN: Final = 4
"""A throttled process runs a trial after this many consecutive windows that are not slow."""
GOOD_WINDOWS_MAX: Final = 128
"""Each relapse doubles the number of windows before a trial, up to this."""
RELAPSE_US: Final = 600_000_000
"""Throttling that returns within this time of a recovery is a relapse."""
TRIAL_US: Final = 500_000
"""How long a trial keeps the main loop running, to measure how much CPU time the process can get."""
TRIAL_PERCENT_MIN: Final = 10
"""A trial must get this share of a core, and twice the share that the process had when it became throttled."""

_PHASE_STEP_US: Final = 61_803
"""The golden section of ``SAMPLE_INTERVAL_US``, which spreads the samples evenly over the period of a quota."""
_DELAYS_KEPT: Final = 3


@attrs.frozen(slots=True)
class CpuUsage:
    """Running totals that the driver measures, because the core has no clock."""

    cpu_us: int
    """The CPU time of all threads, since the main loop also waits while another thread has the interpreter."""
    major_faults: int = 0
    """How often the main loop has waited for the disk to read a page."""


class ThrottlingDetector:
    """The caller must call ``sample`` as soon as it can from ``deadline_us`` on."""

    def __init__(self, read_usage: Callable[[], CpuUsage], now_us: int) -> None:
        self.deadline_us = now_us + SAMPLE_INTERVAL_US
        self.is_throttled = False
        self.is_slow = False
        """Whether the latest window was slow."""
        self._recent: list[bool] = []
        """The same for each of the ``RECENT_WINDOWS``. Windows follow without a gap while one of them is slow."""
        self._read_usage = read_usage
        self._delays_us: list[int] = []
        """The latest measurements, each a punctual timer or the median of a window."""
        self._window_us: list[int] | None = None
        """The timer's delays in the open window, or None if no window is open."""
        self._is_in_trial = False
        self._began_us = now_us
        """When the open window or the trial began."""
        self._began_usage = CpuUsage(0)
        self._phase_us = 0
        self._good_windows = 0
        self._good_windows_min = GOOD_WINDOWS_MIN
        self._trial_percent_min = TRIAL_PERCENT_MIN
        self._recovered_us: int | None = None

    @property
    def delay_us(self) -> int | None:
        """The *timer delay*: the highest of the latest measurements, or None before the first.

        While the process is throttled, only slow windows count. So it does not seem fast just because it has no work.
        """
        return max(self._delays_us) if self._delays_us else None

    def sample(self, now_us: int) -> bool:
        """Record that the timer has fired, and set it again. Returns whether a measurement has ended."""
        if self._is_in_trial:
            return self._continue_trial(now_us)
        delay_us, window_us = now_us - self.deadline_us, self._window_us
        if window_us is None:
            if delay_us >= LATE_US:
                self._open_window(now_us)
                return False
            self._record(delay_us)
            self._set_timer(IDLE_INTERVAL_US, now_us)
            return True
        window_us.append(delay_us)
        if len(window_us) < WINDOW_SAMPLES:
            self._set_timer(SAMPLE_INTERVAL_US, now_us)
            return False
        self._close_window(sorted(window_us)[WINDOW_SAMPLES // 2], now_us)
        return True

    def _set_timer(self, interval_us: int, now_us: int) -> None:
        self._phase_us = (self._phase_us + _PHASE_STEP_US) % SAMPLE_INTERVAL_US
        self.deadline_us = now_us + interval_us + self._phase_us

    def _record(self, delay_us: int) -> None:
        self._delays_us.append(delay_us)
        del self._delays_us[:-_DELAYS_KEPT]

    def _open_window(self, now_us: int) -> None:
        self._window_us = []
        self._began_us, self._began_usage = now_us, self._read_usage()
        self._set_timer(SAMPLE_INTERVAL_US, now_us)

    def _cpu_percent(self, usage: CpuUsage, now_us: int) -> int:
        return 100 * (usage.cpu_us - self._began_usage.cpu_us) // (now_us - self._began_us)

    def _close_window(self, median_us: int, now_us: int) -> None:
        usage = self._read_usage()
        cpu_percent = self._cpu_percent(usage, now_us)
        # A main loop that waits for pages is late too, but more CPU time would not help, and neither would a handover.
        waits_for_pages = usage.major_faults - self._began_usage.major_faults >= WINDOW_SAMPLES
        is_slow = median_us >= LATE_US and cpu_percent < CPU_PERCENT_MAX and not waits_for_pages
        self.is_slow = is_slow
        self._recent.append(is_slow)
        del self._recent[:-RECENT_WINDOWS]
        self._good_windows = 0 if is_slow else self._good_windows + 1
        if is_slow or not self.is_throttled:
            self._record(median_us)
        if not self.is_throttled and sum(self._recent) >= SLOW_WINDOWS_MIN:
            self._become_throttled(cpu_percent, now_us)
        if self.is_throttled and self._good_windows >= self._good_windows_min:
            self._is_in_trial = True
            self._began_us, self._began_usage = now_us, usage
        elif self.is_throttled or median_us >= LATE_US or any(self._recent):
            self._open_window(now_us)
        else:
            self._window_us = None
            self._set_timer(IDLE_INTERVAL_US, now_us)

    def _become_throttled(self, cpu_percent: int, now_us: int) -> None:
        self.is_throttled = True
        self._trial_percent_min = max(TRIAL_PERCENT_MIN, 2 * cpu_percent)
        is_relapse = self._recovered_us is not None and now_us - self._recovered_us < RELAPSE_US
        self._good_windows_min = min(2 * self._good_windows_min, GOOD_WINDOWS_MAX) if is_relapse else GOOD_WINDOWS_MIN

    def _continue_trial(self, now_us: int) -> bool:
        """Leave the deadline in the past, so that the main loop never sleeps, until the trial is over.

        Punctual timers do not prove a recovery: without its leaderships, a process may simply stay within its quota.
        """
        if now_us - self._began_us < TRIAL_US:
            return False
        self._is_in_trial = False
        if self._cpu_percent(self._read_usage(), now_us) >= self._trial_percent_min:
            self.is_throttled = False
            self._recovered_us = now_us
            self._delays_us.clear()
            self._recent.clear()
        # A failed trial is repeated after the shortest wait, since the process has been punctual for long enough.
        self._good_windows = self._good_windows_min - GOOD_WINDOWS_MIN
        self._open_window(now_us)
        return True
