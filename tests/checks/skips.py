"""A pytest plugin that prints one line for each reason to skip, and turns an unexpected skip in CI into a failure.

``.ci/run`` sets ``TEST_TIER`` to "landing", and ``.ci/nightly`` to "nightly". Without it, any test may skip.
"""

import os
from collections import Counter

import pytest

import shardraft

TIER = os.environ.get("TEST_TIER", "")


def is_expected(reason):
    """Returns whether this run may skip a test for ``reason``. Another stage must run each such test."""
    is_plain = shardraft.build() != "compiled"
    conditions = {
        "compiled build": is_plain,
        "plain Python has no fast path": is_plain,
        "the conformance data is not at": TIER == "landing",
        "only root can": TIER == "landing",
        "click.echo needs the stream": TIER == "nightly",  # With the oldest click, in `make test-dependencies`.
    }
    return not TIER or any(holds and part in reason for part, holds in conditions.items())


def _reason_of(report):
    return report.longrepr[2].removeprefix("Skipped: ")


def _checked(report):
    if report.skipped and not hasattr(report, "wasxfail") and not is_expected(reason := _reason_of(report)):
        report.outcome = "failed"
        report.longrepr = f"unexpected skip: {reason}. Provide what the test needs, or see tests/checks/skips.py."
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    return _checked((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return _checked((yield))


def pytest_terminal_summary(terminalreporter):
    for reason, count in Counter(map(_reason_of, terminalreporter.stats.get("skipped", []))).most_common():
        terminalreporter.line(f"skipped {count}: {reason}", yellow=True)
