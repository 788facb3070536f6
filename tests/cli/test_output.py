"""Output to terminals, pipes and named files."""

import io
import json
import os
import re
import subprocess
import sys
from contextlib import suppress

import pytest

from shardraft.admin.view import Unreachable, view_of
from shardraft.cli.common.colour import print_coloured
from shardraft.cli.common.durations import duration
from shardraft.cli.common.escaping import EscapingStream, escape_controls
from shardraft.cli.common.operating import Report
from shardraft.cli.common.output_files import replace_on_success
from shardraft.cli.common.terminal import SafeConsole
from shardraft.cli.main import run
from shardraft.cli.status import _print_tables
from shardraft.errors import Unavailable
from shardraft.reporting import duration_in_words, size_in_words

TEXT = "a\x1b]0;title\x07\x9b\rb"


def on_terminal(command):
    master, slave = os.openpty()
    output = b""
    with subprocess.Popen(command, stdout=slave, stderr=slave), open(master, "rb", 0) as screen, suppress(OSError):
        os.close(slave)
        while piece := screen.read(4096):
            output += piece
    return output


@pytest.mark.slow
def test_a_terminal_gets_escapes_and_a_pipe_gets_the_bytes(cluster):
    program, target = [sys.executable, "-m", "shardraft"], ["--endpoint", cluster.endpoints[0]]
    assert run(["put", "controls", TEXT, *target]) == 0
    for arguments in (["get", "controls"], [TEXT]):
        assert rb"a\x1b]0;title\x07\u009b\rb" in on_terminal([*program, *arguments, *target])
    assert subprocess.check_output([*program, "get", "controls", "--file", "-", *target]) == TEXT.encode()
    assert json.loads(escape_controls(json.dumps(TEXT, ensure_ascii=False))) == TEXT


@pytest.mark.slow
def test_an_export_to_a_terminal_is_not_mixed_with_a_progress_bar(cluster):
    target = ["--endpoint", cluster.endpoints[0]]
    assert run(["put", "on-screen", "value", *target]) == 0
    screen = on_terminal([sys.executable, "-m", "shardraft", "export", "-", "--prefix", "on-screen", *target])
    assert screen == b'{"key": "on-screen", "value": "value"}\r\n'


def test_a_console_keeps_its_own_styles(monkeypatch):
    monkeypatch.setattr(sys, "stdout", EscapingStream(screen := io.StringIO()))
    SafeConsole(force_terminal=True, color_system="standard").print("a\x1bc", style="bold", highlight=False)
    assert screen.getvalue() == "\x1b[1ma\\x1bc\x1b[0m\n"


class Screen(io.StringIO):
    encoding = "utf-8"

    def isatty(self):
        return True


@pytest.fixture
def screen(monkeypatch):
    """Return a function that makes the standard output a new terminal with colours, and returns that terminal."""
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)

    def attach():
        monkeypatch.setattr(sys, "stdout", EscapingStream(attached := Screen()))
        return attached

    return attach


@pytest.mark.parametrize("command", ["health", "tree", "plan"])
@pytest.mark.slow
def test_reports_have_colour_only_on_a_terminal_that_allows_it(command, cluster, screen, monkeypatch, capsys):
    def output(*options):
        terminal = screen()
        run([*arguments, *options])
        return terminal.getvalue()

    arguments = [command, "--endpoint", cluster.endpoints[0]]
    run(arguments)
    piped = capsys.readouterr().out
    assert re.match(r"\x1b\[1(;3\d)?m\w", output())
    assert json.loads(output("--json"))
    monkeypatch.setenv("NO_COLOR", "1")
    assert "\x1b" not in output() + piped


def test_coloured_text_is_neither_markup_nor_wrapped(screen):
    terminal, rest = screen(), " [red]:smile: 1" * 20
    print_coloured(f"a\x1bc{rest}", {"^a": "bold"})
    assert terminal.getvalue() == f"\x1b[1ma\x1b[0m\\x1bc{rest}\n"


@pytest.mark.parametrize("text", ["1 s", "119 s", "2 min", "119 min", "2 h", "2 h 10 min", "47 h", "2 d", "7 d 10 h"])
def test_a_duration_is_rounded_up_and_printed_as_options_accept_it(text):
    time_ms = round(1000 * duration(text))
    assert duration_in_words(time_ms) == duration_in_words(time_ms - 1) == text


def test_sizes_have_binary_units():
    sizes = [size_in_words(each) for each in (0, 1023, 600_000, 512 << 20, 3 << 39)]
    assert sizes == ["0 B", "1,023 B", "585.9 KiB", "512 MiB", "1.5 TiB"]


@pytest.mark.parametrize("command", [["export", "--prefix", "linked"], ["get", "linked", "--file"]])
@pytest.mark.slow
def test_an_output_file_keeps_its_mode_and_symlink(command, cluster, tmp_path):
    real, link, target = tmp_path / "real", tmp_path / "link", ["--endpoint", cluster.endpoints[0]]
    real.touch()
    real.chmod(0o640)
    link.symlink_to("real")
    assert run(["put", "linked", "secret", *target]) == run([*command, str(link), *target]) == 0
    assert (link.is_symlink(), real.stat().st_mode & 0o777, "secret" in real.read_text()) == (True, 0o640, True)


def test_a_failed_export_keeps_the_old_file(tmp_path):
    (path := tmp_path / "out").write_text("old")
    with suppress(KeyError), replace_on_success(path) as file:
        file.write(b"new")
        raise KeyError
    assert [each.read_text() for each in tmp_path.iterdir()] == ["old"]


def test_an_unreachable_address_is_printed_once(capsys):
    Report(as_json=False).failed("h:1", {}, Unavailable("h:1: Connection refused"))
    assert capsys.readouterr().err == "error: h:1: Connection refused\n"


def test_an_unreachable_host_has_a_row_in_the_status(capsys):
    _print_tables(view_of([], None, [Unreachable(1, "h:1", "refused"), Unreachable(101, "h:2", "refused", True)]))
    assert re.findall(r"(\d+)[ ?]+unreachable", capsys.readouterr().out) == ["1"]
