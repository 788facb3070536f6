"""What every test needs of the process it runs in."""

from __future__ import annotations

import gc
import signal

from hypothesis import HealthCheck, settings

# The same examples in each run, however busy the machine is.
settings.register_profile("seeded", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("seeded")

# A shell that starts a run in the background makes it ignore interrupts, and every program the tests start would
# inherit that: those that are to be interrupted would never end.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_collection_finish():
    """Modules and thousands of collected tests live to the end: no collection of garbage need look at them again."""
    gc.freeze()
