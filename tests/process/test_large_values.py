"""Real clusters whose limits on sizes are raised."""

import os
import shutil
from contextlib import ExitStack, suppress
from functools import partial

import pytest

from shardraft.gateway import Gateway
from shardraft.testing import cluster
from shardraft_router.blocking import Put, Stale, TooLarge, open_router
from shardraft_router.blocking import driver as blocking_driver
from tests.eventually import eventually
from tests.gateway.calling import served
from tests.process.test_backup import run

pytestmark = pytest.mark.slow

CEILING_BYTES = 9_227_468
REMEDY = r"value_bytes_max.*8\.8 MiB"
PHOTO = bytes(2_000_000)
WRITES = [
    lambda router: router.put("photo", PHOTO),
    lambda router: router.put_many({"photo": PHOTO}),
    lambda router: router.batch([Put("photo", PHOTO)]),
    lambda router: router.transact(lambda transaction: transaction.put("photo", PHOTO)),
    lambda router: router.bucket("photos/").put("one", "x" * len(PHOTO)),
]


@pytest.mark.nightly
def test_values_at_the_ceiling_pass_through_hosts_a_learner_a_gateway_and_a_backup(tmp_path):
    value, longest_key, file = os.urandom(CEILING_BYTES), b"k" * 480, tmp_path / "large.backup"
    # The first value almost fills a page, so that a scan gets the largest possible reply.
    items = {b"a": bytes((4 << 20) - 1000), b"http": value, longest_key: value}
    with cluster(hosts=3, shards=1, learners=1, config={"limits": {"value_bytes_max": CEILING_BYTES}}) as hosts:
        with (
            open_router(hosts.endpoints, timeout_seconds=60) as router,
            served(Gateway(hosts.endpoints, takes_plain=True)) as call,
        ):
            router.put(b"a", items[b"a"])
            with router.watch(key=longest_key) as changes:
                router.put(longest_key, value, ttl_seconds=3600)
                assert changes.next().value == value
            assert call("PUT", "/v1/kv/http?timeout=60", value).status == 200
            assert call("GET", "/v1/kv/http?timeout=60").body == value
            assert call("GET", "/v1/kv?timeout=60").status == 200
            refusal = call("PUT", "/v1/kv/http", Content_Length=str(CEILING_BYTES + 1))
            assert "value_bytes_max" in refusal.problem(413)["detail"]
            router.prefer(hosts.endpoint_of(101))
            eventually(lambda: (reading := router.read(b"http", Stale())).tier == 1 and reading.value == value)
        run("backup", file, "--endpoint", hosts.endpoint, "--timeout", 60)
        assert "limit-without-effect" not in hosts.log_of(1)
        for host in (1, 2, 3, 101):
            hosts.kill(host)
        ticket = []
        for host in (1, 2, 3):
            shutil.rmtree(directory := hosts.data_dir / f"host-{host}")
            ticket = ["--ticket", run("restore", file, "--id", host, "--data-dir", directory, *ticket)["ticket"]]
            hosts._launch(host)
        shutil.rmtree(hosts.data_dir / "learner-101")
        hosts.restart(101)  # The empty learner receives the values in a snapshot.
        with open_router(hosts.endpoints, timeout_seconds=60) as router:
            assert dict(router.scan()) == items
            router.prefer(hosts.endpoint_of(101))
            eventually(lambda: (reading := router.read(b"http", Stale())).tier == 1 and reading.value == value)


def is_accepted(write, router):
    with suppress(TooLarge):
        write(router)
        return True
    return False


@pytest.mark.parametrize("retries_in_outage", [False, True])
def test_a_program_that_only_retries_its_write_learns_a_raised_limit(retries_in_outage):
    with cluster(hosts=1, shards=1) as hosts, ExitStack() as stack:
        routers = {write: stack.enter_context(open_router(hosts.endpoints, timeout_seconds=60)) for write in WRITES}
        call = stack.enter_context(served(Gateway(hosts.endpoints, takes_plain=True)))
        assert call("PUT", "/v1/kv/photo", b"").status == 200
        for write, router in routers.items():
            with pytest.raises(TooLarge, match=REMEDY):
                write(router)
        hosts.kill(1)
        if retries_in_outage:
            assert not any(is_accepted(write, router) for write, router in routers.items())
        (hosts.data_dir / "config.toml").write_text("[limits]\nvalue_bytes_max = 4_000_000\n")
        hosts.restart(1)
        for write, router in routers.items():
            eventually(partial(is_accepted, write, router))
        eventually(lambda: call("PUT", "/v1/kv/photo", PHOTO).status == 200)


@pytest.mark.replaces_code
def test_a_refused_value_needs_the_background_thread_only_in_an_outage_and_for_a_limited_time(monkeypatch):
    monkeypatch.setattr(blocking_driver, "RECONNECT_US_MAX", 100_000)
    with cluster(hosts=1, shards=1) as hosts, open_router(hosts.endpoints, timeout_seconds=60) as router:
        driver = router._find()[0]
        assert not is_accepted(WRITES[0], router)
        assert driver._background is None
        hosts.kill(1)
        eventually(lambda: not is_accepted(WRITES[0], router) and driver._background is not None)
        eventually(lambda: driver._background is None)


def test_a_host_warns_of_each_raised_limit_that_clients_do_not_follow():
    limits = {"key_bytes_max": 481, "batch_operations_max": 4097, "batch_bytes_max": (4 << 20) + 1}
    with cluster(hosts=1, shards=1, config={"limits": limits}) as hosts:
        warnings = [line for line in hosts.log_of(1).splitlines() if "limit-without-effect" in line]
    for (name, configured), line in zip(limits.items(), warnings, strict=True):
        assert f"setting={name} configured={configured} effective={configured - 1}" in line
