"""The clients and commands in CPython for Windows, under Wine, against Linux hosts."""

import os
import subprocess

import pytest

from tests.stages.platforms.running import copy_sources, prepare, run, run_guest


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    directory, tree = prepare("windows"), copy_sources(tmp_path_factory.mktemp("tree"))
    for path in [*tree.rglob("*.py"), *tree.rglob("*.capnp")]:
        path.write_bytes(path.read_bytes().replace(b"\n", b"\r\n"))  # Git for Windows checks files out like this.
    options = ["--force-reinstall", "--no-index", "--no-deps", "--no-build-isolation", "--no-compile"]
    prefix = os.environ | {"WINEPREFIX": str(directory / "wine")}
    # Otherwise each command would start Wine's services, which would hold its output pipe open.
    subprocess.run(["wineserver", "--persistent"], env=prefix, check=True)
    try:
        subprocess.run([directory / "python", "--version"], check=True)
        run(directory / "python", "-m", "pip", "install", *options, ".", cwd=tree)
        yield directory / "python"
    finally:
        # This ends only the processes of this prefix.
        subprocess.run(["wineserver", "--kill"], env=prefix, check=True)


def test_under_wine(python):
    assert "platform win32" in run_guest(python, "windows_offline.py", "clients.py", "windows_commands.py", drive="Z:")
