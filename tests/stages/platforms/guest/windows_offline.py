"""The behavior on Windows that needs no cluster. GitHub also runs this file on real Windows, which has no hosts."""

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from shardraft.bulk.directories import DirectoryWriter

HOLDER = """
import os, sys
from shardraft.platform.process_groups import run_group
try:
    with run_group([sys.executable, "command.py", sys.argv[1]], os.environ) as group:
        assert group.wait(120) == 0
        if input() == "raise":
            raise LookupError
except LookupError:
    input()
"""
COMMAND = (
    "import subprocess, sys; subprocess.Popen([sys.executable, 'child.py', sys.argv[1]], stdin=subprocess.DEVNULL)"
)
CHILD = "import socket, sys; tcp = socket.create_connection(('127.0.0.1', sys.argv[1])); tcp.send(tcp.recv(1))"


@pytest.fixture
def holder_and_child():
    """A process inside ``run_group``, and a connection on which a child of its command echoes one byte."""
    Path("command.py").write_text(COMMAND)
    Path("child.py").write_text(CHILD)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(60)
        command = [sys.executable, "-c", HOLDER, str(listener.getsockname()[1])]
        with subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0) as holder, listener.accept()[0] as child:
            child.settimeout(30)
            yield holder, child


def has_ended(child):
    try:
        return child.recv(1) == b""
    except ConnectionResetError:
        return True


def check_descendants_end_with_a_killed_holder(holder_and_child):
    holder, child = holder_and_child
    holder.kill()
    assert has_ended(child)


def check_descendants_end_at_an_error_while_the_holder_still_runs(holder_and_child):
    holder, child = holder_and_child
    holder.stdin.write(b"raise\n")
    assert has_ended(child)
    assert holder.poll() is None


def check_descendants_survive_a_normal_exit(holder_and_child):
    holder, child = holder_and_child
    holder.stdin.write(b"exit\n")
    assert holder.wait(60) == 0
    child.send(b"x")
    assert child.recv(1) == b"x"


def check_patterns_are_not_expanded_but_the_home_directory_is(shardraft, monkeypatch):
    monkeypatch.setenv("USERPROFILE", str(Path.cwd()))
    Path("tls").mkdir()
    for name in ("a.key", "tls/server.key", "settings"):
        Path(name).write_text("text")
    preview = shardraft("import", "~", "--exclude", "*.key", "--dry-run").stdout
    assert preview.startswith(b"settings\ttext\r\nwould write 1 key")


def check_a_file_gets_exactly_its_name_or_is_refused():
    Path("out").mkdir()
    writer = DirectoryWriter(Path("out"))
    names = [b"docs/a", b"docs/A", b"Docs/b", b"docs", b"docs/a/b", b"docs/a:b", rb"..\x", b"nul", b"x.", b"x" * 300]
    assert [name for name in names if writer.write_file(name, b"")] == [b"docs/a"]
    assert sorted(path.as_posix() for path in Path().rglob("*")) == ["out", "out/docs", "out/docs/a"]


@pytest.mark.parametrize("command", ["export --from=-", "du --from=-", "dev", "help backup"])
def check_a_command_points_to_wsl(shardraft, command):
    assert b"WSL" in shardraft(*command.split(), codes=[1]).stderr
