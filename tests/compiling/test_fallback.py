"""When a wheel falls back to plain Python, and which version it gets. These tests build a tiny copy of the project."""

import os
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import pytest

from compiling import backend
from compiling.metadata import source_version, why_not_compile
from tests.rules import ROOT


@pytest.fixture
def project(tmp_path, monkeypatch):
    """A tiny copy of the project, with a C compiler that passes the probe and fails on everything else."""
    root = tmp_path / "project"
    shutil.copytree(ROOT / "compiling", root / "compiling")
    for name in ("shardraft", "router/shardraft_router", "schema"):
        (root / name).mkdir(parents=True)
    for name in ("pyproject.toml", "hatch_build.py", "README.md", "LICENSE", "shardraft/__init__.py"):
        shutil.copy(ROOT / name, root / name)
    (root / "shardraft/types.py").write_text("ANSWER = 42\n")
    with (root / "compiling/modules.py").open("a") as file:
        file.write("COMPILED_PATHS, WRITTEN_IN_C = ('shardraft/types.py',), ()\n")
    compiler = tmp_path / "cc"
    compiler.write_text('#!/bin/sh\ncase "$*" in *probe.c*) exit 0;; esac\necho "cc: error: out of memory"; exit 1\n')
    compiler.chmod(0o755)
    monkeypatch.setenv("CC", str(compiler))
    for name in ("SHARDRAFT_PLAIN", "SHARDRAFT_REQUIRE_COMPILED", "SHARDRAFT_BUILD_CACHE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.chdir(root)
    # The build hook adds the copy to sys.path, where it would shadow the real packages.
    monkeypatch.setattr(sys, "path", [*sys.path])
    return root


def build_wheel(**variables):
    command = [sys.executable, "-c", "from compiling import backend; backend.build_wheel('dist')"]
    return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=False)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.skipif(not Path(sysconfig.get_path("include"), "Python.h").exists(), reason="needs Python's C headers")
def test_a_failed_compilation_gives_a_plain_wheel_that_records_the_reason(project, tmp_path):
    done = build_wheel()
    assert done.returncode == 0, done.stderr
    with zipfile.ZipFile(project / f"dist/shardraft-{source_version(project)}-py3-none-any.whl") as wheel:
        wheel.extractall(tmp_path)
    program = "import shardraft; print(shardraft.__version__, shardraft.build(), shardraft.why_plain())"
    output = subprocess.check_output([sys.executable, "-Sc", program], cwd=tmp_path, text=True)
    assert output.startswith(f"{source_version(project)} plain Python at installation, compilation failed")
    assert "out of memory" in output
    assert "generating C for 1 modules" in done.stderr


def test_a_wheel_has_the_pages_of_the_manual(project):
    for name in ("index.md", "operate/backup.md", "sections/operate.md", "status-page.png"):
        (project / "docs" / name).parent.mkdir(exist_ok=True)
        (project / "docs" / name).touch()
    assert build_wheel(SHARDRAFT_PLAIN="1").returncode == 0
    with zipfile.ZipFile(*project.glob("dist/*.whl")) as wheel:
        pages = {name for name in wheel.namelist() if "docs/" in name}
    assert pages == {"shardraft/docs/index.md", "shardraft/docs/operate/backup.md"}


def test_a_wheel_that_must_be_compiled_does_not_fall_back(project):
    done = build_wheel(SHARDRAFT_REQUIRE_COMPILED="1", CC="no-such-compiler")
    assert done.returncode == 1
    assert "no C compiler" in done.stderr
    assert not list(project.glob("dist/*"))


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [("SHARDRAFT_PLAIN", "1", "SHARDRAFT_PLAIN"), ("CC", "missing", "no C compiler"), ("CC", "false", "does not work")],
)
def test_mypy_is_only_required_when_it_will_be_used(project, monkeypatch, name, value, reason):
    (project / "Python.h").touch()  # The machine may have no headers.
    monkeypatch.setattr(sysconfig, "get_path", lambda _: str(project))
    assert "mypy" in str(backend.get_requires_for_build_wheel())
    assert "mypy" not in str(backend.get_requires_for_build_editable())
    monkeypatch.setenv(name, value)
    assert reason in why_not_compile()
    assert "mypy" not in str(backend.get_requires_for_build_wheel())


def test_missing_headers_are_named(project, monkeypatch):
    monkeypatch.setattr(sysconfig, "get_path", lambda _: str(project))
    assert "headers" in why_not_compile()


def test_the_version_changes_with_any_source_but_not_with_bytecode(project):
    versions = {source_version(project)}
    shutil.rmtree(project / "compiling/__pycache__", ignore_errors=True)
    assert source_version(project) in versions
    for name in ("shardraft/types.py", "shardraft/page.html", "schema/new.capnp", "pyproject.toml"):
        (project / name).write_text("changed")
        versions.add(source_version(project))
    assert len(versions) == 5
