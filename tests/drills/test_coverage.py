"""Every code of a finding has a drill, and a link to its procedure in the manual."""

import ast
import re
from functools import cache

import pytest

from shardraft.admin.health import _REMEDIES, Finding
from tests.drills.drill import cleared, drill, reported
from tests.rules import ROOT
from tests.test_docs import GUIDE, HEADING, anchor_of

_SEVERITIES = {"unavailable", "degraded", "warning"}
_TABLE = (ROOT / "docs/monitoring.md").read_text().split("## From a finding to its procedure")[1].split("\n## ")[0]
_PROCEDURES = dict(re.findall(r"\[`([a-z-]+)`\]\((.+?)\)", _TABLE))
"""The link of each code in the manual."""


def codes_in(source):
    """Return the literals that are passed as the code of a finding, and all other literals such as "no-quorum"."""

    def literals(nodes, pattern):
        texts = [node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)]
        return {text for text in texts if re.fullmatch(pattern, text)}

    nodes = list(ast.walk(ast.parse(source)))
    codes = literals(nodes, r"[a-z]+(-[a-z]+)+")
    for call in (node for node in nodes if isinstance(node, ast.Call)):
        name = getattr(call.func, "id", "").lower()
        arguments = call.args[: 2 if name.endswith("finding") else 1 if name == "_warning" else 0]
        arguments += [each.value for each in call.keywords if (each.arg or "").endswith("code")]
        codes |= literals(arguments, "[a-z]+")
    return codes - _SEVERITIES


@cache
def all_codes():
    """Return the codes of the findings. Those of readiness come from the hosts, and have an entry in ``_REMEDIES``."""
    sources = [path.read_text() for path in ROOT.glob("shardraft/admin/*.py")]
    codes = set(_REMEDIES).union(*[codes_in(source) for source in sources if "Finding(" in source])
    for path in [*ROOT.glob("shardraft/**/*.py"), *ROOT.glob("router/**/*.py")]:
        codes.update(re.findall(r'Finding\(\s*"\w+",\s*"([a-z-]+)"', path.read_text()))
    # The manual adds a code of readiness that has no remedy yet.
    return codes | set(_PROCEDURES)


def test_every_code_has_a_drill():
    tests = "".join(path.read_text() for path in ROOT.glob("tests/**/*.py"))
    drilled = set(re.findall(r'"([a-z-]+)"', "".join(re.findall(r"(?m)^@drill\(([^)]*)\)", tests))))
    assert all_codes() - drilled == set(), "write their drills; see tests/drills/drill.py"
    assert drilled - all_codes() == set(), "no finding has these codes, or all_codes misses them"


def test_every_code_links_to_a_section_of_the_guide():
    assert all_codes() - set(_PROCEDURES) == set(), "link them to their procedures in docs/monitoring.md"
    for code, link in _PROCEDURES.items():
        page, _, anchor = link.partition("#")
        assert anchor in map(anchor_of, HEADING.findall(GUIDE[page])), f"{code}: {link}"


def test_a_new_code_is_found():
    source = 'A = "one-code"; Finding("warning", "two", "a reason"); Finding(code="three"); named("host", ids)'
    assert codes_in(source) == {"one-code", "two", "three"}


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
