"""``follow`` with a read policy in each client, at a host that has lost its quorum."""

import json
import subprocess
import sys

import pytest

from shardraft.testing import cluster
from shardraft_router.blocking import Stale, TooStale, Unavailable, open_router
from shardraft_router.watch import _DefaultOutage
from tests.process.test_watching_examples import SECONDS_MAX, next_line, running

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def hosts():
    with cluster(hosts=3, shards=1) as hosts:
        with open_router(hosts.endpoints, timeout_seconds=60) as router:
            router.put("{config}/workers", b"8")
            router.prefer(hosts.endpoints[0])
            while router.read("{config}/workers", router.causal()).served_by != hosts.endpoints[0]:
                pass
        hosts.kill(2)
        hosts.kill(3)
        yield hosts


def watch_command(hosts, *options):
    command = [sys.executable, "-m", "shardraft", "watch", "--endpoint", hosts.endpoints[0], "--limit", "1", *options]
    return subprocess.run(command, capture_output=True, text=True, timeout=SECONDS_MAX, check=False)


def test_routers_and_buckets_start_from_a_stale_listing_only_on_request(hosts):
    with open_router(hosts.endpoints) as router:
        with router.follow(prefix="{config}/", policy=Stale()) as changes:
            assert [change.value for change in changes.take()] == [b"8"]
        with router.bucket("{config}/").follow(policy=Stale()) as changes:
            assert [(change.key, change.value) for change in changes.take()] == [("workers", 8)]
        for seconds in (2, 20):  # On a busy machine, a short timeout may end before the refusal arrives.
            with pytest.raises((TooStale, TimeoutError)) as refused, router.follow(timeout_seconds=seconds):
                pass
            if refused.type is TooStale:
                break
        assert (refused.type, "pass policy=Stale" in str(refused.value)) == (TooStale, True)
        with pytest.raises(TypeError, match="Stale"):
            router.follow(policy="stale")


def test_only_an_explicit_outage_limit_ends_a_stale_follow(hosts):
    with (
        open_router(hosts.endpoints) as router,
        router.follow(key="absent", policy=Stale(), outage_seconds_max=_DefaultOutage(1)) as by_default,
        router.follow(key="absent", policy=Stale(), outage_seconds_max=2) as limited,
    ):
        with pytest.raises(Unavailable, match="no up-to-date replica"):
            limited.next(SECONDS_MAX)
        assert by_default.take() == []


def test_a_stale_follow_shows_the_outage_in_its_age_and_in_the_log(hosts, caplog):
    with open_router(hosts.endpoints) as router, router.follow(key="absent", policy=Stale()) as changes:
        for _ in range(60):
            assert changes.next(1) is None
            if levels := [each.levelname for each in caplog.records if "no up-to-date replica" in each.getMessage()]:
                break
        assert levels == ["WARNING"]
        assert changes.age_seconds is None or changes.age_seconds >= 10


def test_the_command_takes_a_policy_only_with_follow(hosts):
    assert watch_command(hosts, "--follow", "--stale").stdout == "put\t{config}/workers\t8\n"
    assert "add --follow" in watch_command(hosts, "--stale").stderr


def test_the_configuration_example_starts(hosts):
    with running(hosts, "configuration.py", "serve") as service:
        assert json.loads(next_line(service)) == {"workers": "8"}
