"""The status page's verdict and remedies."""

import json
import os
import re
import signal

import pytest
from playwright.sync_api import expect

from shardraft.admin.health.causes import Cause
from shardraft.admin.view import IN_SYNC_LAG_ENTRIES_MAX
from tests.dev_cluster import dev_cluster
from tests.eventually import eventually
from tests.gateway.calling import Caller
from tests.gateway.reports import ReportedCluster
from tests.ports import reserve_port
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
            expect(page.locator(".reason")).to_contain_text("entries behind")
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
