"""Every read policy against real learners, through the router and the command line."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest
import trio

from shardraft.testing import cluster
from shardraft_router import AtLeast, Bounded, Stale, TooStale, open_router

pytestmark = pytest.mark.slow


def command(endpoint: str, *words: str) -> str:
    line = [sys.executable, "-m", "shardraft", *words, "--endpoint", endpoint, "--timeout", "60"]
    return subprocess.run(line, capture_output=True, text=True, check=True).stdout


async def read_under_every_policy(endpoint: str) -> None:
    async with open_router(endpoint, timeout_seconds=60) as router:
        for number in range(9):
            value = b"%d" % number
            await router.put(b"{a}key", value)
            policy = (Bounded(0), router.causal(), AtLeast(router.causal().token))[number % 3]
            assert (await router.read(b"{a}key", policy)).value == value
            assert await router.get_many([b"{a}key", b"absent"], policy) == {b"{a}key": value}
            assert [entry async for entry in router.scan(prefix=b"{a}", policy=policy)] == [(b"{a}key", value)]
        assert (await router.read(b"{a}key")).age_seconds is not None


async def read_without_a_majority(endpoint: str) -> None:
    async with open_router(endpoint, timeout_seconds=60) as router:
        await router.read(b"{a}key", Stale())
        for seconds in (0.5, 5, 30):  # On a busy machine, a short timeout may expire before the rejection arrives.
            with pytest.raises((TooStale, TimeoutError)) as refused:
                await router.read(b"{a}key", Bounded(0), timeout_seconds=seconds)
            if refused.type is TooStale:
                break
        assert refused.type is TooStale


def test_every_policy_reads_the_last_write_and_a_token_survives_restarts() -> None:
    with cluster(hosts=3, shards=2, learners=(1, 1)) as hosts:
        endpoint = hosts.endpoint_of(1)
        trio.run(read_under_every_policy, endpoint)
        token = command(endpoint, "put", "{a}key", "last", "--token")
        hosts.kill(2)
        hosts.kill(3)
        trio.run(read_without_a_majority, endpoint)
        hosts.kill(1)
        for host in (1, 2, 3):
            hosts.restart(host)
        assert command(endpoint, "scan", "{a}", "--at-least", token) == "{a}key\tlast\n"
        reading = json.loads(command(endpoint, "get", "{a}key", "--max-age", "0", "--json"))
        assert reading["value"] == "last"
        assert reading["age_seconds"] > 0
