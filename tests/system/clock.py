"""Real time. The monotonic clock is the same in all processes of a machine, so it orders the events of a history."""

import time

now = time.monotonic


def pause(seconds):
    time.sleep(max(seconds, 0))


def wait_until(condition, seconds, interval_seconds=0.25):
    """Return the first true result of ``condition``, or its last result after ``seconds``."""
    deadline = now() + seconds
    while not (result := condition()) and now() < deadline:
        pause(interval_seconds)
    return result
