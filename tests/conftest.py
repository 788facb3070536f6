"""Process-wide setup for all tests: Hypothesis, SIGINT and the garbage collector."""

from __future__ import annotations

import gc
import signal

from hypothesis import HealthCheck, settings

# Hypothesis must generate the same examples in each run, and must not fail because the machine is busy.
settings.register_profile("seeded", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("seeded")

# A shell starts background jobs with SIGINT ignored, and child processes would inherit that. A test that interrupts a
# child would then wait forever.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_collection_finish():
    """Exempt the modules and the thousands of collected tests from garbage collection, since they live until exit."""
    gc.freeze()
