"""``health --can-stop`` warns about the hosts that stop with the same service."""

import pytest

from shardraft.admin.health.verdict import health_of
from tests.admin.test_machines import view_without


@pytest.mark.parametrize(
    ("selection", "omitted", "advised"),
    [(3, (1003,), "machine:3"), (1003, (3,), "machine:3"), ([1, 4], (1004,), "machine:1,machine:4")],
)
def test_the_warning_names_the_siblings_and_a_check_that_covers_them(selection, omitted, advised):
    stop = health_of(view_without(), selection).can_stop
    (warning,) = stop.findings
    assert (stop.safe, warning.severity, warning.hosts) == (True, "warning", omitted)
    assert "not safe" not in warning.reason
    assert warning.remedy.endswith(f"--can-stop {advised}`")
    assert health_of(view_without(), advised).can_stop.findings == ()


def test_the_verdict_stays_although_stopping_the_service_would_cost_a_quorum():
    stop = health_of(view_without(2), 1003).can_stop
    assert stop.safe
    assert "not safe to stop the service (shard 1 would have no quorum" in stop.findings[0].reason
    assert not health_of(view_without(2), "machine:3").can_stop.safe


@pytest.mark.parametrize("selection", [1, "3,1003", 9, "nowhere"])
def test_a_check_that_omits_no_sibling_has_no_warning(selection):
    assert "warning" not in [each.severity for each in health_of(view_without(), selection).can_stop.findings]
