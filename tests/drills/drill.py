"""Declares a test as the drill of a finding of ``health``. The test may be in any file below ``tests``.

A drill provokes the finding, carries out the printed remedy, and checks that no acknowledged write is lost.
With the decorator ``@drill("host-unreachable")``, its steps could be::

    findings = printed_findings(*cluster.voter_endpoints)
    cluster.processes[3].kill()
    reported(findings, "host-unreachable", remedy="start it")
    cluster.start(3)
    cleared(findings, "host-unreachable")
"""

from __future__ import annotations

import functools
import inspect
import io
import json
import re
import shlex
from contextlib import contextmanager, redirect_stdout

from shardraft.admin.health.causes import IN_A_DEPLOYMENT
from shardraft.admin.health.verdict import Finding
from shardraft.cli.main import run
from tests.eventually import eventually

SECONDS_MAX = 90

_steps = {}
"""The last step, "reported" or "cleared", that the running drill has seen for each code."""


def drill(*codes):
    """Declare the drill of ``codes``, which must be string literals. It fails unless each is reported and cleared."""

    @contextmanager
    def checked():
        _steps.clear()
        yield
        unfinished = [code for code in codes if _steps.get(code) != "cleared"]
        assert not unfinished, f"the drill has not called reported and then cleared for {unfinished}"

    def decorate(test):
        @functools.wraps(test)
        async def async_test(*arguments, **fixtures):
            with checked():
                await test(*arguments, **fixtures)

        return async_test if inspect.iscoroutinefunction(test) else checked()(test)

    return decorate


def _wait(check):
    eventually(check, within_seconds=SECONDS_MAX)


def reported(findings, code, *, remedy, wait=_wait):
    """Wait until ``findings()`` has a finding of ``code`` whose remedy contains ``remedy``, and return that finding.

    ``remedy`` quotes the advice that the drill carries out, so the drill fails if the advice changes.
    ``wait(check)`` must return once ``check()`` is true. In the simulator, pass ``cluster.run_until``.
    """

    def matches(each):
        return each.code == code and remedy in each.remedy

    latest = await_findings(findings, lambda found: any(map(matches, found)), wait)
    _steps[code] = "reported"
    return next(filter(matches, latest))


def cleared(findings, *codes, wait=_wait):
    """Wait until ``findings()`` has none of ``codes``. An unavailable cluster does not count: it may hide them."""
    assert set(codes) <= set(_steps), f"not all of {codes} were reported"
    await_findings(
        findings, lambda found: not any(each.code in codes or each.severity == "unavailable" for each in found), wait
    )
    _steps.update(dict.fromkeys(codes, "cleared"))


def await_findings(findings, is_wanted, wait=_wait):
    """Wait until ``is_wanted(findings())``, and return those findings."""
    latest = []

    def check():
        latest[:] = findings()
        return is_wanted(latest)

    try:
        wait(check)
    except AssertionError as error:
        error.add_note(f"the last findings: {latest}")
        raise
    return latest


def printed_findings(*endpoints, options=()):
    """Return a function that runs ``shardraft health`` and returns its findings, or those of ``--can-stop``."""

    def findings():
        with redirect_stdout(io.TextIOWrapper(io.BytesIO(), write_through=True)) as output:
            run(["health", "--json", "--endpoint", ",".join(map(str, endpoints)), *options])
        return findings_in(output.buffer.getvalue())

    return findings


def findings_in(output):
    """Return the findings in the output of ``shardraft health --json``."""
    health = json.loads(output)
    return [
        Finding(**each | {"hosts": tuple(each["hosts"]), "shards": tuple(each["shards"])})
        for each in (health["can_stop"] or health)["findings"]
    ]


def commands_in(text):
    """Return the arguments of each ``shardraft`` command that ``text`` quotes, so that a drill runs it as printed.

    The commands for a deployment are left out; ``DeployedSite.follow`` runs those.
    """
    text = text.partition(IN_A_DEPLOYMENT)[0]
    return [shlex.split(command) for command in re.findall(r"`shardraft ([^`]+)`", text)]
