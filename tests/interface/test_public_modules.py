"""The examples and the manual import only the modules that the manual calls public."""

import re

from tests.rules import ROOT, product

SECTION = (ROOT / "docs/reference/python-api.md").read_text().split("## Public modules")[1].split("<!--")[0]
PUBLIC = set(re.findall(r"`(shardraft[\w.]*)`", SECTION))
IMPORT = re.compile(r"^\s*(?:from|import) (shardraft[\w.]*)", re.MULTILINE)


def test_every_public_module_exists():
    assert {"shardraft", "shardraft_router"} < PUBLIC <= {module.name for module in product()}


def test_the_examples_and_the_manual_import_no_internal_module():
    paths = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.py")]
    assert [
        (path.name, name) for path in paths for name in IMPORT.findall(path.read_text()) if name not in PUBLIC
    ] == []
