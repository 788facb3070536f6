"""The status page in a browser, behind examples/deploy/nginx.conf."""

import socket
from contextlib import closing

from playwright.sync_api import expect

from bench.proxied_cluster import ProxiedCluster
from shardraft.types import Endpoint
from shardraft_router import blocking
from tests.eventually import eventually
from tests.stages.ui.browsing import page_of
from tests.stages.ui.test_lists import check_that_a_lock_behind_many_keys_is_listed


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def test_locks_and_keys_are_listed_below_the_sub_path(browser, tmp_path):
    with closing(ProxiedCluster(tmp_path, tls=False)) as cluster:
        cluster.start_hosts("--shards=2", "--partitioning=range")
        cluster.start_nginx()
        ports = [cluster.port, *(Endpoint.of(each).port for each in cluster.gateways.values())]
        eventually(lambda: cluster.processes.check() or all(map(is_listening, ports)), within_seconds=120)
        with (
            blocking.open_router(cluster.addresses[1], timeout_seconds=60) as router,
            page_of(browser, f"{cluster.url}/", ignore_https_errors=True) as page,
        ):
            check_that_a_lock_behind_many_keys_is_listed(page, router)
            page.get_by_role("link", name="Keys").click()
            expect(page.locator("#changes")).to_contain_text("Watching for changes")
            router.put("proxied", b"")
            expect(page.locator("#changes")).to_contain_text("proxied")
