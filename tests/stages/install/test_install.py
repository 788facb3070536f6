"""The README's steps in fresh environments: ``make test-install``. It needs a package index and a C compiler.

All installs are of the last commit and share one build cache, so only the first one compiles.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

import pytest

from compiling.client import make_wheel
from compiling.metadata import source_version
from shardraft.testing import cluster
from tests.eventually import eventually
from tests.platform.imitation import CONDA, MACOS, WINDOWS
from tests.ports import reserve_ports
from tests.rules import ROOT
from tests.test_docs import FENCED, PAGES, README

PYTHON = os.environ.get("INSTALL_PYTHON") or sys.executable

PRINT_HEALTH = """
from shardraft_router.blocking import open_router

with open_router() as router:
    print(router.admin.health().verdict)
"""


@pytest.fixture(scope="module")
def cache(tmp_path_factory):
    return os.environ.get("SHARDRAFT_BUILD_CACHE") or str(tmp_path_factory.mktemp("cache"))


@pytest.fixture
def user(tmp_path, cache):
    return NewUser(tmp_path, cache)


class NewUser:
    """A new user's setup: an empty virtual environment, and a fresh clone of the repository in ``checkout``."""

    def __init__(self, folder: Path, cache: str) -> None:
        self.folder = folder
        self.checkout = folder / "checkout"
        subprocess.run([PYTHON, "-m", "venv", folder / "venv"], check=True)
        subprocess.run(["git", "clone", "--quiet", ROOT, self.checkout], check=True)
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "SHARDRAFT"))}
        self.environment = kept | {"PATH": f"{folder}/venv/bin:{kept['PATH']}", "SHARDRAFT_BUILD_CACHE": cache}

    def run(self, text: str, language: str = "sh", cwd: Path | None = None) -> str:
        command = ["python", "-c", text] if language == "python" else ["bash", "-euc", text]
        return subprocess.check_output(command, cwd=cwd or self.folder, env=self.environment, text=True, timeout=1800)

    def hide_the_compiler(self) -> None:
        for tool in ("bash", "curl", "git", "mkdir", "uname"):
            (self.folder / "venv/bin" / tool).symlink_to(shutil.which(tool))
        self.environment["PATH"] = f"{self.folder}/venv/bin"
        self.environment.pop("CC", None)

    def install(self, source: str) -> None:
        if source == "checkout":
            # As the README's comment says, the command compiles without its variable.
            self.run(FENCED.findall(README)[0][1].splitlines()[0].removeprefix("SHARDRAFT_PLAIN=1 "), cwd=self.checkout)
        else:
            self.run(f"pip install --upgrade git+{self.checkout.as_uri()}")

    def follow_the_readme(self, build: str, cwd: Path) -> str:
        """Run the README's code blocks on free ports, except commands that never exit. Returns the log of host 1."""
        port = reserve_ports(10).start
        (_, first_commands), *blocks = FENCED.findall(README.replace("7480", str(port + 9)))
        _, start = first_commands.splitlines()
        home = self.environment["XDG_DATA_HOME"] = tempfile.mkdtemp(dir=self.folder)
        output = self.folder / "dev.log"
        with output.open("w") as log:
            command = [*shlex.split(start, comments=True), f"--port={port}", f"--http=127.0.0.1:{port + 9}"]
            dev = subprocess.Popen(command, cwd=cwd, env=self.environment, stdout=log, stderr=log)
        try:
            eventually(lambda: "ready after" in output.read_text() or dev.poll() is not None, within_seconds=120)
            answers = [
                self.run(re.sub(r"(?m)^.*# .*until Ctrl-C$", "", text), language, cwd)
                for language, text in blocks
                if language in ("sh", "python")
            ]
            hosts = json.loads(self.run("shardraft status --json"))["hosts"]
        finally:
            dev.terminate()
            assert dev.wait(60) == 0, output.read_text()
        assert answers[0] == "b'hello'\n"
        assert "blue" in answers[1]
        assert output.read_text().endswith("stopping the cluster\nstopped\n")
        assert {(host["version"], host["build"]) for host in hosts} == {(source_version(self.checkout), build)}
        return Path(home, "shardraft/dev/logs/host-1.log").read_text()

    def use_the_blocking_client_without_linux_calls(self, endpoint: str) -> None:
        """Features are imported on first use, so only using them reveals a missing module or dependency."""
        self.environment["SHARDRAFT_ENDPOINT"] = endpoint
        for page in ("python/blocking.md", "python/buckets.md", "integrations/machines.md", "integrations/replicas.md"):
            program = next(text for _, text in FENCED.findall(PAGES[page]) if "shardraft_router.blocking" in text)
            self.run(WINDOWS + program.replace("127.0.0.1:7400", endpoint), "python")
        eventually(lambda: self.run(WINDOWS + PRINT_HEALTH, "python") == "healthy\n", within_seconds=60)

    def use_the_pytest_plugin(self) -> None:
        (self.folder / "test_example.py").write_text(FENCED.findall(PAGES["python/testing.md"])[0][1])
        assert "2 passed" in self.run("pip install --quiet pytest; pytest --strict-markers -W error test_example.py")


@pytest.mark.parametrize("source", ["checkout", "git"])
@pytest.mark.parametrize("build", ["compiled", "plain Python"])
def test_the_first_commands_and_the_demo(user, source, build):
    if build != "compiled":
        user.hide_the_compiler()
    user.install(source)
    for cwd in (user.checkout, user.folder):
        assert user.follow_the_readme(build, cwd).count("no C compiler was found") == (build != "compiled")
    assert re.search(r"acknowledged writes lost\W+0\b", user.run("python examples/demo.py", cwd=user.checkout))
    assert "seed 1" in user.run("shardraft sim --seed 1 --seconds 2")
    user.use_the_pytest_plugin()


def test_each_kind_of_install_replaces_the_previous_one(user):
    def version_after(command):
        return user.run(f"{command}; shardraft --version").splitlines()[-1].removeprefix("shardraft ")

    version = source_version(user.checkout)
    build = "pyproject-build --outdir dist checkout"
    assert version_after("pip install build --editable checkout").endswith(", plain Python")
    assert version_after("SHARDRAFT_PLAIN=1 pip install ./checkout") == f"{version}, plain Python"
    wheel = f"SHARDRAFT_REQUIRE_COMPILED=1 {build} --wheel; pip install dist/*.whl"
    assert version_after(wheel) == f"{version}.compiled, compiled"
    assert version_after(f"{build} --sdist; pip install dist/*.tar.gz") == f"{version}, compiled"
    user.run("echo >> shardraft/types.py; git -c user.name=t -c user.email=t commit -am change", cwd=user.checkout)
    upgrade = f"SHARDRAFT_PLAIN=1 pip install --upgrade git+{user.checkout.as_uri()}"
    assert version_after(upgrade) == f"{source_version(user.checkout)}, plain Python"


@pytest.mark.skipif(sys.executable != PYTHON or sys.version_info >= (3, 14), reason="old libraries need an old Python")
def test_the_lowest_dependency_versions_without_linux_calls(user):
    dependencies = tomllib.loads((user.checkout / "pyproject.toml").read_text())["project"]["dependencies"]
    user.run(f"SHARDRAFT_PLAIN=1 pip install ./checkout {shlex.join(dependencies).replace('>=', '==')}")
    (user.folder / "site").mkdir()
    (user.folder / "site/sitecustomize.py").write_text(CONDA + MACOS)
    user.environment["PYTHONPATH"] = str(user.folder / "site")
    user.follow_the_readme("plain Python", user.folder)
    user.use_the_pytest_plugin()


def test_the_client_wheel_works_without_the_server_dependencies(user: NewUser, tmp_path: Path) -> None:
    installed = user.run(f"pip install --quiet {make_wheel(ROOT, tmp_path).name}; pip list").split()
    assert {"lmdb", "rich", "click", "trio"}.isdisjoint(installed)
    blocking, blocking_output, program, output, *_ = (text for _, text in FENCED.findall(PAGES["python/client.md"]))
    with cluster() as running:
        user.environment["SHARDRAFT_ENDPOINT"] = running.endpoint
        assert user.run(blocking, "python") == blocking_output
        assert user.run(program, "python") == output
        user.use_the_blocking_client_without_linux_calls(running.endpoint)
        user.run(f"pip install --quiet '{make_wheel(ROOT, tmp_path)}[trio]'")
        assert user.run(program.replace("asyncio", "trio").replace("(main())", "(main)"), "python") == output
