"""Help, usage errors and exit codes of the command line. These tests need no cluster."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest

from shardraft.cli import main
from shardraft.cli.common.failures import most_severe
from shardraft.cli.common.output import standard_output
from shardraft.errors import (
    Conflict,
    DeadlineExceeded,
    InvalidArgument,
    PartialWrite,
    SessionExpired,
    ShardraftError,
    StorageError,
    TooLarge,
    Unavailable,
)
from shardraft.reporting import exit_code_of, line_of

Captured = pytest.CaptureFixture[str]


def test_help_imports_no_command_and_nothing_heavy() -> None:
    code = "import sys; from shardraft.cli.main import run; run(['--help']); print(*sys.modules, file=sys.stderr)"
    ran = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True)
    loaded = set(ran.stderr.split())
    assert "click" in loaded
    assert loaded.isdisjoint({"trio", "asyncio", "anyio", "lmdb", "capnp", "rich", "attrs", "shardraft.cli.data"})


@pytest.mark.parametrize("name", main.COMMANDS)
def test_every_command_has_help(name: str, capsys: Captured) -> None:
    assert main.run([name, "--help"]) == 0
    assert f"Usage: shardraft {name}" in capsys.readouterr().out


@pytest.mark.parametrize("name", main.COMMANDS)
def test_every_command_is_listed_with_a_summary(name: str, capsys: Captured) -> None:
    main.run(["--help"])
    line = next(line for line in capsys.readouterr().out.splitlines() if line.strip().startswith(f"{name} "))
    assert line.endswith(".")


def test_the_version_is_the_package_version(capsys: Captured) -> None:
    from shardraft import __version__

    assert main.run(["--version"]) == 0
    assert capsys.readouterr().out == f"shardraft {__version__}, plain Python\n"


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["stats"], "no such command: stats; did you mean status?"),
        (["set", "k", "v"], "no such command: set; did you mean put?"),
        (["del", "k"], "no such command: del; did you mean delete?"),
        (["member", "list"], "did you mean shardraft hosts?"),
        (["get", "--prefix", "config/"], "did you mean shardraft scan --prefix?"),
        (["put", "k", "v", "--ttl", "5 weeks"], "neither a number of seconds nor a duration"),
        (["lock", "--ttl", "0.5s", "name", "true"], "not in the range"),
        (["get"], "Missing argument 'KEY'"),
        (["get", "k", "--endpoint", "nowhere"], "nowhere is not of the form HOST:PORT"),
        (["get", "k", "--endpoint", "::1"], "::1 is not of the form HOST:PORT"),
        (["get", "k", "--endpoint", ","], "--endpoint names no host"),
        (["member", "add", "--host", "4", "--at", "http://a:1"], "http://a:1 is not of the form HOST:PORT"),
        (["host", "--peer", "1=http://a:1"], "http://a:1 is not of the form HOST:PORT"),
        (["host", "--advertise", "http://a:1"], "http://a:1 is not of the form HOST:PORT"),
        (["get", "!", "--base64", "--endpoint", "a:1"], "is not base64"),
        (["get", "k", "--json", "--file", "value", "--endpoint", "a:1"], "give one of them"),
        (["put", "k", "--endpoint", "a:1"], "give either a VALUE or --file"),
        (["put", "k", "v", "--if-absent", "--if-revision", "3", "--endpoint", "a:1"], "exclude each other"),
        (["host", "--id", "1"], "Missing option"),
        (["dev", "--hosts", "2"], "a group has 1, 3 or 5 voters"),
        (["dev", "--learners", "0,2"], "a tier below an empty tier has no parents"),
        (["dev", "--learners", "two"], "is not a list of numbers"),
        (["import", "/no/such/file", "--endpoint", "a:1"], "does not exist"),
        (["--nope"], "No such option"),
    ],
)
def test_a_usage_error_is_one_line_and_exit_code_2(arguments: list[str], said: str, capsys: Captured) -> None:
    assert main.run(arguments) == 2
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.startswith("error: ")
    assert captured.err.count("\n") == 1
    assert said in captured.err


def test_without_an_endpoint_the_error_explains_how_to_select_a_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.delenv("SHARDRAFT_ENDPOINT", raising=False)
    assert main.run(["get", "k"]) == 2
    assert "start a local one with: shardraft dev" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "said"), [(["get", "k"], "which cluster? Give --endpoint"), (["dev"], "name another with --data-dir")]
)
def test_without_a_home_directory_the_error_names_the_option_to_use(
    arguments: list[str], said: str, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    def fail() -> Path:
        raise RuntimeError("Could not determine home directory.")

    monkeypatch.setattr(Path, "home", fail)
    for name in ("XDG_DATA_HOME", "SHARDRAFT_ENDPOINT"):
        monkeypatch.delenv(name, raising=False)
    assert main.run(arguments) == 2
    assert said in capsys.readouterr().err


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (Conflict(), 1),
        (InvalidArgument("no"), 2),
        (TooLarge("no"), 2),
        (Unavailable("nobody"), 3),
        (DeadlineExceeded("late"), 3),
        (DeadlineExceeded("late", applied="unknown"), 4),
        (Unavailable("gone", applied="unknown"), 4),
        (SessionExpired(), 4),
        (PartialWrite({}, {b"a": Conflict()}, {}), 1),
        (PartialWrite({}, {b"a": Conflict(), b"b": Unavailable("nobody")}, {}), 3),
        (PartialWrite({b"c": 1}, {b"a": Conflict()}, {b"b": DeadlineExceeded("late")}), 4),
    ],
)
def test_exit_codes_distinguish_refused_usage_unavailable_and_unknown(error: ShardraftError, code: int) -> None:
    assert exit_code_of(error) == code


def test_an_error_line_mentions_an_unknown_outcome() -> None:
    assert "may have been applied" in line_of(Unavailable("connection lost", applied="unknown"))
    assert line_of(Unavailable("connection\nlost")) == "connection lost"


def test_the_most_severe_error_of_a_group_is_reported() -> None:
    known, unknown, interrupt = Conflict(), Unavailable("gone", applied="unknown"), KeyboardInterrupt()
    assert most_severe(ExceptionGroup("", [known, ExceptionGroup("", [unknown])])) is unknown
    assert most_severe(BaseExceptionGroup("", [unknown, interrupt])) is interrupt
    bug = KeyError("bug")
    assert most_severe(ExceptionGroup("", [unknown, bug])) is bug


@pytest.mark.parametrize(
    ("raised", "code", "said"),
    [
        (StorageError("the disk belongs to host 2"), 1, "error: the disk belongs to host 2\n"),
        (PermissionError(13, "Permission denied", "/data"), 1, "error: /data: Permission denied\n"),
        (ExceptionGroup("", [Unavailable("nobody answers")]), 3, "error: nobody answers\n"),
        (KeyboardInterrupt(), 130, "error: interrupted\n"),
    ],
)
def test_an_expected_error_is_one_line(
    raised: BaseException, code: int, said: str, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    def fail(*_arguments: object, **_options: object) -> None:
        raise raised

    monkeypatch.setattr(main.group, "main", fail)
    assert main.run([]) == code
    assert capsys.readouterr().err == said


@pytest.mark.skipif(version("click") in ("8.1.0", "8.1.1", "8.1.2", "8.1.3"), reason="click.echo needs the stream")
def test_a_closed_standard_output_does_not_cause_a_crash() -> None:
    command = f"{sys.executable} -m shardraft --version >&-"
    ran = subprocess.run(["bash", "-c", command], capture_output=True, check=False)
    assert (ran.returncode, ran.stderr) == (0, b"")


def test_binary_output_raises_if_standard_output_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdout", None)
    with pytest.raises(OSError, match="standard output is closed"):
        standard_output()


def test_an_unexpected_error_propagates_with_its_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_arguments: object, **_options: object) -> None:
        raise KeyError("bug")

    monkeypatch.setattr(main.group, "main", fail)
    with pytest.raises(KeyError):
        main.run([])


@pytest.mark.parametrize("arguments", [[], ["member"], ["certificates"]])
def test_a_group_without_a_command_prints_its_help_as_a_usage_error(arguments: list[str], capsys: Captured) -> None:
    main.run([*arguments, "--help"])
    help_text = capsys.readouterr().out
    assert main.run(arguments) == 2
    assert capsys.readouterr() == ("", help_text)


def test_help_is_a_command(capsys):
    assert main.run(["help", "member", "add"]) == 0
    assert "Usage: shardraft member add" in capsys.readouterr().out


@pytest.mark.parametrize("code", [0, 1])
def test_a_command_keeps_its_exit_code_if_nobody_reads_its_buffered_output(code, monkeypatch) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    program = f"from shardraft.cli import main; main.group.main = lambda *_, **__: print('text') or {code}; main.main()"
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as pipe:
        ran = subprocess.run([sys.executable, "-c", program], stdout=pipe, stderr=subprocess.PIPE, check=False)
    assert (ran.returncode, ran.stderr) == (code, b"")
