"""The manual's procedure turns leader leases on in a running cluster."""

import re
import signal
import textwrap
from contextlib import suppress

import pytest

from shardraft.errors import ShardraftError
from tests.rules import ROOT


def answers_without_followers(site, router):
    """Returns whether the leader answers a linearizable read while no follower can confirm that it leads."""
    leader = router.read("color").served_by
    followers = [process for process in site.processes.values() if str(process.endpoint) != leader]
    assert len(followers) == 2
    for process in followers:
        process.send_signal(signal.SIGSTOP)
    try:
        with suppress(ShardraftError):
            # Several reads, because a follower may still confirm one before the signal stops it.
            return all(router.get("color", timeout_seconds=0.3) == b"green" for _ in range(10))
        return False
    finally:
        for process in followers:
            process.send_signal(signal.SIGCONT)


@pytest.mark.slow
def test_after_the_steps_a_leader_answers_from_its_lease(site, tmp_path):
    steps = (ROOT / "docs/operate/change-cluster.md").read_text().split("### Turning leases on")[1]
    setting = textwrap.dedent(re.search(r"^ +\[raft\]\n.*\n", steps, re.MULTILINE)[0])
    site.found()
    with site.router() as router:
        router.put("color", b"green")
        site.wait(lambda: not answers_without_followers(site, router))
        with (tmp_path / "settings.toml").open("a") as settings:
            settings.write(setting)
        site.restart(1, 2, 3)  # It stops all of them before it starts any.
        site.await_healthy()
        site.wait(lambda: answers_without_followers(site, router))
    site.check_writes()
