"""Drills for hosts that are down, lost or too few."""

import pytest

from tests.drills.drill import cleared, drill, printed_findings, reported
from tests.process.cluster import process_cluster

pytestmark = pytest.mark.slow


@drill("host-unreachable")
def test_a_stopped_host_is_started(tmp_path):
    with process_cluster(tmp_path, shards=1) as cluster:
        findings = printed_findings(*cluster.voter_endpoints)
        cluster.processes[3].kill()
        reported(findings, "host-unreachable", remedy="start it")
        cluster.start(3)
        cleared(findings, "host-unreachable")
