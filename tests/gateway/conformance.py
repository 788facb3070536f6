"""Foreign programs judge the gateway: ``make test-openapi`` and ``make test-metrics``."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path

from tests.gateway.calling import Caller
from tests.rules import ROOT


def program(name: str, source: str) -> str:
    found = shutil.which(name)
    assert found is not None, f"{name} is not installed; it comes with {source}"
    return found


def test_promtool_is_content(call: Caller, tmp_path: Path) -> None:
    promtool = program("promtool", "the package prometheus of Debian or conda-forge")
    subprocess.run([promtool, "check", "metrics"], input=call("GET", "/metrics").body, check=True)
    dashboard = (ROOT / "examples/grafana-dashboard.json").read_text().replace("$__rate_interval", "1m")
    queries = [target["expr"] for panel in json.loads(dashboard)["panels"] for target in panel["targets"]]
    rules = [{"record": f"panel:{number}", "expr": query} for number, query in enumerate(queries)]
    (tmp_path / "rules").write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))
    subprocess.run([promtool, "check", "rules", tmp_path / "rules"], check=True)


def test_the_openapi_document_is_valid(call: Caller) -> None:
    validator = program("openapi-spec-validator", "pip install --group openapi")
    subprocess.run([validator, "-"], input=call("GET", "/openapi.json").body, check=True)


def test_schemathesis_finds_nothing(call: Caller, tmp_path: Path) -> None:
    command = [program("schemathesis", "pip install --group openapi")]
    command += ["--config-file", str(Path(__file__).with_name("schemathesis.toml"))]
    subprocess.run([*command, "run", f"http://127.0.0.1:{call.port}/openapi.json"], cwd=tmp_path, check=True)
