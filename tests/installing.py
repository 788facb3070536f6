"""The README's steps in fresh environments, from another folder: ``make test-install``. It needs a package index."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

from compiling.client import make_wheel
from shardraft.local.layout import port_is_free
from shardraft.testing import cluster
from tests.eventually import eventually
from tests.rules import ROOT
from tests.test_docs import FENCED, NOT_RUN, PAGES, README


class NewUser:
    """An empty environment and an empty folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        subprocess.run([sys.executable, "-m", "venv", folder / "venv"], check=True)
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "SHARDRAFT"))}
        self.environment = kept | {"PATH": f"{folder}/venv/bin:{kept['PATH']}", "XDG_DATA_HOME": str(folder)}

    def run(self, text: str, language: str = "sh") -> str:
        command = ["python", "-c", text] if language == "python" else ["bash", "-euc", text]
        return subprocess.check_output(command, cwd=self.folder, env=self.environment, text=True, timeout=900)

    def follow_the_readme(self) -> None:
        """As it stands, but for its ports, which may be somebody else's here, and what runs until Ctrl-C."""
        port = next(first for first in range(17_400, 19_000, 10) if all(map(port_is_free, range(first, first + 10))))
        (_, start), *blocks = FENCED.findall(README.replace("7400", str(port)).replace("7480", str(port + 9)))
        self.run("mkdir docs; echo text > docs/guide.md; echo picture > logo.png")
        said = self.folder / "dev.log"
        with said.open("w") as log:
            command = [*shlex.split(start.splitlines()[-1]), f"--http=127.0.0.1:{port + 9}"]
            dev = subprocess.Popen(command, cwd=self.folder, env=self.environment, stdout=log, stderr=log)
        try:
            eventually(lambda: "ready after" in said.read_text(), within_seconds=60)
            answers = [
                self.run(re.sub(r"(?m)^.*# .*until Ctrl-C$", "", text), language)
                for language, text in blocks
                if language in ("sh", "python") and text.splitlines()[0] not in NOT_RUN
            ]
        finally:
            dev.terminate()
            assert dev.wait(60) == 0, said.read_text()
        assert "hello, world" in answers[0]
        assert said.read_text().endswith("stopping the cluster\nstopped\n")


def test_from_a_git_url_with_the_pytest_plugin(tmp_path: Path) -> None:
    user = NewUser(tmp_path)
    user.run(f"pip install --quiet git+{ROOT.as_uri()} pytest")
    user.follow_the_readme()
    (tmp_path / "test_example.py").write_text(FENCED.findall(PAGES["testing.md"])[0][1])
    assert "2 passed" in user.run("pytest --strict-markers -W error test_example.py")


def test_the_compiled_wheel_takes_the_place_of_a_plain_install(tmp_path: Path) -> None:
    build = [sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", str(tmp_path / "dist"), str(ROOT)]
    subprocess.run(build, env=os.environ | {"HATCH_BUILD_HOOKS_ENABLE": "1"}, check=True)
    user = NewUser(tmp_path)
    assert user.run(f"pip install --quiet {shlex.quote(str(ROOT))}; shardraft --version").endswith("plain Python\n")
    assert user.run("pip install --quiet dist/shardraft-*.whl; shardraft --version").endswith("compiled\n")
    user.follow_the_readme()


def test_the_client_alone(tmp_path: Path) -> None:
    user = NewUser(tmp_path)
    installed = user.run(f"pip install --quiet {make_wheel(ROOT, tmp_path).name}; pip list").split()
    assert {"lmdb", "rich", "click", "trio"}.isdisjoint(installed)
    program = next(text for language, text in FENCED.findall(README) if language == "python").replace("trio", "asyncio")
    with cluster() as running:
        user.environment["SHARDRAFT_ENDPOINT"] = running.endpoint
        program = program.replace("run(main)", "run(main())").replace("127.0.0.1:7400", running.endpoint)
        assert user.run(program, "python").startswith("b'hello'")
        user.run(FENCED.findall(PAGES["blocking.md"])[0][1], "python")
