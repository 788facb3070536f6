"""The wheel contains both packages, their type markers and the schemas, and works without the source tree."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from compiling.client import make_wheel
from compiling.metadata import source_version
from shardraft.testing import cluster
from tests.rules import ROOT

pytestmark = pytest.mark.slow

VERSION = source_version(ROOT)


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel's content, unpacked as an installer would."""
    directory = tmp_path_factory.mktemp("wheel")
    command = [sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", str(directory), str(ROOT)]
    subprocess.run(command, env=os.environ | {"SHARDRAFT_PLAIN": "1"}, check=True, capture_output=True, timeout=120)
    (wheel,) = directory.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(directory / "site")
    return directory / "site"


def test_the_wheel_holds_packages_types_and_schemas_and_nothing_else(installed: Path) -> None:
    tops = {path.name for path in installed.iterdir()}
    assert tops == {"shardraft", "shardraft_router", f"shardraft-{VERSION}.dist-info"}
    assert (installed / "shardraft" / "py.typed").exists()
    assert (installed / "shardraft_router" / "py.typed").exists()
    schemas = {path.name for path in (ROOT / "schema").glob("*.capnp")}
    assert {path.name for path in (installed / "shardraft" / "schema").iterdir()} == schemas


def test_the_wheel_contains_the_status_page(installed: Path) -> None:
    static = "shardraft/gateway/ui/static"
    assert set(os.listdir(installed / static)) == set(os.listdir(ROOT / static))


def test_the_installed_packages_find_their_schemas(installed: Path) -> None:
    code = (
        "import shardraft, shardraft_router; from shardraft_router import open_router; import shardraft.server.app; "
        "print(shardraft.__file__, shardraft_router.__file__)"
    )
    # ``-I`` ignores the environment. The wheel must precede the source tree that an editable install adds to the path.
    program = f"import sys; sys.path.insert(0, {str(installed)!r}); sys.path.remove({str(ROOT)!r}); {code}"
    ran = subprocess.run(
        [sys.executable, "-I", "-c", program], cwd=installed, capture_output=True, text=True, timeout=60, check=False
    )
    assert ran.returncode == 0, ran.stderr
    assert all(path.startswith(str(installed)) for path in ran.stdout.split())


def test_a_program_run_in_the_checkout_does_not_mix_it_with_the_installed_packages(installed: Path) -> None:
    program = "from shardraft_router import endpoints; import shardraft; print(endpoints.__file__, shardraft.__file__)"
    output = subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, env={"PYTHONPATH": str(installed)})
    assert output.decode() == f"{ROOT}/router/shardraft_router/endpoints.py {ROOT}/shardraft/__init__.py\n"


def test_the_console_script_is_the_commands_entry_point(installed: Path) -> None:
    entry_points = (installed / f"shardraft-{VERSION}.dist-info" / "entry_points.txt").read_text()
    assert "shardraft = shardraft.__main__:main" in entry_points


def test_a_compiled_wheel_has_a_version_of_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHARDRAFT_REQUIRE_COMPILED", "1")
    monkeypatch.setattr(sys, "path", list(sys.path))  # The import puts the sources before a compiled build.
    from hatch_build import wheel_version

    assert wheel_version().startswith(f"{VERSION}.compiled")


def test_the_clients_wheel_holds_what_a_router_needs_and_no_server(tmp_path: Path) -> None:
    with zipfile.ZipFile(make_wheel(ROOT, tmp_path)) as archive:
        archive.extractall(tmp_path)
    metadata = (tmp_path / f"shardraft_client-{VERSION}.dist-info" / "METADATA").read_text()
    required = re.findall(r"Requires-Dist: (\w+)[<>][^;\n]+\n", metadata)
    assert required == ["anyio", "attrs", "cryptography", "pycapnp", "websockets"]
    assert re.search(r"Requires-Dist: trio.*>=.*extra == .trio.", metadata)
    assert "uvloop" not in metadata
    assert not any(
        (tmp_path / "shardraft" / package).exists() for package in ("cli", "host", "raft", "storage", "testing")
    )
    program = (
        "import sys; sys.modules.update(dict.fromkeys(['lmdb', 'rich', 'click', 'trio'])); import shardraft; "
        "from shardraft_router import *; from shardraft_router.blocking import *; "
        "print(shardraft.__file__, open_router(sys.argv[1]).put(b'key', b''))"
    )
    with cluster(hosts=1) as running:
        printed = subprocess.check_output([sys.executable, "-Ec", program, running.endpoint], cwd=tmp_path, timeout=60)
    assert printed.decode() == f"{tmp_path}/shardraft/__init__.py 1\n"
