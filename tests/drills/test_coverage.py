"""Every code of a finding has a drill."""

import re

import pytest

from shardraft.admin.health.codes import CODES
from shardraft.admin.health.verdict import Finding
from tests.drills.drill import cleared, drill, reported
from tests.rules import ROOT


def test_every_code_has_a_drill():
    tests = "".join(path.read_text() for path in ROOT.glob("tests/**/*.py"))
    drilled = set(re.findall(r'"([a-z-]+)"', "".join(re.findall(r"(?m)^@drill\(([^)]*)\)", tests))))
    assert set(CODES) - drilled == set(), "write their drills; see tests/drills/drill.py"
    assert drilled - set(CODES) == set(), "no finding has these codes"


@pytest.mark.parametrize("steps", [0, 1])
def test_a_drill_fails_unless_its_finding_is_reported_and_cleared(steps):
    def take(count):
        if count > 0:
            reported(lambda: [Finding("warning", "code", "", "wait")], "code", remedy="wait")
        if count > 1:
            cleared(list, "code")

    drill("code")(take)(2)
    with pytest.raises(AssertionError, match="has not called"):
        drill("code")(take)(steps)
