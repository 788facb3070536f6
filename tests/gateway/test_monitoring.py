"""Status, tree, probes, metrics, and the documents that describe them."""

from __future__ import annotations

import re
import resource
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from docs.tools.metric_reference import SECTIONS, type_of
from shardraft import testing
from shardraft.gateway import Gateway
from shardraft.gateway.metrics import ACCESS_GAUGES, COUNTERS, HISTOGRAMS, OF_PROCESSES, STORAGE_GAUGES, TLS_GAUGES
from shardraft.gateway.routes import ROUTES
from shardraft.host.status.counters import Counters
from tests.eventually import eventually
from tests.gateway.calling import Caller, served
from tests.rules import ROOT


def scraped(call: Caller) -> dict[str, float]:
    """Scrape ``/metrics``, and return each metric summed over its labels."""
    sums: dict[str, float] = {}
    for family in text_string_to_metric_families(call("GET", "/metrics").body.decode()):
        for sample in family.samples:
            assert set(sample.labels) <= {"host", "shard", "le"}
            sums[sample.name] = sums.get(sample.name, 0) + sample.value
    return sums


def test_status_and_tree_show_every_process(call: Caller) -> None:
    def settled() -> list[dict[str, Any]]:
        nodes = call("GET", "/v1/tree").json["nodes"]
        return nodes if sum(bool(node["parents"] and node["age_seconds"]) for node in nodes[1:]) == 2 else []

    nodes = eventually(settled)
    assert [node["tier"] for node in nodes][:2] == [0, 1]
    assert (nodes[0]["parents"], nodes[1]["parents"]) == ([], [1])
    status = call("GET", "/v1/status").json
    assert {"shard": 2, "leader": 1} in status["shards"]
    named = {name for name in status["hosts"][0]["counters"] if not name.startswith((*HISTOGRAMS, "process_"))}
    assert named - {*STORAGE_GAUGES, *OF_PROCESSES} == set(COUNTERS), "each counter of a host has its text for /metrics"


def test_metrics_count_reads_writes_and_errors(call: Caller) -> None:
    def complete() -> dict[str, float]:
        return eventually(lambda: not (found := scraped(call))["shardraft_processes_unreachable"] and found)

    before = complete()
    call("PUT", "/v1/kv/counted", b"v")
    call("GET", "/v1/kv/not-counted")
    grown = {name.removeprefix("shardraft_") for name, value in complete().items() if value > before.get(name, 0)}
    assert grown >= {"write_requests_total", "read_requests_total", "log_sync_duration_seconds_count"}
    assert grown >= {"state_revision", "http_client_errors_total", "http_request_duration_seconds_count"}
    assert grown >= {"write_duration_seconds_count", "write_duration_seconds_sum", "read_duration_seconds_count"}
    assert before["shardraft_process_cpu_seconds_total"] > 0
    assert before["shardraft_main_loop_busy_seconds_total"] > 0
    assert ("shardraft_main_loop_major_faults_total" in before) == hasattr(resource, "RUSAGE_THREAD")
    eventually(lambda: complete()["shardraft_main_loop_longest_turn_seconds"] > 0)
    assert before["shardraft_raft_elections_won_total"] >= 2


def test_a_scrape_refreshes_the_age_of_a_learner_without_readers() -> None:
    with testing.cluster(hosts=1, shards=1, learners=(1,)) as cluster:
        learner = cluster.endpoint_of(max(cluster.pids))
        with served(Gateway(learner, near=learner, takes_plain=True)) as call:
            ages = [0.0]

            def is_younger() -> bool:
                ages.append(scraped(call).get("shardraft_replica_age_seconds", 0))
                return 0 < ages[-1] < ages[-2]

            eventually(is_younger)


def test_sync_duration_buckets_are_cumulative() -> None:
    counters = Counters()
    for took_us in (125, 126, 10**9, 10**10, -1, 250):
        counters.synced(took_us)
    named = dict(counters.named({}))
    assert [named[f"log_sync_us_{end}"] for end in ("le_125", "le_250", "le_16384000", "count")] == [2, 4, 4, 6]


@pytest.mark.slow
def test_without_a_majority_a_gateway_stays_ready_and_reports_the_shards() -> None:
    with (
        testing.cluster(hosts=3, shards=1) as cluster,
        served(Gateway(cluster.endpoints, near=cluster.endpoint_of(1), takes_plain=True)) as call,
    ):
        call("PUT", "/v1/kv/k", b"v")
        eventually(lambda: call("GET", "/v1/kv/k?policy=stale").body == b"v")
        cluster.kill(2)
        cluster.kill(3)
        eventually(lambda: call("GET", "/readyz").body.startswith(b"ready\nshards without a majority: "))
        eventually(lambda: scraped(call).get("shardraft_shards_without_majority"))
        eventually(lambda: scraped(call).get("shardraft_replicas_missing") == 2)
        assert [node["lag_entries"] for node in call("GET", "/v1/tree").json["nodes"]] == [None]
        health = call("GET", "/v1/health?can_stop=1").json
        assert (health["verdict"], health["can_stop"]["safe"]) == ("unavailable", False)
        assert call("GET", "/v1/health?can_stop=2,1").json["can_stop"]["hosts"] == [1, 2]
        assert call("GET", "/v1/kv/k?policy=stale").body == b"v"
        assert call("GET", "/v1/kv/k?timeout=0.1").problem(503)["applied"] == "no"
        cluster.kill(1)
        assert (call("GET", "/healthz").status, call("GET", "/readyz").status) == (200, 503)
        assert scraped(call)["shardraft_processes_unreachable"] == 1


def test_the_dashboard_and_the_manual_name_only_metrics_that_exist(call: Caller) -> None:
    files = ("examples/grafana-dashboard.json", "examples/deploy/alerts.yml", "docs/operate/monitoring.md")
    text = "".join((ROOT / name).read_text() for name in files)
    named = {re.sub("_(bucket|count)$", "", name) for name in re.findall(r"shardraft_\w+", text)}
    assert len(named) > 20
    named -= {f"shardraft_{name}" for name in ACCESS_GAUGES}
    assert named - {f"shardraft_{prefix}{name}" for name in TLS_GAUGES for prefix in ("", "gateway_")} <= set(
        re.findall(r"# TYPE (\w+)", call("GET", "/metrics").body.decode())
    )


def test_the_reference_has_every_scraped_metric_with_its_type_and_labels(call: Caller) -> None:
    labels = {name: set(section.labels) for section in SECTIONS for name in section.texts}
    families = list(text_string_to_metric_families(call("GET", "/metrics").body.decode()))
    assert families
    for family in families:
        name = family.name.removeprefix("shardraft_") + ("_total" if family.type == "counter" else "")
        assert name in labels, "add its table to docs/tools/metric_reference.py"
        assert type_of(name) == family.type, name
        assert all(sample.labels.keys() - {"le"} == labels[name] for sample in family.samples), name


def test_every_route_is_in_the_openapi_document_and_in_the_manual(call: Caller) -> None:
    answer, manual = call("GET", "/openapi.json"), (ROOT / "docs/http/http.md").read_text()
    for route in ROUTES:
        assert answer.json["paths"][route.path][route.method.lower()]["summary"] == route.summary
        assert f"`{route.method} {route.path}`" in manual
    for kind, name in re.findall(r"#/components/(\w+)/(\w+)", answer.body.decode()):
        assert name in answer.json["components"][kind]
