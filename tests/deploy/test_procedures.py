"""Every procedure of the operators' pages is run by a test, and ends with a check."""

import ast
import re
from collections import defaultdict

from tests.deploy.manual import sections
from tests.rules import ROOT

_LISTED = (ROOT / "docs" / "index.md").read_text().split("## Deploy")[1].split("## Reference")[0]
_LISTED_ELSEWHERE = {"start/install.md", "reference/limits.md"}
_FEATURES = {"deploy/learners.md"}
"""These pages show the options and the output of a feature, instead of procedures."""
SECTIONS = {
    (page, heading): found
    for page in {*_LISTED_ELSEWHERE, *re.findall(r"^\| \[.+?\]\((.+?)\)", _LISTED, re.MULTILINE)} - _FEATURES
    for heading, found in sections(page).items()
    if found
}
NOT_RUN = {
    ("operate/monitoring.md", "Metrics and alerts"): "needs Prometheus",
    ("operate/monitoring.md", "Latency"): "a query for Prometheus",
    ("operate/monitoring.md", "Viewing a TLS cluster"): "for a browser",
    ("operate/monitoring.md", "The audit trail"): "output",
    ("operate/change-cluster.md", "Turning leases on"): "a setting; tests/drills/test_lease_procedure.py applies it",
    (
        "deploy/deployment.md",
        "Learners after a restore",
    ): "only the option --stale of backup, which has its own tests",
    ("deploy/docker.md", "Building the image"): "needs Docker; tests/containers builds the image with buildah",
    (
        "deploy/docker.md",
        "A host of a real cluster",
    ): "needs Docker; tests/stages/deploy/test_examples.py runs the image's command line",
    ("reference/limits.md", "A long start"): "settings",
    ("reference/limits.md", "Data larger than memory"): "a query for Prometheus",
    ("deploy/tls.md", "Another CA"): "names in certificates",
    ("troubleshooting/undo.md", "Undeleting keys"): "output",
}
_CHANGES_SERVICES = re.compile(r"deploy rollout|systemctl|shardraft recover")
_CHECK = re.compile(r"shardraft (health|status|tree)|^(curl|df|ls) |^find /etc ", re.MULTILINE)
CONTINUED_ELSEWHERE = {("deploy/many-cores.md", "One damaged process")}


def blocks_run_by(source):
    """Yield the section and, for each of its blocks, whether the source uses the name that it unpacks it into."""
    tree = ast.parse(source)
    for scope in (tree, *(node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef))):
        used = {node.id for node in ast.walk(scope) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load)}
        for node in scope.body:
            match node:
                case ast.Assign([ast.Tuple(names)], ast.Call(ast.Name("blocks"), [page, heading])):
                    yield (page.value, heading.value), [name.id != "_" and name.id in used for name in names]


def test_every_block_of_a_procedure_is_run_by_a_test():
    run = defaultdict(set)
    patterns = ("tests/stages/deploy/test_*.py", "tests/stages/containers/test_*.py")
    for path in [path for pattern in patterns for path in ROOT.glob(pattern)]:
        for section, uses in blocks_run_by(path.read_text()):
            assert len(uses) == len(SECTIONS[section]), f"{path.name} expects other blocks in {section}"
            run[section].update(index for index, is_used in enumerate(uses) if is_used)
    skipped = {section for section, found in SECTIONS.items() if len(run[section]) < len(found)}
    assert skipped == set(NOT_RUN), "run each block; see tests/deploy/manual.py"


def test_a_block_that_is_unpacked_but_not_used_does_not_count():
    source = "def test():\n    first, second, _ = blocks('page.md', 'Heading')\n    run(first)"
    assert list(blocks_run_by(source)) == [(("page.md", "Heading"), [True, False, False])]


def test_a_procedure_that_changes_services_ends_with_a_check():
    parts = {section: _CHANGES_SERVICES.split("".join(found)) for section, found in SECTIONS.items()}
    unchecked = {section for section, (*earlier, last) in parts.items() if earlier and not _CHECK.search(last)}
    assert unchecked - NOT_RUN.keys() == CONTINUED_ELSEWHERE
