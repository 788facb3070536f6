"""The founding rules, as a program that embeds its hosts meets them."""

import shutil
from contextlib import ExitStack

import pytest

from shardraft import HostFailed, open_host
from shardraft.errors import ShardraftError
from shardraft_router.blocking import open_router
from tests.eventually import eventually
from tests.process.cluster import free_endpoint

pytestmark = pytest.mark.slow


def error_of(call, kind):
    try:
        call()
    except kind as error:
        return str(error)
    return ""


def test_founders_open_one_after_the_other_and_calls_name_the_missing_one(tmp_path):
    peers = {host: str(free_endpoint()) for host in (1, 2, 3)}
    with ExitStack() as stack, open_router(peers[1], timeout_seconds=60) as router:

        def start(host):
            stack.enter_context(open_host(tmp_path / str(host), id=host, listen=peers[host], peers=peers, shards=1))

        start(1)
        start(2)
        eventually(lambda: "these hosts: 3" in error_of(lambda: router.get("key", timeout_seconds=1), ShardraftError))
        start(3)
        assert router.add("count") == 1


def test_an_emptied_only_founder_fails_with_advice_that_names_arguments(tmp_path):
    first, second = str(free_endpoint()), str(free_endpoint())
    options = {"id": 1, "listen": first, "peers": {1: first}, "shards": 1}
    with ExitStack() as stack:
        with open_host(tmp_path / "1", **options):
            stack.enter_context(open_host(tmp_path / "2", id=2, listen=second, join=first))
            with open_router(second, timeout_seconds=60) as router:
                eventually(lambda: not router.status_of(second).readiness.strict_reason)
        shutil.rmtree(tmp_path / "1")
        emptied = open_host(tmp_path / "1", **options)
        stack.callback(emptied.close)
        # The former cluster may call before opening has returned.
        error = error_of(emptied.start, HostFailed) or eventually(lambda: error_of(emptied.check, HostFailed))
    assert f"with its id, rejoin_if_empty, and join {second} instead of peers" in error
    marker = tmp_path.resolve() / "1" / "host" / "former-cluster"
    assert f"delete {marker}," in error
    emptied.close()
    marker.unlink()
    with open_host(tmp_path / "1", **options), open_router(first, timeout_seconds=60) as router:
        assert router.add("count") == 1
