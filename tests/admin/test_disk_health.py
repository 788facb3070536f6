"""The advice of ``health`` for a host that refuses even deletes."""

import pytest

from shardraft.admin.health.verdict import health_of
from tests.admin.test_health import cluster, with_refusals


@pytest.mark.parametrize(
    ("others", "advice", "may_replace"),
    [
        ((0, 0), "as large as the other voters'", True),
        ((0, 1), "as large as the other voters'", False),
        ((2, 2), "that the reason names", False),
    ],
)
def test_a_replacement_is_offered_only_if_the_other_voters_have_space(others, advice, may_replace):
    findings = health_of(with_refusals(cluster(), *others, 2)).findings
    (remedy,) = (each.remedy for each in findings if each.code == "disk-space" and each.hosts == (3,))
    assert advice in remedy
    assert ("replace" in remedy) is may_replace
