"""Checks the metrics, the alert rules and the dashboard with promtool: ``make test-metrics``."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

from tests.gateway.calling import Caller
from tests.rules import ROOT
from tests.stages.openapi.test_conformance import program


def test_promtool_accepts_the_metrics_and_the_dashboard_queries(call: Caller, tmp_path: Path) -> None:
    promtool = program("promtool", "Debian's package prometheus")
    subprocess.run([promtool, "check", "metrics"], input=call("GET", "/metrics").body, check=True)
    dashboard = (ROOT / "examples/grafana-dashboard.json").read_text().replace("$__rate_interval", "1m")
    queries = [target["expr"] for panel in json.loads(dashboard)["panels"] for target in panel["targets"]]
    rules = [{"record": f"panel:{number}", "expr": query} for number, query in enumerate(queries)]
    (tmp_path / "rules").write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))
    subprocess.run([promtool, "check", "rules", tmp_path / "rules"], check=True)


# The metric behind each alert, with a healthy and a failing series in promtool's notation.
ALERTS = {
    "ShardUnavailable": ("shardraft_shards_without_majority{}", "0x40", "1x40"),
    "ClusterUnreachable": ("shardraft_shards_without_majority{}", "0x40", "0 stale"),
    "ReplicasMissing": ("shardraft_replicas_missing{}", "0x40", "1x40"),
    "ProcessDown": ("up{}", "1x40", "0x40"),
    "NotReady": ("shardraft_ready{}", "1x40", "0x40"),
    "ReplicaDiverged": ("shardraft_replica_stopped{}", "0x40", "1x40"),
    "FollowerBehind": ("shardraft_raft_follower_lag_entries{}", "5x40", "5000x40"),
    "MajorityInOneDomain": ("shardraft_shards_with_majority_in_one_domain{}", "0x40", "1x40"),
    "DiskFull": ("shardraft_disk_refusing{}", "0x40", "1x40"),
    "DiskNearLimit": ("shardraft_disk_limit_bytes{}", "30e9x40", "20.5e9x40"),
    "StateNearQuota": ("shardraft_state_used_bytes{}", "50x40", "90x40"),
    "StateMostlyFree": ("shardraft_state_free_bytes{}", "1000x40", "2000000000x40"),
    "ScrubOverdue": ("shardraft_last_scrub_timestamp_seconds{}", "1x40", "-200000x5 stale"),
    "BackupOverdue": ("shardraft_last_backup_timestamp_seconds{}", "1 stale", "-200000x40"),
    "ArchiveBehind": ("shardraft_archived_timestamp_seconds{}", "0+60x40", "1 stale"),
    "ExpectedArchiveBehind": ("shardraft_archive_behind{}", "0 stale", "1x40"),
    "LearnerMissing": ("shardraft_learners_missing{}", "0x40", "1x40"),
    "SlowDisk": ('shardraft_log_sync_duration_seconds_bucket{le="0.1"}', "0+9x40", "0x40"),
    "Throttled": ("shardraft_throttled{}", "0x40", "1x40"),
    "Overloaded": ("shardraft_overloaded{}", "0x40", "1x40"),
    "ConnectionStorm": ("shardraft_connection_storm{}", "0x40", "1x40"),
    "LongTurns": ("shardraft_main_loop_longest_turn_seconds{}", "0.05x40", "0.4x40"),
    "LearnerCutOff": ("shardraft_tree_has_substitute_parent{}", "0x40", "1x40"),
    "LearnerStale": ("shardraft_replica_age_seconds{}", "1x40", "60x40"),
    "TransactionsStuck": ("shardraft_transactions_waiting_seconds{}", "6 stale", "6+60x40"),
    "ConnectionsNearLimit": ("shardraft_connections{}", "79x40", "80x40"),
    "NoRoomForFailover": ("shardraft_hosts_short_after_failover{}", "0x40", "1x40"),
    "SessionsNearLimit": ("shardraft_state_sessions_used_percent{}", "79x40", "80x40"),
    "WatchesNearLimit": ("shardraft_watch_bytes{}", "79x40", "80x40"),
    "RequestsNearLimit": ("shardraft_requests_waiting{}", "79x40", "80x40"),
    "LimitReached": ("shardraft_connections_refused_total{}", "3x40", "0+1x40"),
    "GatewayCertificate": ("shardraft_gateway_certificate_warning{}", "0x40", "1x40"),
    "AccessTokenExpiring": ("shardraft_gateway_token_warning{}", "0x40", "1x40"),
    "TokenFileUnusable": ('shardraft_gateway_token_file_unusable{instance="gateway"}', "0x40", "1x40"),
    "RevocationListOutdated": ("shardraft_revocation_list_timestamp_seconds{}", "5x40", "0x40"),
    "LogLinesDropped": ("shardraft_log_lines_dropped_total{}", "3x40", "0+1x40"),
    "CertificateExpiring": ("shardraft_certificate_warning{}", "0x40", "1x40"),
}


def test_promtool_fires_each_alert_for_its_own_fault_only(tmp_path: Path) -> None:
    promtool, rules = program("promtool", "Debian's package prometheus"), ROOT / "examples/deploy/alerts.yml"
    subprocess.run([promtool, "check", "rules", rules], check=True)
    assert rules.read_text().count("- alert:") == len(ALERTS) + 1  # TokenFileSuspect has its own test.
    healthy = {series: values for series, values, _ in ALERTS.values()}
    healthy |= {f'shardraft_log_sync_duration_seconds_bucket{{le="{le}"}}': "0+9x40" for le in ("1", "+Inf")}
    healthy["shardraft_gateway_revocation_list_timestamp_seconds{}"] = "5x40"
    healthy |= {"shardraft_state_limit_bytes{}": "100x40", "shardraft_uptime_seconds{}": "200000x40"}
    healthy |= {"shardraft_disk_data_bytes{}": "20e9x40", "shardraft_disk_size_bytes{}": "100e9x40"}
    healthy |= {"shardraft_shards{}": "8x40", "shardraft_state_quota_bytes{}": "60x40"}
    healthy |= {f"shardraft_{name}_max{{}}": "100x40" for name in ("connections", "watch_bytes", "requests_in_flight")}
    healthy |= {"shardraft_timer_delay_seconds{}": "0.04x40", "shardraft_overload_refused_percent{}": "60x40"}
    healthy |= {"shardraft_recent_sync_seconds{}": "0.2x40", "shardraft_disk_slow{}": "0x40"}
    faults = [*ALERTS.items(), ("SlowDisk", ("shardraft_disk_slow{}", "0x40", "1x40"))]
    faults += [("DiskNearLimit", ("shardraft_disk_data_bytes{}", "20e9x40", "26e9x40"))]
    faults += [("StateNearQuota", ("shardraft_state_limit_bytes{}", "100x40", "100 stale"))]  # As an earlier version.
    faults += [("LimitReached", (f"shardraft_{name}_refusing{{}}", "0x40", "1x40")) for name in ("watches", "requests")]
    tests = []
    for name, (metric, _, failing) in faults:
        series = [
            {"series": each.replace("{", '{job="shardraft",host="1",'), "values": values}
            for each, values in (healthy | {metric: failing}).items()
        ]
        fired = [{"labels": f'{{alertname="Shardraft{name}"}}', "value": 1}]
        check = {"expr": 'sum by (alertname) (ALERTS{alertstate="firing"})', "eval_time": "35m", "exp_samples": fired}
        tests.append({"interval": "1m", "input_series": series, "promql_expr_test": [check]})
    (tmp_path / "tests").write_text(json.dumps({"rule_files": [str(rules)], "tests": tests}))
    subprocess.run([promtool, "test", "rules", tmp_path / "tests"], check=True)


def test_promtool_fires_no_alert_for_what_only_one_side_of_a_partition_sees(tmp_path: Path) -> None:
    def case(second_leads: int, alerts: list[str]) -> dict[str, object]:
        series = []
        for host, leads in enumerate((1, second_leads), 1):
            values = {"shards_without_majority{": 2 - leads, "shards{": 2, f'raft_is_leader{{shard="{host}",': leads}
            values |= {"learners_missing{": host - 1, "archive_behind{": host - 1}
            labels = f'job="shardraft",instance="{host}"}}'
            series += [{"series": f"shardraft_{name}{labels}", "values": f"{each}x9"} for name, each in values.items()]
        fired = [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in alerts]
        check = {"expr": 'sum by (alertname) (ALERTS{alertstate="firing"})', "eval_time": "8m", "exp_samples": fired}
        return {"interval": "1m", "input_series": series, "promql_expr_test": [check]}

    promtool, rules = program("promtool", "Debian's package prometheus"), ROOT / "examples/deploy/alerts.yml"
    tests = [case(1, []), case(0, ["ShardraftShardUnavailable"])]
    (tmp_path / "tests").write_text(json.dumps({"rule_files": [str(rules)], "tests": tests}))
    subprocess.run([promtool, "test", "rules", tmp_path / "tests"], check=True)


def test_promtool_fires_the_alert_of_a_token_file_that_refuses_the_scrapes(tmp_path: Path) -> None:
    promtool, rules = program("promtool", "Debian's package prometheus"), ROOT / "examples/deploy/alerts.yml"
    series = [
        {"series": 'up{job="shardraft",instance="with-tokens"}', "values": "1x5 0x30"},
        {"series": 'up{job="shardraft",instance="without-tokens"}', "values": "1x5 0x30"},
        {"series": 'shardraft_gateway_token_file_unusable{job="shardraft",instance="with-tokens"}', "values": "0x5"},
    ]
    query = 'sum by (instance) (ALERTS{alertname="ShardraftTokenFileSuspect",alertstate="firing"})'
    check = {"expr": query, "eval_time": "35m", "exp_samples": [{"labels": '{instance="with-tokens"}', "value": 1}]}
    tests = [{"interval": "1m", "input_series": series, "promql_expr_test": [check]}]
    (tmp_path / "tests").write_text(json.dumps({"rule_files": [str(rules)], "tests": tests}))
    subprocess.run([promtool, "test", "rules", tmp_path / "tests"], check=True)


def test_promtool_fires_the_archive_alert_whatever_a_wrong_clock_reports(tmp_path: Path) -> None:
    cases = [  # The series of each host, with a sample a minute, and whether the alert fires after 35 minutes.
        (["0+60x40"], False),
        (["-61+60x40"], False),  # An idle archive.
        (["0+60x30 1800x10"], False),
        (["0+60x28 1680x12"], True),
        (["0+60x9 7800 600x30"], True),
        (["0+60x9 7800+60x30"], True),
        (["7200+60x40"], True),
        (["0+60x9 7800 660+60x30"], False),
        (["0+60x40", "0+60x9 7800x30"], False),
    ]
    tests = []
    for hosts, fires in cases:
        series = [
            {"series": f'shardraft_archived_timestamp_seconds{{job="shardraft",host="{host}"}}', "values": values}
            for host, values in enumerate(hosts)
        ]
        firing = 'count(ALERTS{alertname="ShardraftArchiveBehind",alertstate="firing"})'
        check = {"expr": firing, "eval_time": "35m", "exp_samples": [{"labels": "{}", "value": 1}] * fires}
        tests.append({"interval": "1m", "input_series": series, "promql_expr_test": [check]})
    rules = ROOT / "examples/deploy/alerts.yml"
    (tmp_path / "tests").write_text(json.dumps({"rule_files": [str(rules)], "tests": tests}))
    subprocess.run(
        [program("promtool", "Debian's package prometheus"), "test", "rules", tmp_path / "tests"], check=True
    )
