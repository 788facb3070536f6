"""A real Prometheus scrapes real hosts, and evaluates the alerts and the dashboard: ``make test-metrics``."""

import http.client
import json
import subprocess
from contextlib import closing, contextmanager, suppress
from urllib.parse import urlencode

from shardraft_router.blocking import open_router
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster, free_endpoint
from tests.rules import ROOT

DASHBOARD = json.loads((ROOT / "examples/grafana-dashboard.json").read_text())
PANELS = {panel["title"]: panel["targets"][0]["expr"] for panel in DASHBOARD["panels"]}
LEADERLESS, DEAD = PANELS["Shards without a majority"], PANELS["Processes that do not answer"]
OUTAGE = 'ALERTS{alertname="ShardraftShardUnavailable"}'


@contextmanager
def prometheus(directory, targets):
    """Yield a function that waits until some queries all have their expected values."""
    rules, config, endpoint = directory / "alerts.yml", directory / "prometheus.yml", free_endpoint()
    rules.write_text((ROOT / "examples/deploy/alerts.yml").read_text().replace("for: 1m", "for: 1s"))
    job = {"job_name": "shardraft", "static_configs": [{"targets": [str(each) for each in targets]}]}
    intervals = {"scrape_interval": "4s", "evaluation_interval": "1s"}
    config.write_text(json.dumps({"global": intervals, "rule_files": [str(rules)], "scrape_configs": [job]}))

    def values(query):
        with suppress(OSError), closing(http.client.HTTPConnection(str(endpoint), timeout=30)) as connection:
            connection.request("GET", f"/api/v1/query?{urlencode({'query': query})}")
            with connection.getresponse() as response:
                if response.status == 200:
                    return sorted(float(each["value"][1]) for each in json.load(response)["data"]["result"])
        return None

    def await_values(expected):
        with suppress(AssertionError):
            return eventually(lambda: {query: values(query) for query in expected} == expected, within_seconds=60)
        raise AssertionError({query: values(query) for query in expected})

    options = [f"--config.file={config}", f"--storage.tsdb.path={directory}/tsdb", f"--web.listen-address={endpoint}"]
    with subprocess.Popen(["prometheus", "--log.level=warn", *options]) as server:
        try:
            yield await_values
        finally:
            server.terminate()


def test_only_a_lost_majority_is_an_outage_and_a_dead_machine_is_shown(tmp_path, request):
    cluster = ProcessCluster(tmp_path, shards=2)
    request.addfinalizer(cluster.destroy)
    gateways = {host: free_endpoint() for host in cluster.hosts}
    for host, process in cluster.processes.items():
        process.more_arguments = (f"--http={gateways[host]}",)
    cluster.start()
    with (
        prometheus(tmp_path, gateways.values()) as await_values,
        open_router(str(cluster.endpoints[2]), timeout_seconds=60) as router,
    ):
        await_values({"shardraft_replicas_missing": [0, 0, 0], LEADERLESS: [0], DEAD: [0], OUTAGE: []})

        first = cluster.processes[1]
        first.kill()
        await_values({"shardraft_replicas_missing": [2, 2], LEADERLESS: [0], DEAD: [1], OUTAGE: []})

        # Host 1 returns at another address, and looks for its peers where they are not. Only Prometheus reaches it.
        cluster.endpoints = {host: free_endpoint() for host in cluster.hosts}
        cluster.processes[1] = cluster.process(1, first.data_dir)
        cluster.processes[1].more_arguments = first.more_arguments
        cluster.start(1)
        lasting_views = "min_over_time(shardraft_shards_without_majority[10s]) and min_over_time(up[10s]) == 1"
        await_values({lasting_views: [0, 0, 2], LEADERLESS: [0], DEAD: [0], OUTAGE: []})
        router.put_many({b"%d" % number: b"" for number in range(20)})

        cluster.processes[2].kill()
        await_values({LEADERLESS: [2], DEAD: [1], f'{OUTAGE} and ALERTS{{alertstate="firing"}}': [1]})

        for host in (1, 3):
            cluster.processes[host].kill()
        await_values({LEADERLESS: [], DEAD: [3], 'ALERTS{alertname="ShardraftClusterUnreachable"}': [1]})
