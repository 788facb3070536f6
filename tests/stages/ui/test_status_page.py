"""The status page in headless Chromium: ``make test-ui``."""

import os
import re
import signal
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager

import pytest
import trio
import uvicorn
from fastapi import FastAPI
from playwright.sync_api import expect

from shardraft import testing
from shardraft.gateway import Gateway
from shardraft.gateway.ui.survey import SharedSurvey
from shardraft.tls.authority import Authority
from shardraft_router import blocking
from tests.dev_cluster import dev_cluster
from tests.eventually import eventually
from tests.gateway.access import add_token, outside_certificate, with_https
from tests.gateway.calling import served
from tests.gateway.reports import ReportedCluster
from tests.ports import reserve_port
from tests.stages.ui.browsing import NAMES, VIEWPORT, audit, close_value, page_of, tab_to

MARKUP = "<img src=x onerror=alert(1)>\"'&amp;<script>alert(2)</script>"
ODD_FOLDERS = {
    **{name.encode(): name for name in ("", "..", "<img src=x onerror=alert(1)>", "a+b &prefix=%41#?", "Zürich")},
    "\ufeff\u202e\n".encode(): r"\u{feff}\u{202e}\n",
    b"\xff\0": r"\xff\x00",
}
"""Names of folders, each with the text that the page shows."""
RECORD_STREAMS = """
window.streams = [];
window.EventSource = class extends EventSource {
  constructor(url) {
    super(url);
    streams.push(this);
    // The gateway's heartbeats follow the real clock, and would interrupt a simulated silence.
    this.addEventListener("heartbeat", (event) => event.isTrusted && event.stopImmediatePropagation());
  }
  deliver(name) {
    this.dispatchEvent(new MessageEvent(name, { data: '{"key": "k", "value": "v", "revision": 1}' }));
  }
};
"""


def test_the_page_shows_host_and_learner_failures(browser, tmp_path):
    with (
        dev_cluster(tmp_path, "--no-restart", f"--http=127.0.0.1:{reserve_port()}") as cluster,
        page_of(browser, f"http://{cluster.ready_info['http']}/") as page,
    ):
        pids = {each["id"]: each["pid"] for each in cluster.ready_info["hosts"] + cluster.ready_info["learners"]}
        assert cluster.shardraft("put", "survivor", "1").returncode == 0
        page.goto(re.search(r"http://\S+/ui/", cluster.output.read_text())[0])
        verdict, edge = page.locator(".verdict h2"), page.locator('.edge.healthy[data-child="201"]').first
        expect(verdict).to_have_text("Healthy")
        expect(page.locator("#grid .leader")).to_have_count(8)
        expect(page.locator(".chart.writes")).to_contain_text("keys/s")
        expect(edge).to_have_text(re.compile(r"lag 0 · age ≤ \d+ m?s"))
        expect(page.locator('#hosts [data-host="1"]')).to_contain_text(re.compile(r"\d %[\d.]+ MiB"))
        expect(page.locator("#events")).to_contain_text(re.compile("became the leader.*Host 1 started"))
        expect(page.locator(".chart.write_latency p")).to_have_text("idle")
        audit(page, "healthy")

        parent = int(edge.get_attribute("data-parent"))
        os.kill(pids[parent], signal.SIGKILL)
        expect(page.locator(f'.edge.healthy[data-child="201"]:not([data-parent="{parent}"])').first).to_be_visible()
        expect(page.locator(f'.node.healthy[data-node="{parent}"]')).to_have_count(0)
        expect(page.locator("#departed")).to_contain_text(f"learner {parent}")
        assert cluster.shardraft("expect", str(parent)).returncode == 0
        expect(page.locator("#departed")).to_have_text(f"Expected, but missing: learner {parent}.")
        expect(verdict).to_have_text("Degraded")
        assert cluster.shardraft("expect", str(parent), "--undo").returncode == 0

        os.kill(pids[3], signal.SIGKILL)
        expect(page.locator('[data-host="3"] .missing')).to_have_count(8)
        expect(page.locator("#grid .leader")).to_have_count(8)
        expect(verdict).to_have_text("Degraded")
        expect(page.locator(".findings")).to_contain_text(re.compile("Host 3 is unreachable.*Start it"))
        expect(page.locator("#events")).to_contain_text("Host 3 disconnected")
        expect(page.locator('#hosts [data-host="3"] [data-label="CPU"]')).to_have_text("unknown")
        expect(page.locator(".chart.rejections p")).to_have_text("none where measured")
        expect(page.locator("#planner .feed")).to_contain_text("ost 3")
        audit(page, "degraded")

        os.kill(pids[2], signal.SIGKILL)
        expect(verdict).to_have_text("Unavailable")
        expect(page.locator("#grid .leader")).to_have_count(0)
        expect(page.locator(".chart.writes p")).to_have_text("unknown")
        expect(page.locator("#tree")).to_contain_text("lag unknown")
        audit(page, "unavailable")
        page.get_by_role("link", name="Keys").click()
        expect(page.locator("#key-notice")).to_contain_text("unknown age")
        expect(page.locator("#key-list")).to_contain_text("survivor")
        page.go_back()

        cluster.stop()
        expect(verdict).to_have_text("Unknown")
        expect(page.locator("#connection")).to_contain_text(re.compile(r"Last updated \d+ s ago"))
        audit(page, "stale")


@contextmanager
def mounted(gateway):
    app = FastAPI(lifespan=lambda _: lifespan(gateway))
    app.mount("/tools/store", gateway)
    server = uvicorn.Server(uvicorn.Config(app, log_level="error", ws="none"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}/tools/store/"
        finally:
            server.should_exit = True
            thread.join()


@asynccontextmanager
async def lifespan(gateway):
    async with gateway:
        yield


def check_indented_json(page, router):
    router.put("a&b/a.json", b'{"id":12345678901234567890,"a, \\"b":[{}]}')
    page.get_by_role("button", name="a&b/a.json").press("Enter")
    indented = '{\n  "id": 12345678901234567890,\n  "a, \\"b": [\n    {}\n  ]\n}'
    assert page.locator("dialog pre").text_content() == indented
    close_value(page)


def check_that_a_burst_pauses_the_feed(page, router):
    # Freeze the page's clock, so that the burst falls within one second on any machine.
    page.clock.pause_at(time.time() + 600)
    page.clock.run_for(5000)  # To the watchdog, that jump is a silent stream. The page then reconnects.
    expect(page.locator("#changes li").first).to_contain_text("Gap")
    router.put_many({b"a&b/bulk/%d" % n: b"" for n in range(1001)})
    expect(page.locator("#changes")).to_contain_text("too many changes")
    page.clock.resume()
    page.get_by_role("button", name="Resume").press("Enter")
    expect(page.locator("#changes li").first).to_contain_text("Gap")


def test_keys_and_locks_work_by_keyboard_under_a_sub_path(browser, empty_cluster):
    endpoints = empty_cluster.endpoints
    gateway = Gateway(endpoints, takes_plain=True)
    with blocking.open_router(endpoints) as router, mounted(gateway) as base, page_of(browser, base) as page:
        router.put_many({b"many/%02d" % n: b"" for n in range(60)} | {b"a&b/\xff": b"\0\xfe", "a&b/\u202ex": b"1\n2"})
        revision = router.put(f"a&b/{MARKUP}", MARKUP.encode(), ttl_seconds=36_000)
        page.clock.install()
        page.goto("ui")
        tab_to(page, page.get_by_role("link", name="Keys"))
        page.keyboard.press("Enter")
        rows = page.locator("#key-list tbody tr")
        page.get_by_role("button", name="Search").press("Enter")
        expect(rows).to_have_count(50)
        page.locator("#keys-next").press("Enter")
        expect(rows).to_have_count(13)
        tab_to(page, page.get_by_label("Key prefix"))
        page.keyboard.type("a&b/\n")
        expect(rows).to_have_count(3)
        expect(rows.first.locator("td")).to_have_text(
            [f"a&b/{MARKUP}", MARKUP, f"{len(MARKUP)} B", str(revision), "10 h"]
        )
        expect(rows).to_contain_text([r"a&b/\u{202e}x1\n2", r"a&b/\xff\x00\xfe"])

        expect(page.locator("#changes")).to_contain_text("Watching")
        key = page.get_by_role("button", name=MARKUP)
        tab_to(page, key)
        router.put("a&b/<b>new</b>", MARKUP.encode())
        router.delete(b"a&b/\xff")
        expect(page.locator("#changes li")).to_have_count(2)
        expect(page.locator("#changes")).to_contain_text(MARKUP)
        expect(rows.first).to_contain_text("<b>new</b>")
        expect(key).to_be_focused()
        audit(page, "keys")
        page.keyboard.press("Enter")
        expect(page.locator("dialog pre")).to_have_text(MARKUP)
        audit(page, "value")
        with page.expect_download() as download:
            page.get_by_role("button", name="Download").press("Enter")
        assert download.value.path().read_text() == MARKUP
        close_value(page)
        expect(key).to_be_focused()
        check_that_a_burst_pauses_the_feed(page, router)

        with router.lock(MARKUP, name=b"<b>worker</b>") as lease:
            page.get_by_role("link", name="Locks").press("Enter")
            expect(page.locator("#lock-list td")).to_contain_text([MARKUP, "<b>worker</b>", str(lease.fencing)])
            expect(page.locator("#lock-list")).to_contain_text(f"{socket.gethostname()}:{os.getpid()}")
            expect(page.locator("main :is(img, script, b)")).to_have_count(0)
            audit(page, "locks")
        expect(page.locator("#lock-list")).to_have_text("No locks found.")
        eventually(lambda: gateway.usage.streams == 0)
        router.put("a&b/meanwhile", b"")
        page.go_back()
        expect(page.locator("#changes li").first).to_contain_text("meanwhile")
        check_indented_json(page, router)
        page.get_by_role("button", name="Dark theme").press("Space")
        page.reload()
        expect(page.locator("html")).to_have_attribute("data-theme", "dark")
        expect(page.locator("#theme")).to_have_text("Light theme")


@pytest.fixture(scope="module")
def folders():
    """A cluster in which 100,000 keys sort before ``{config}/``."""
    with testing.cluster(hosts=1, shards=4) as cluster:
        with blocking.open_router(cluster.endpoints, timeout_seconds=60) as router:
            for user in range(100):
                router.put_many({f"users/{user:02}/{order:03}": b"paid" for order in range(1000)})
            router.put_many({"motd": b"hello", "{config}/": b"own", "{config}/db/url": b"db1", "{config}/z": b"last"})
            router.put_many({b"odd/" + name + b"/\xfe": b"found" for name in ODD_FOLDERS})
            router.put_many({"long/" + "k" * 475: b"longest", "long/" + "f" * 474 + "/": b"own"})
            router.put_many({f"large/{n:02}": b"x" * (1 << 20) for n in range(12)} | {"large/y/": b"", "large/z": b"1"})
        yield cluster


@pytest.fixture
def folder_page(browser, folders):
    with (
        served(Gateway(folders.endpoints, takes_plain=True)) as call,
        page_of(browser, f"http://127.0.0.1:{call.port}/") as page,
    ):
        yield page


def test_folders_have_breadcrumbs_pages_and_urls(folder_page):
    page, methods = folder_page, set()
    names, crumbs = page.locator(NAMES), page.locator("#breadcrumbs li")
    page.on("request", lambda request: methods.add(request.method))
    page.goto("ui/#/keys")
    expect(names).to_have_text(["large/", "long/", "motd", "odd/", "users/", "{config}/"])
    audit(page, "folders")
    tab_to(page, page.get_by_role("link", name="{config}/"))
    page.keyboard.press("Enter")
    expect(page.locator("#key-list td.data")).to_have_text(["{config}/", "own", "db/", "folder", "z", "last"])
    expect(page.locator("#key-list")).to_be_focused()
    page.go_back()
    page.get_by_role("link", name="users/").click()
    expect(names).to_have_text([f"{user:02}/" for user in range(50)])
    page.locator("#keys-next").click()
    expect(names).to_have_text([f"{user}/" for user in range(50, 100)])
    expect(page.locator("#keys-next")).to_be_disabled()
    page.get_by_role("link", name="77/").click()
    expect(crumbs).to_have_text(["All folders", "users/", "77/"])
    assert page.url.endswith("/ui/#/keys?folder=users/77/")
    for button, first in ("next", "000"), ("previous", "050"):
        expect(names.first).to_have_text(first)
        page.locator(f"#keys-{button}").click()
    page.get_by_role("button", name="007").click()
    expect(page.locator("#value-title")).to_have_text("users/77/007")
    close_value(page)
    page.get_by_label("Key prefix").fill("users/77/99")
    page.keyboard.press("Enter")
    expect(names).to_have_text([f"users/77/{order}" for order in range(990, 1000)])
    crumbs.get_by_role("link", name="users/").click()
    expect(names.first).to_have_text("00/")
    assert methods == {"GET"}


def test_back_returns_to_the_page_of_the_list_that_the_user_left(folder_page):
    page = folder_page
    first_name, number = page.locator(NAMES).first, page.locator("#key-page")
    page.goto("ui/#/keys?folder=users/")
    expect(first_name).to_have_text("00/")
    page.locator("#keys-next").click()
    page.get_by_role("link", name="77/").click()
    for name in ("000", "050"):
        expect(first_name).to_have_text(name)
        page.locator("#keys-next").click()
    expect(first_name).to_have_text("100")
    for move, name, text in (page.go_back, "50/", "Page 2"), (page.go_forward, "100", "Page 3"):
        move()
        expect(first_name).to_have_text(name)
        expect(number).to_have_text(text)
    page.go_back()
    expect(first_name).to_have_text("50/")
    page.locator("#keys-previous").click()
    page.get_by_role("link", name="07/").click()
    expect(first_name).to_have_text("000")
    page.go_back()
    expect(first_name).to_have_text("00/")


def test_any_bytes_can_name_a_folder(folder_page):
    page = folder_page
    page.goto("ui/#/keys?folder=odd/")
    shown = [f"{ODD_FOLDERS[name]}/" for name in sorted(ODD_FOLDERS, key=lambda name: name + b"/")]
    expect(page.locator(NAMES)).to_have_text(shown)
    audit(page, "odd-folders")
    for name in shown:
        page.get_by_role("link", name=name, exact=True).click()
        page.reload()
        expect(page.locator("#breadcrumbs li")).to_have_text(["All folders", "odd/", name])
        expect(page.locator("#key-list td.data")).to_have_text([r"\xfe", "found"])
        expect(page.locator("main img")).to_have_count(0)
        page.get_by_role("link", name="odd/").click()
    page.set_viewport_size({"width": 390, "height": 800})
    page.goto("ui/#/keys?folder=long/")
    expect(page.locator("#key-list")).to_contain_text("longest")
    page.locator("#key-list a").click()
    expect(page.locator("#key-list")).to_contain_text("own")
    audit(page, "long-folder")


def test_a_folder_lists_all_keys_but_loads_only_some_large_values(folder_page):
    page = folder_page
    page.goto("ui/#/keys?folder=large/")
    expect(page.locator(NAMES)).to_have_text([*(f"{n:02}" for n in range(12)), "y/", "z"])
    expect(page.locator("#key-list tr").last).to_contain_text("not loaded")
    audit(page, "large-values")
    page.get_by_role("button", name="z", exact=True).click()
    expect(page.locator("dialog pre")).to_have_text("1")


@pytest.mark.parametrize(("prefix", "folder", "links"), [("{config}/", "db/", ["{config}/"]), ("users/7", "77/", [])])
def test_folders_start_at_the_prefix_of_an_access_token(browser, folders, tmp_path, prefix, folder, links):
    file = tmp_path / "tokens.json"
    password = {"username": "", "password": add_token(file, "ada", f"read:{prefix}")}
    with (
        served(Gateway(folders.endpoints, tokens=file)) as guarded,
        page_of(browser, f"http://127.0.0.1:{guarded.port}", http_credentials=password) as page,
    ):
        page.goto("/ui/#/keys")
        page.get_by_role("link", name=folder).click()
        expect(page.locator("#key-list")).to_contain_text(re.compile("db1|paid"))
        expect(page.locator("#breadcrumbs a")).to_have_text(links)
        audit(page, f"token-folder-{folder[:-1]}")
        page.goto("/ui/#/keys?folder=odd/")
        expect(page.locator("#key-notice")).to_contain_text("may not read outside")
        expect(page.locator(NAMES)).to_have_count(0)


def test_a_change_just_after_a_slow_load_is_listed_before_the_next_poll(browser, cluster, call):
    call("PUT", "/v1/kv/slow/a", b"")
    with page_of(browser, f"http://127.0.0.1:{call.port}/") as page:
        page.clock.install()
        page.add_init_script(RECORD_STREAMS)
        page.goto("ui/#/keys?prefix=slow/a")
        expect(page.locator(NAMES)).to_have_text(["slow/a"])
        page.clock.pause_at(page.evaluate("Date.now()") / 1000 + 20)
        page.route(re.compile("/v1/children"), lambda route: (page.clock.run_for(200), route.continue_()), times=1)
        page.get_by_role("link", name="slow/").click()
        expect(page.locator(NAMES)).to_have_text(["a"])
        expect(page.locator("#changes")).to_contain_text("Watching")
        page.evaluate("() => { window.put = new Promise(done => streams.at(-1).addEventListener('put', done)) }")
        call("PUT", "/v1/kv/slow/b", b"")
        page.evaluate("window.put")
        page.clock.run_for(4000)
        expect(page.locator(NAMES)).to_have_text(["a", "b"])


def test_a_folder_that_is_always_slow_to_list_is_polled_less_often(browser, cluster, call):
    call("PUT", "/v1/kv/costly/a", b"")
    requests = []

    def list_slowly(route):
        requests.append(route.request)
        page.clock.run_for(2000)
        route.fulfill(json={"items": [{"key": f"costly/{len(requests)}/"}], "cursor": None})

    with page_of(browser, f"http://127.0.0.1:{call.port}/") as page:
        page.clock.install()
        page.goto("ui/#/keys?prefix=costly/a")
        expect(page.locator(NAMES)).to_have_text(["costly/a"])
        page.clock.pause_at(page.evaluate("Date.now()") / 1000 + 20)
        page.route(re.compile("/v1/children"), list_slowly)
        page.get_by_role("link", name="costly/").click()
        expect(page.locator(NAMES)).to_have_text(["1/"])
        page.clock.run_for(5000)
        expect(page.locator(NAMES)).to_have_text(["2/"])
        page.clock.run_for(19_000)
        assert (page.locator("#key-notice").inner_text(), len(requests)) == ("", 2)
        page.clock.run_for(1000)
        expect(page.locator(NAMES)).to_have_text(["3/"])


def test_the_feed_replaces_a_silent_stream_but_not_one_with_events(browser, cluster, call):
    with blocking.open_router(cluster.endpoints) as router, page_of(browser, f"http://127.0.0.1:{call.port}/") as page:
        page.clock.install()
        page.add_init_script(RECORD_STREAMS)
        page.goto("ui")
        page.get_by_role("link", name="Keys").click()
        feed = page.locator("#changes")
        expect(feed).to_contain_text("Watching")
        page.clock.pause_at(page.evaluate("Date.now()") / 1000 + 20)
        assert "heartbeat=event" in page.evaluate("streams[0].url")
        for name in "heartbeat", "put", "heartbeat":
            page.evaluate("name => streams[0].deliver(name)", name)
            page.clock.fast_forward(55_000)
            assert page.evaluate("streams.map(each => each.readyState === EventSource.OPEN)") == [True]
        page.clock.fast_forward(10_000)
        expect(feed).to_contain_text("The watch is not connected")
        page.clock.resume()
        expect(feed).to_contain_text("Gap")
        router.put("after the silence", b"")
        expect(feed).to_contain_text("after the silence")


def test_the_page_shows_an_unreachable_cluster_as_unavailable(browser):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        gateway = Gateway(f"127.0.0.1:{unused.getsockname()[1]}", takes_plain=True)
        with served(gateway) as call, page_of(browser, f"http://127.0.0.1:{call.port}/") as page:
            page.goto("ui/")
            expect(page.locator(".verdict h2")).to_have_text("Unavailable")
            expect(page.locator(".totals dd")).to_have_text(["unknown"] * 4)
            audit(page, "unreachable")


def document_of(cluster):
    async def survey_for_a_minute():
        survey = SharedSurvey(cluster, None, lambda: cluster.seconds)
        for _ in range(2):
            await survey.view()
            cluster.seconds += 30
        return await survey.document(with_placement=True) | {"interval_seconds": 2, "prefixes": [{"prefix": ""}]}

    with ThreadPoolExecutor() as pool:  # Playwright's event loop owns this thread.
        return pool.submit(trio.run, survey_for_a_minute).result()


def test_the_charts_merge_the_histories_of_several_processes(browser, call):
    document = document_of(ReportedCluster(shards=2))
    measured, baseline = document["history"][-1], document["history"][0] | {"age_seconds": 0}
    histories = [[measured | {"writes": 111}], [baseline], [baseline | {"age_seconds": 1}, measured | {"writes": 222}]]

    def respond(route):
        route.fulfill(json=document | {"history": histories.pop(0) if len(histories) > 1 else histories[0]})

    histories[0].insert(0, measured | {"age_seconds": 100})
    with page_of(browser, f"http://127.0.0.1:{call.port}/") as page:
        page.route("**/api/cluster", respond)
        page.goto("ui/")
        expect(page.locator(".chart.writes p")).to_contain_text("222")
        expect(page.locator(".chart.writes title").first).to_contain_text("111")
        expect(page.locator(".chart.writes .line")).to_have_count(1)


def test_hosts_are_grouped_by_failure_domain(browser, call):
    cluster = ReportedCluster(hosts=9, shards=9, machines=3)
    cluster.down = {3, 6, 9}
    document = document_of(cluster)
    with page_of(browser, f"http://127.0.0.1:{call.port}/") as page:
        page.route("**/api/cluster", lambda route: route.fulfill(json=document))
        page.goto("ui/")
        for table in ("#hosts", "#grid"):
            headings = page.locator(f'{table} [data-domain="machine-3"] th')
            expect(headings).to_contain_text(["machine-3 0 of 3 reachable", "Host 3", "Host 6", "Host 9"])
        audit(page, "machines")


def test_the_hosts_of_one_domain_are_grouped_by_machine(browser, call):
    cluster = ReportedCluster(hosts=6, shards=6, machines=1)
    cluster.down = {3, 6}
    document = document_of(cluster)
    for host in document["hosts"]:
        host.update(domain="zone-a", machine=f"10.0.0.{(host['id'] - 1) % 3 + 1}")
    with page_of(browser, f"http://127.0.0.1:{call.port}/") as page:
        page.route("**/api/cluster", lambda route: route.fulfill(json=document))
        page.goto("ui/")
        for table in ("#hosts", "#grid"):
            headings = page.locator(f"{table} tbody:last-of-type th")
            expect(headings).to_contain_text(["zone-a, 10.0.0.3 0 of 2 reachable", "Host 3", "Host 6"])


def test_the_page_handles_1000_shards_and_200_learners(browser, call):
    cluster = ReportedCluster(hosts=12, shards=1000, learners=200)
    cluster.down, cluster.lagging = {7}, {333}
    documents = [document_of(cluster)]
    with page_of(browser, f"http://127.0.0.1:{call.port}/") as page:
        page.route("**/api/cluster", lambda route: route.fulfill(json=documents[-1]))
        page.goto("ui/")
        expect(page.locator(".tiles .tile")).to_have_count(1000)
        expect(page.locator('.edge[data-child="333"]')).to_have_text("lag 48K · age ≤ 95 s")
        # The findings' height depends on their wording, and not on the cluster's size.
        height = page.evaluate("document.body.scrollHeight") - page.locator(".findings").bounding_box()["height"]
        assert height < 2.9 * VIEWPORT["height"]
        assert page.locator("#hosts").evaluate("hosts => hosts.scrollWidth <= hosts.clientWidth")
        audit(page, "large")
        page.get_by_label("Go to shard").fill("777")
        expect(page.locator("#grid .found")).to_have_text("#777")
        learners = page.locator(".node.learner").count()
        tab_to(page, page.locator(".node.group").first)
        page.keyboard.press("Enter")
        expect(page.locator(".node.learner")).to_have_count(learners + 24)
        page.locator("summary").press("Enter")
        expect(page.locator("#edges tbody tr")).to_have_count(200)

        cluster = ReportedCluster(shards=16, learners=2)
        cluster.down = {3}
        documents.append(document_of(cluster))
        expect(page.locator("#grid .leader")).to_have_count(16)
        expect(page.locator(".chart.write_latency")).to_contain_text("where measured2 ms median4 ms p99")
        expect(page.locator('#hosts [data-label="Memory"]')).to_have_text(["64 MiB", "64 MiB", "unknown"])
        page.set_viewport_size({"width": 390, "height": 800})
        expect(page.locator("#tree .outline")).to_be_visible()
        assert page.locator(".scroll:visible").evaluate_all("all => all.every(e => e.scrollWidth <= e.clientWidth)")
        audit(page, "phone")


@pytest.mark.parametrize("role", ["read", "admin"])
def test_with_tls_the_page_shows_only_what_the_certificate_allows(browser, role):
    with testing.cluster(hosts=1, shards=2, tls=True) as cluster:
        with blocking.open_router(cluster.endpoints, certificates=cluster.certificates) as router:
            router.put_many({b"shop/a": b"1", b"bank/a": b"2"})
        authority = Authority(cluster.data_dir / "certificates")
        viewer = authority.issue("viewer", role, prefix=b"shop/")
        export = "openssl pkcs12 -export -in tls.crt -inkey tls.key -out viewer.p12 -passout pass:secret"
        subprocess.run(export.split(), cwd=viewer, check=True)
        with served(
            Gateway(cluster.endpoints, certificates=authority.issue("web", "admin", serves=["127.0.0.1"]))
        ) as call:
            origin = f"https://127.0.0.1:{call.port}"
            certificate = {"origin": origin, "pfxPath": viewer / "viewer.p12", "passphrase": "secret"}
            with page_of(browser, origin, client_certificates=[certificate], ignore_https_errors=True) as page:
                page.goto("/ui/")
                expect(page.locator("#planner")).to_contain_text("coordinates" if role == "admin" else "admin role")
                page.get_by_role("link", name="Keys").click()
                expect(page.locator("#key-list button")).to_have_text(["a"])
                page.goto("/ui/#/keys?prefix=bank/")
                expect(page.locator("#key-notice")).to_contain_text("outside its prefix")
                expect(page.locator("#key-list button")).to_have_count(0)


def test_a_browser_signs_in_with_an_access_token(browser, cluster, call, tmp_path):
    file = tmp_path / "tokens.json"
    password = {"username": "", "password": add_token(file, "ada", "write:shop/", "read:shared/")}
    for key in ("shop/a", "shared/a", "bank/a"):
        call("PUT", f"/v1/kv/{key}", b"1")
    with served(with_https(Gateway(cluster.endpoints, tokens=file), outside_certificate(tmp_path))) as guarded:
        origin = f"https://127.0.0.1:{guarded.port}"
        with page_of(browser, origin, http_credentials=password, ignore_https_errors=True) as page:
            page.goto("/ui/")
            expect(page.locator("#viewer")).to_have_text("ada · write role")
            expect(page.locator("#planner")).to_contain_text("admin role")
            page.get_by_role("link", name="Keys").click()
            expect(page.locator("#key-list button")).to_have_text(["a"])
            expect(page.locator("#changes")).to_contain_text("Watching for changes")
            call("PUT", "/v1/kv/shop/b", b"2")
            expect(page.locator("#changes")).to_contain_text("shop/b")
            assert page.evaluate("fetch('/v1/kv/shop/a', {method: 'DELETE'}).then(reply => reply.status)") == 401
            page.goto("/ui/#/keys?prefix=shared/")
            expect(page.locator("#key-list button")).to_have_text(["shared/a"])
            page.goto("/ui/#/keys?prefix=bank/")
            expect(page.locator("#key-notice")).to_contain_text("may not read outside")
            expect(page.locator("#key-list button")).to_have_count(0)


@pytest.mark.parametrize("path", ["/ui", "/ui/"])
def test_the_page_works_with_credentials_in_its_url(browser, cluster, call, tmp_path, path):
    file = tmp_path / "tokens.json"
    secret = add_token(file, "ada", "read:url/")
    call("DELETE", "/v1/kv/url/deeper/b")
    for key in ("url/a", "url/deeper/a"):
        call("PUT", f"/v1/kv/{key}", b"1")
    with (
        served(Gateway(cluster.endpoints, tokens=file)) as guarded,
        page_of(browser, f"http://127.0.0.1:{guarded.port}") as page,
    ):
        page.goto(f"http://ada:{secret}@127.0.0.1:{guarded.port}{path}")
        expect(page.locator("#viewer")).to_have_text("ada · read role")
        page.get_by_role("link", name="Keys").click()
        expect(page.locator(NAMES)).to_have_text(["a", "deeper/"])
        page.locator("#keys input").first.fill("url/deeper/")
        page.keyboard.press("Enter")
        expect(page.locator("#key-list button")).to_have_text(["url/deeper/a"])
        expect(page.locator("#changes")).to_contain_text("Watching for changes")
        call("PUT", "/v1/kv/url/deeper/b", b"2")
        expect(page.locator("#changes")).to_contain_text("url/deeper/b")
        page.go_back()
        expect(page.locator(NAMES)).to_have_text(["a", "deeper/"])
