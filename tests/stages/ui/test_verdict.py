"""The status page's verdict and remedies."""

import json
import os
import re
import signal

import pytest
from playwright.sync_api import expect

from shardraft.admin.health.causes import Cause
from shardraft.admin.health.learners import LEARNER_AGE_SECONDS_MAX
from shardraft.admin.view import IN_SYNC_LAG_ENTRIES_MAX
from shardraft.gateway import Gateway
from shardraft.host.status.readiness import CUT_OFF_US_MAX
from shardraft_router import blocking
from tests.dev_cluster import dev_cluster
from tests.eventually import eventually
from tests.gateway.access import add_token
from tests.gateway.calling import Caller, served
from tests.gateway.reports import ReportedCluster
from tests.ports import reserve_port
from tests.process.cluster import ProcessCluster
from tests.stages.ui.browsing import audit, page_of
from tests.stages.ui.test_status_page import document_of


@pytest.mark.parametrize("verdict", ["healthy", "degraded"])
def test_the_page_the_api_and_the_command_agree_while_learners_are_lost(browser, tmp_path, verdict):
    def health_of_all():
        answers = call("GET", "/v1/health").json, json.loads(cluster.shardraft("health", "--json").stdout)
        return [
            (each["verdict"], each["findings"]) for each in (call("GET", "/ui/api/cluster").json["health"], *answers)
        ]

    def all_agree():
        first, *others = health_of_all()
        return first[0] == verdict and others == [first, first]

    call = Caller(reserve_port())
    with (
        dev_cluster(
            tmp_path, "--no-restart", "--shards=1", "--learners=1,2,2", f"--http=127.0.0.1:{call.port}"
        ) as cluster,
        page_of(browser, f"http://127.0.0.1:{call.port}/") as page,
    ):
        pids = {each["id"]: each["pid"] for each in cluster.ready_info["learners"]}
        if verdict == "degraded":
            assert cluster.shardraft("expect", *map(str, pids)).returncode == 0
        page.goto("ui/")
        expect(page.locator(".verdict h2")).to_have_text("Healthy")
        for learner in (201, 101):
            os.kill(pids[learner], signal.SIGKILL)
            expect(page.locator("#departed")).to_contain_text(str(learner))
            eventually(all_agree)
            expect(page.locator(".verdict h2")).to_have_text(verdict.title())
        text = "2 undeclared learners left" if verdict == "healthy" else "Learners reachable3 / 5"
        expect(page.locator(".verdict")).to_contain_text(text)
        audit(page, f"lost-learners-{verdict}")


def test_the_verdict_does_not_improve_when_a_hung_learner_dies(browser, tmp_path):
    call = Caller(reserve_port())
    with (
        dev_cluster(tmp_path, "--no-restart", "--shards=1", "--learners=1", f"--http=127.0.0.1:{call.port}") as cluster,
        page_of(browser, f"http://127.0.0.1:{call.port}/") as page,
    ):
        (pid,) = [each["pid"] for each in cluster.ready_info["learners"]]
        os.kill(pid, signal.SIGSTOP)
        try:
            for number in range(IN_SYNC_LAG_ENTRIES_MAX + 1):
                assert call("PUT", f"/v1/kv/{number}", b"").status == 200
            page.goto("ui/")
            expect(page.locator(".reason")).to_contain_text(re.compile("(entries| s) behind"))
            expect(page.locator(".verdict h2")).to_contain_text("Healthy")
            health = json.loads(cluster.shardraft("health", "--json").stdout)
            assert (health["verdict"], [each["code"] for each in health["findings"]]) == (
                "healthy",
                ["learner-unreachable"],
            )
        finally:
            os.kill(pid, signal.SIGKILL)
        expect(page.locator(".verdict")).to_contain_text("1 undeclared learner left")
        expect(page.locator(".verdict h2")).to_have_text("Healthy")


def test_a_lost_host_has_one_remedy_and_leaves_writes_working(browser, tmp_path):
    call = Caller(reserve_port())
    with (
        dev_cluster(tmp_path, "--no-restart", "--shards=2", "--learners=0", f"--http=127.0.0.1:{call.port}") as cluster,
        page_of(browser, f"http://127.0.0.1:{call.port}/") as page,
    ):
        os.kill(cluster.pids[2], signal.SIGKILL)
        page.goto("ui/")
        expect(page.locator(".verdict")).to_contain_text("writes still work")
        expect(page.locator(".reason")).to_contain_text(["Host 3 is unreachable", "no working replica"])
        expect(page.locator(".remedy")).to_have_text([re.compile("Start it.*shardraft drain 3")])
        expect(page.locator(".findings")).not_to_contain_text("deploy")
        assert call("PUT", "/v1/kv/a", b"").status == 200
        audit(page, "lost-host")


def test_the_steps_for_a_deployment_are_offered_and_writes_are_not_promised_without_space(browser, call):
    cluster = ReportedCluster()
    cluster.down, cluster.seconds = {3}, 23 * 3600 + 58 * 60
    document = document_of(cluster)
    for finding in document["health"]["findings"]:
        finding["remedy"] = Cause.HOST_DOWN.remedy.text(
            ids="3", machines="machine:3", addresses="a", address_arguments="a"
        )
    with page_of(browser, f"http://127.0.0.1:{call.port}/") as page:
        page.route("**/api/cluster", lambda route: route.fulfill(json=document))
        page.goto("ui/")
        expect(page.locator(".verdict")).to_contain_text("writes still work")
        expect(page.locator(".remedy")).to_have_count(1)
        page.get_by_role("button", name="Show the steps for shardraft deploy").click()
        expect(page.locator(".remedy").last).to_contain_text("shardraft deploy rollout")
        assert page.locator("#hosts").evaluate("hosts => hosts.scrollWidth <= hosts.clientWidth")
        audit(page, "deployment-steps")
        document["health"]["findings"][0]["code"] = "disk-space"
        expect(page.locator(".verdict")).not_to_contain_text("writes still work")


def test_a_lost_quorum_has_one_remedy_and_no_learner_is_blamed(browser, tmp_path):
    def has_lasted():
        ages = [each["age_seconds"] or 0 for each in call("GET", "/v1/tree").json["nodes"] if each["tier"]]
        return min(ages) > max(LEARNER_AGE_SECONDS_MAX, CUT_OFF_US_MAX / 1e6) + 5

    call = Caller(reserve_port())
    with (
        dev_cluster(
            tmp_path, "--no-restart", "--shards=2", "--learners=1,1", f"--http=127.0.0.1:{call.port}"
        ) as cluster,
        page_of(browser, f"http://127.0.0.1:{call.port}/") as page,
    ):
        eventually(lambda: all(each["age_seconds"] for each in call("GET", "/v1/tree").json["nodes"] if each["tier"]))
        for pid in cluster.pids[:2]:
            os.kill(pid, signal.SIGKILL)
        eventually(has_lasted, within_seconds=120)
        page.set_viewport_size({"width": 1280, "height": 900})
        page.goto("ui/")
        expect(page.locator(".verdict h2")).to_have_text("Unavailable")
        expect(page.locator(".remedy")).to_have_text([re.compile("^Bring these hosts back")])
        expect(page.locator(".reason")).to_contain_text(["No quorum", "Host 1 is unreachable", "Host 2 is unreachable"])
        expect(page.locator("#health")).not_to_contain_text(re.compile(r"Learner \d|Show all"))
        expect(page.locator(".node.learner.unknown")).to_have_count(2)
        audit(page, "lost-quorum")
        for health in call("GET", "/v1/health").json, json.loads(cluster.shardraft("health", "--json").stdout):
            (remedy,) = {each["remedy"] for each in health["findings"]}
            assert (health["verdict"], remedy.startswith("bring these hosts back")) == ("unavailable", True)


def test_a_learner_at_its_quota_is_called_a_learner(browser, tmp_path, request):
    cluster = ProcessCluster(tmp_path, hosts=1, learners={201: [1]})
    request.addfinalizer(cluster.destroy)
    cluster.start(1)
    with (
        blocking.open_router(cluster.voter_endpoints, timeout_seconds=60) as router,
        served(Gateway(cluster.voter_endpoints, takes_plain=True)) as call,
        page_of(browser, f"http://127.0.0.1:{call.port}/") as page,
    ):
        router.put("early", b"")  # The host has then read its settings, so the quota applies only to the learner.
        (tmp_path / "limits.toml").write_text("[limits]\nstate_bytes_max = 20_000_000\n")
        cluster.start(201)
        cluster.wait_until_ready()
        for number in range(30):
            router.put(f"large/{number}", bytes(1_000_000))
        page.goto("ui/")
        expect(page.locator("#events")).to_contain_text("Learner 201 is low on space")
        expect(page.locator(".findings")).to_contain_text(re.compile("Learner 201 .*quota"))
        expect(page.locator("main")).not_to_contain_text("host 201", ignore_case=True)
        audit(page, "learner-quota")


@pytest.mark.parametrize(
    ("grant", "warning"),
    [("read", "the access token rival expires on"), ("read:shop/", "1 access token has expired or")],
)
def test_the_page_warns_of_an_expiring_token_but_does_not_name_it_to_a_tenant(
    browser, cluster, tmp_path, grant, warning
):
    file = tmp_path / "tokens.json"
    password = {"username": "", "password": add_token(file, "ada", grant, days=365)}
    add_token(file, "rival", "write:rival/", days=2)
    with (
        served(Gateway(cluster.endpoints, tokens=file)) as guarded,
        page_of(browser, f"http://127.0.0.1:{guarded.port}/", http_credentials=password) as page,
    ):
        page.goto("ui/")
        expect(page.locator(".findings")).to_contain_text(warning)
        expect(page.locator(".findings")).to_contain_text("Create a new access token")
        assert ("rival" in page.content()) == (grant == "read")
        audit(page, f"expiring-token-{len(grant)}")


@pytest.mark.parametrize(
    ("hosts", "down", "address"),
    [
        (3, {2, 3}, "192.168.100.10{}:17400"),
        (3, {3}, "shardraft-{}.shardraft.production.svc.cluster.local:7400"),
        (9, {2, 3}, "shardraft-{}.shardraft.production.svc.cluster.local:7400"),
    ],
)
def test_the_table_of_hosts_fits_its_panel(browser, call, hosts, down, address):
    cluster = ReportedCluster(hosts=hosts, shards=8)
    cluster.down, cluster.seconds = down, 23 * 3600 + 58 * 60
    document = document_of(cluster)
    for host in document["hosts"]:
        host["endpoint"] = address.format(host["id"])
    with page_of(browser, f"http://127.0.0.1:{call.port}/") as page:
        page.route("**/api/cluster", lambda route: route.fulfill(json=document))
        page.goto("ui/")
        expect(page.locator("#hosts .unavailable")).to_have_count(len(down))
        clipped = []
        # A scroll bar takes up to 17 px of a window.
        for width in (390, 1024, 1100, 1250, 1280 - 17, 1280, 1300, 1366 - 17, 1366, 1440, 1920):
            page.set_viewport_size({"width": width, "height": 900})
            if page.locator("html, #hosts").evaluate_all("all => all.some(e => e.scrollWidth > e.clientWidth)"):
                clipped.append(width)
        page.set_viewport_size({"width": 1280, "height": 900})
        audit(page, f"hosts-{hosts}-down-{len(down)}")
        assert not clipped
