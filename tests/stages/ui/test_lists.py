"""What the status page's lists of keys and locks find: every prefix of the viewer, and locks among many keys."""

import re

import anyio
from playwright.sync_api import expect

from shardraft import testing
from shardraft.gateway import Gateway
from shardraft.gateway.ui.lock_list import SCANNED_CLAIMS_MAX
from shardraft_router import blocking
from tests.eventually import eventually
from tests.gateway.access import add_token
from tests.gateway.calling import served
from tests.stages.ui.browsing import NAMES, audit, page_of


def test_every_prefix_of_an_access_token_is_offered_and_no_link_leads_outside(browser, empty_cluster, tmp_path):
    file, markup = tmp_path / "tokens.json", "<b>&?#/"
    secret = add_token(file, "ada", "write:shop/", "read:shared/x/", f"read:{markup}")
    with (
        blocking.open_router(empty_cluster.endpoints, timeout_seconds=60) as router,
        router.lock("shared/x/job", ttl_seconds=600),
        served(Gateway(empty_cluster.endpoints, tokens=file)) as call,
        page_of(
            browser, f"http://127.0.0.1:{call.port}/", http_credentials={"username": "", "password": secret}
        ) as page,
    ):
        router.put_many(dict.fromkeys(["shop/a", "shared/x/deep/b", "shared/y/c", f"{markup}d"], b""))
        offered = page.get_by_role("navigation", name="Your prefixes").get_by_role("link")
        crumbs = page.locator("#breadcrumbs a")
        page.goto("ui/#/keys")
        expect(offered).to_have_text(["shop/", "shared/x/", markup])
        for position, name in enumerate(["a", "deep/", "d"]):
            offered.nth(position).click()
            expect(page.locator(NAMES)).to_have_text([name])
            expect(crumbs).to_have_count(0)
        expect(page.locator("main b")).to_have_count(0)
        page.goto("ui/#/keys?folder=shared/x/deep/")
        expect(page.locator(NAMES)).to_have_text(["b"])
        expect(crumbs).to_have_text(["x/"])
        audit(page, "prefixes")
        page.goto("ui/#/keys?prefix=shared/y/c")
        expect(page.locator("#key-notice")).to_contain_text("may not read outside")
        expect(crumbs).to_have_count(0)
        page.get_by_role("link", name="Locks").click()
        expect(page.locator("#lock-list")).to_have_text("No locks found.")
        offered.nth(1).click()
        expect(page.locator("#lock-list")).to_contain_text("shared/x/job")
        audit(page, "prefixes-of-locks")


def check_that_a_lock_behind_many_keys_is_listed(page, router):
    """``router`` must belong to a cluster with range partitioning."""
    router.put_many({f"app/{number}": b"" for number in range(SCANNED_CLAIMS_MAX + 1000)})
    with router.lock("app/{x}/job", name=b"worker", ttl_seconds=600) as lease:
        for query in ("", "?prefix=app/"):
            page.goto("about:blank")
            page.goto(f"ui/#/locks{query}")
            expect(page.locator("#lock-list td")).to_contain_text(["app/{x}/job", "worker", str(lease.fencing)])
            expect(page.locator("#lock-list")).not_to_contain_text("incomplete")
        audit(page, "range-locks")
    expect(page.locator("#lock-list")).to_contain_text("No locks found.")


def test_with_range_partitioning_a_lock_behind_many_keys_is_listed(browser):
    with (
        testing.cluster(hosts=1, shards=2, partitioning="range") as cluster,
        blocking.open_router(cluster.endpoints, timeout_seconds=60) as router,
        served(Gateway(cluster.endpoints, takes_plain=True)) as call,
        page_of(browser, f"http://127.0.0.1:{call.port}/") as page,
    ):
        check_that_a_lock_behind_many_keys_is_listed(page, router)


def test_a_slow_search_for_locks_is_repeated_less_often_and_an_incomplete_one_does_not_deny_locks(browser, call):
    requests = []

    def search_slowly(route):
        requests.append(route.request)
        page.clock.run_for(2000)
        route.fulfill(json={"locks": [], "is_complete": False})

    with page_of(browser, f"http://127.0.0.1:{call.port}/") as page:
        page.clock.install()
        page.goto("ui/")
        expect(page.locator(".verdict")).to_be_visible()
        page.clock.pause_at(page.evaluate("Date.now()") / 1000 + 20)
        page.route(re.compile("/api/locks"), search_slowly)
        page.get_by_role("link", name="Locks").click()
        expect(page.locator("#lock-list")).to_contain_text("may be incomplete")
        expect(page.locator("#lock-list")).not_to_contain_text("No locks")
        page.clock.run_for(3000)
        expect(page.locator("#lock-list")).to_contain_text("repeated only every 20 s")
        page.clock.run_for(19_000)
        assert len(requests) == 2


def test_leaving_the_list_of_locks_ends_its_search(browser, cluster, monkeypatch):
    monkeypatch.setattr("shardraft.gateway.ui.handlers.list_locks", lambda *_: anyio.sleep_forever())
    gateway = Gateway(cluster.endpoints, takes_plain=True)
    with served(gateway) as call, page_of(browser, f"http://127.0.0.1:{call.port}/") as page:
        page.goto("ui/#/locks")
        expect(page.locator("#lock-list")).to_have_text("Searching for locks…")
        eventually(lambda: gateway.usage.streams == 1)
        page.get_by_role("link", name="Overview").click()
        eventually(lambda: gateway.usage.streams == 0)
