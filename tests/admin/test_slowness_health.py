"""The warnings about slow disks, throttling and overload, in ``health``, the metrics and the status page."""

import attrs
import pytest

from shardraft.admin.health.slowness import slowness_codes, slowness_findings
from shardraft.admin.health.verdict import health_of
from shardraft.gateway.metrics import _of_processes
from tests.admin.test_transactions import Scenario
from tests.wire import samples


def reply(host, tier=0, **gauges):
    return attrs.evolve(samples.REPLIES["status"], host=host, tier=tier, counters=tuple(gauges.items()))


@pytest.mark.parametrize(
    ("gauges", "code", "reason", "metrics"),
    [
        (
            {"disk_slow": 1, "process_recent_sync_us": 2_000_000},
            "disk-slow",
            "log syncs on host 1 take 2,000 ms",
            {"disk_slow": 1, "recent_sync_seconds": 2},
        ),
        (
            {"throttled": 1, "process_timer_delay_us": 40_000},
            "throttled",
            "host 1 is throttled: timers fired 40 ms late for lack of CPU time",
            {"throttled": 1, "timer_delay_seconds": 0.04},
        ),
        (
            {"overloaded": 1, "overload_refused_percent": 60},
            "overloaded",
            "host 1 is overloaded: 60 % of the requests are refused or answered late",
            {"overloaded": 1, "overload_refused_percent": 60},
        ),
        (
            {"connection_storm": 1, "process_handshake_wait_us": 1_500_000},
            "connection-storm",
            "host 1 is in a connection storm: new clients have waited up to 1,500 ms for their handshakes, or given up",
            {"connection_storm": 1},
        ),
    ],
)
def test_each_kind_of_slowness_is_named_with_its_figure(gauges, code, reason, metrics):
    slow, unmeasured, well = reply(1, **gauges), reply(2), reply(3, **dict.fromkeys(gauges, 0))
    assert [(each.code, each.reason) for each in slowness_findings([slow, unmeasured, well])] == [(code, reason)]
    assert slowness_codes(slow) == [code]
    scraped = [each for family in _of_processes([slow, unmeasured], 0) for each in family.samples]
    values = {(each.name, each.labels.get("host")): each.value for each in scraped}
    for name, value in metrics.items():
        assert values[f"shardraft_{name}", "1"] == value
        assert (f"shardraft_{name}", "2") not in values


def test_processes_that_are_slow_together_share_a_finding():
    replies = [reply(host, host // 9, disk_slow=1, process_recent_sync_us=host * 100_000) for host in (1, 2, 9)]
    (finding,) = slowness_findings(replies)
    assert (finding.reason, finding.hosts) == ("log syncs on hosts 1, 2 and learner 9 take 100 to 900 ms", (1, 2, 9))


def set_sync_seconds(scenario, seconds, hosts=(1, 2, 3)):
    for host in hosts:
        scenario.cluster.process(host).disk.sync_us = int(seconds * 1e6)


def findings_during_transactions(scenario, seconds):
    """Return the codes of all findings and the verdicts, sampled four times a second."""
    codes, verdicts, call = set(), set(), scenario.start()
    for _ in range(4 * seconds):
        scenario.cluster.run(seconds=0.25)
        if call.done:
            call = scenario.start()
        view = scenario.view()
        assert not any(shard.stuck_transactions for reply in view.hosts for shard in reply.shards)
        health = health_of(view)
        codes |= {finding.code for finding in health.findings}
        verdicts.add(health.verdict)
    return codes, verdicts


@pytest.mark.heavy
@pytest.mark.parametrize("hosts", [(1, 2, 3), (2, 3)])
def test_syncs_of_two_seconds_raise_only_the_warning(hosts):
    scenario = Scenario()
    set_sync_seconds(scenario, 2, hosts)
    assert findings_during_transactions(scenario, 30) == ({"disk-slow"}, {"healthy"})
    assert [finding.hosts for finding in scenario.findings("disk-slow")] == [hosts]
    set_sync_seconds(scenario, 0)
    findings_during_transactions(scenario, 8)
    assert not scenario.findings("disk-slow")


@pytest.mark.heavy
def test_a_slow_disk_that_then_hangs_is_stalled():
    scenario = Scenario()
    set_sync_seconds(scenario, 2)
    scenario.transact()
    scenario.cluster.process(3).disk.hang(log=True, state=True)
    scenario.start()
    scenario.cluster.run(seconds=12)
    assert [(each.severity, each.hosts) for each in scenario.findings("disk-stalled")] == [("degraded", (3,))]


@pytest.mark.heavy
def test_a_pause_of_all_disks_raises_no_warning():
    scenario = Scenario()
    set_sync_seconds(scenario, 2.5)
    scenario.start()
    scenario.cluster.run(seconds=1)
    set_sync_seconds(scenario, 0)
    assert findings_during_transactions(scenario, 15)[0] == set()
