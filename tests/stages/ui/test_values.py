"""The status page's dialog for a value, its lists while keys change, and its reads during an outage."""

import re

import pytest
from playwright.sync_api import expect

from shardraft import testing
from shardraft.gateway import Gateway
from shardraft_router import blocking
from tests.gateway.calling import served
from tests.rules import ROOT
from tests.stages.ui.browsing import NAMES, audit, close_value, page_of


@pytest.fixture
def page(browser, call):
    with page_of(browser, f"http://127.0.0.1:{call.port}/") as page:
        yield page


@pytest.fixture
def router(cluster):
    with blocking.open_router(cluster.endpoints, timeout_seconds=60) as router:
        yield router


def test_the_dialog_follows_its_key(page, router):
    router.put_many({"followed/a": b"first", "followed/a2": b"other"})
    page.goto("ui/#/keys?folder=followed/")
    page.get_by_role("button", name="a", exact=True).click()
    expect(page.locator("dialog pre")).to_have_text("first")
    revision = router.put("followed/a", b"second")
    expect(page.locator("dialog pre")).to_have_text("second")
    expect(page.locator("#value")).to_contain_text(f"Revision {revision} ")
    router.delete("followed/a")
    expect(page.locator("#value")).to_contain_text("This key does not exist")
    audit(page, "deleted-value")
    router.put("followed/a", b"third")
    expect(page.locator("dialog pre")).to_have_text("third")


@pytest.mark.parametrize("key", [b"plain", b"marked/a&key=b #?+%\xff"])
def test_back_closes_the_dialog_and_its_address_opens_it(page, router, key):
    router.put(key, b"found")
    page.goto("ui/#/overview")
    page.goto("ui/#/keys?folder=marked/" if b"/" in key else "ui/#/keys")
    dialog, of_list = page.locator("dialog"), page.url
    button = page.locator("#key-list").get_by_role("button", name=re.compile("plain|a&key"))
    button.click()
    expect(dialog).to_contain_text("found")
    bookmark = page.url
    page.go_back()
    expect(dialog).to_be_hidden()
    expect(button).to_be_focused()
    page.go_forward()
    expect(dialog).to_contain_text("found")
    page.get_by_role("button", name="Close").click()
    expect(page).to_have_url(of_list)
    page.go_back()
    expect(page.locator("#overview")).to_be_visible()

    page.goto("about:blank")
    page.goto(bookmark)
    expect(dialog.locator("pre")).to_have_text("found")
    close_value(page)
    expect(page).to_have_url(of_list)
    expect(button).to_be_visible()


@pytest.mark.parametrize("view", ["folder", "prefix"])
@pytest.mark.parametrize(("kept", "last_page"), [(100, 2), (7, 1)])
def test_a_page_whose_keys_are_deleted_gives_way_to_the_last_page_with_keys(page, router, view, kept, last_page):
    keys = [f"paged/{number:03}" for number in range(120)]
    router.put_many(dict.fromkeys(keys, b""))
    page.goto(f"ui/#/keys?{view}=paged/")
    for first in ("000", "050"):
        expect(page.locator(NAMES).first).to_contain_text(first)
        page.locator("#keys-next").click()
    expect(page.locator(NAMES)).to_have_count(20)
    for key in reversed(keys[kept:]):
        router.delete(key)
    expect(page.locator(NAMES).last).to_contain_text(f"{kept - 1:03}")
    expect(page.locator("#key-page")).to_have_text(f"Page {last_page}")


def test_a_long_ttl_has_two_units(page, router):
    ttls = {"a": 2 * 3600 + 120, "b": 3 * 3600, "c": 2 * 86_400 + 3600}
    for name, seconds in ttls.items():
        router.put(f"expiring/{name}", b"", ttl_seconds=seconds)
    page.goto("ui/#/keys?folder=expiring/")
    expect(page.locator('#key-list [data-label="TTL"]')).to_have_text(["2 h 2 min", "3 h", "2 days 1 h"])


@pytest.mark.parametrize(("key", "name"), [("files/2027/report.csv", "report.csv"), ("files/Zürich/", "Zürich")])
def test_a_download_is_named_after_the_last_part_of_the_key(page, router, key, name):
    router.put(key, b"\xef\xbb\xbf\0\xff")
    page.goto(f"ui/#/keys?key={key}&folder=files/")
    with page.expect_download() as download:
        page.get_by_role("button", name="Download").click()
    assert (download.value.suggested_filename, download.value.path().read_bytes()) == (name, b"\xef\xbb\xbf\0\xff")
    close_value(page)
    assert page.url.endswith("#/keys?folder=files/")


def test_a_read_and_a_download_show_an_outage_until_it_ends(browser):
    with (
        testing.cluster(hosts=3, shards=1) as cluster,
        served(Gateway(cluster.endpoints, takes_plain=True)) as call,
        page_of(browser, f"http://127.0.0.1:{call.port}/") as page,
    ):
        call("PUT", "/v1/kv/survivor", b"kept")
        page.goto("ui/#/keys?key=survivor")
        expect(page.locator("dialog pre")).to_have_text("kept")
        cluster.kill(2)
        cluster.kill(3)
        for notice in ("#value-notice", "#key-notice"):
            expect(page.locator(notice)).to_contain_text("A current read failed: the deadline passed; nothing was read")
        page.get_by_role("button", name="Download").click()
        expect(page.locator("#value-notice")).to_contain_text(re.compile(r"Downloading… Waiting for \d+ s"))
        page.screenshot(path=ROOT / "build/screenshots/waiting-download.png")
        expect(page.get_by_role("alert")).to_contain_text("The download failed")
        audit(page, "failed-download")
        expect(page.locator("main")).not_to_contain_text("not applied")
        cluster.restart(2)
        expect(page.locator("#value-notice")).to_be_empty()
        with page.expect_download() as download:
            page.get_by_role("button", name="Download").click()
        assert download.value.path().read_bytes() == b"kept"
        expect(page.locator("#value-notice")).to_be_empty()


def test_a_folder_that_takes_longer_than_the_timeout_for_an_outage_is_listed_as_current(page, router):
    problem = {"status": 503, "code": "request_timeout", "detail": "the request did not finish"}
    refusal = {"status": 503, "content_type": "application/problem+json", "json": problem}
    router.put("large/a", b"")
    page.route(re.compile("/v1/children.*timeout="), lambda route: route.fulfill(**refusal))
    page.goto("ui/#/keys?folder=large/")
    expect(page.locator(NAMES)).to_have_text(["a"])
    expect(page.locator("#key-notice")).to_be_empty()


def test_a_repeated_search_starts_on_its_first_page(page, router):
    router.put_many({f"searched/{number:03}": b"" for number in range(120)})
    page.goto("ui/#/keys?prefix=searched/")
    for first in ("000", "050"):
        expect(page.locator(NAMES).first).to_contain_text(first)
        page.locator("#keys-next").click()
    expect(page.locator("#key-page")).to_have_text("Page 3")
    page.get_by_role("button", name="Search", exact=True).click()
    expect(page.locator("#key-page")).to_have_text("Page 1")
    expect(page.locator(NAMES).first).to_have_text("searched/000")
    page.go_back()
    expect(page.locator("#key-page")).to_have_text("Page 3")


@pytest.mark.parametrize(
    ("value", "shown", "is_cut"),
    [
        (b"<b>x" * 16_384, "<b>x" * 16_384, False),
        (b"<b>x" * 16_384 + b"!", "<b>x" * 16_384, True),
        (("x" * 65_535 + "\N{GRINNING FACE}").encode(), "x" * 65_535, True),
        (b"\xff" + b"x" * 70_000, r"\xff" + "x" * 65_535, True),
    ],
    ids=["at the limit", "text", "emoji at the limit", "binary"],
)
def test_a_value_above_64_kib_has_a_note_that_it_is_cut(page, router, value, shown, is_cut):
    router.put("cut", value)
    page.goto("ui/#/keys?folder=none/&key=cut")
    assert page.locator("dialog pre").text_content() == shown
    notes = ["This value is cut. Only its first 64 KiB are shown; a download has all of it."] * is_cut
    expect(page.locator("#value .notice")).to_have_text(notes)
    audit(page, "cut-value" if is_cut else "whole-value")
    with page.expect_download() as download:
        page.get_by_role("button", name="Download").click()
    assert download.value.path().read_bytes() == value
