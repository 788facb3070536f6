"""``make tables`` runs the recorded commands, and publishes their results."""

import shlex
import signal

import attrs
import pytest

import shardraft
from bench import publish, tables
from bench.harness.saved import Figure, Table, saved_path
from bench.peers.ports import NotInstalled

FAKE_BENCHMARK = """
import os, pathlib, shutil, signal, sys
with open("runs", "a") as runs:
    print(*sys.argv[1:], file=runs)
if pathlib.Path(f"interrupt-{sys.argv[1]}").exists():
    os.kill(os.getppid(), signal.SIGINT)
for name in sys.argv[1:]:
    if pathlib.Path(f"{name}.json").exists():
        shutil.copy(f"{name}.json", "out/tables")
sys.exit(3 if pathlib.Path(f"fail-{sys.argv[1]}").exists() else 0)
"""
OLD = Table(version="0.1.0", build="compiled", command="", machine="", header=["", "rate"], rows=[])


@pytest.fixture(autouse=True)
def _three_commands(tmp_path, monkeypatch):
    """Publish four old tables, and prepare the results that the fake benchmark saves for them."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(publish, "RESULTS", tmp_path / "results")
    monkeypatch.setattr(publish, "PAGE", tmp_path / "performance.md")
    monkeypatch.setattr(tables, "DEFAULT_OUT", tmp_path / "out")
    (tmp_path / "out/tables").mkdir(parents=True)
    (tmp_path / "fake.py").write_text(FAKE_BENCHMARK)
    for names in ("a b", "c", "d"):
        old = attrs.evolve(OLD, command=f"python fake.py {names}", rows=[["puts", Figure.of([1], "d")]])
        new = attrs.evolve(old, version=shardraft.RELEASE, rows=[["puts", Figure.of([2], "d")]])
        for name in names.split():
            old.write(publish.RESULTS / f"{name}.json")
            new.write(tmp_path / f"{name}.json")
    publish.PAGE.write_text("".join(f"<!-- table: {name} -->\n<!-- end of table -->\n" for name in "abcd"))


def change(path, **fields):
    attrs.evolve(Table.read(path), **fields).write(path)


def runs(directory):
    return (directory / "runs").read_text().splitlines()


def current_tables():
    return "".join(name for name in "abcd" if Table.read(publish.RESULTS / f"{name}.json").version != OLD.version)


def test_each_command_runs_once_and_a_second_run_measures_only_named_tables(tmp_path, capsys):
    assert tables.main([]) == 0
    assert publish.PAGE.read_text().count("| puts | 2 |") == 4
    assert "[3/3]" in capsys.readouterr().out
    assert tables.main([]) == 0
    assert runs(tmp_path) == ["a b", "c", "d"]
    assert tables.main(["d", "b", "a"]) == 0
    assert runs(tmp_path)[3:] == ["d", "a b"]


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (lambda path: path.with_name("fail-a").touch(), "exited with code 3"),
        (lambda path: path.rename(saved_path("b", tables.DEFAULT_OUT)), "did not save the table 'b'"),
        (lambda path: change(path, build="only partly compiled"), "the measured build is only partly compiled"),
        (lambda path: change(path, rows=[["puts", "not measured"]]), "lacks figures"),
    ],
)
def test_a_failed_command_publishes_nothing_and_the_others_still_run(tmp_path, capsys, spoil, reason):
    spoil(tmp_path / "b.json")
    assert tables.main([]) == 1
    assert current_tables() == "cd"
    summary = capsys.readouterr().out.partition("Published 2 of 4 tables")[2]
    assert "FAILED a, b: " in summary
    assert reason in summary
    assert summary.endswith("make tables TABLES='a b'\n")


@pytest.mark.parametrize("names", [[], ["a", "c", "d"]])
def test_an_interrupted_run_resumes_with_the_interrupted_command(tmp_path, capsys, request, names):
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job ignores this signal.
    request.addfinalizer(lambda: signal.signal(signal.SIGINT, handler))
    (tmp_path / "interrupt-c").touch()
    assert tables.main(names) == 1
    assert current_tables() == "ab"
    rest = shlex.split(capsys.readouterr().out.rpartition("TABLES=")[2])[0].split()
    (tmp_path / "interrupt-c").unlink()
    assert tables.main(rest if names else []) == 0
    assert runs(tmp_path) == ["a b", "c", "c", "d"]


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"header": ["", "Redis"]}, "redis-server is not installed"),
        ({"command": "python fake.py bench.http_comparison"}, "h2load is not installed"),
        ({"command": "python fake.py bench.peers", "header": ["", "Consul"]}, "consul is not installed"),
    ],
)
def test_a_missing_program_is_reported_before_anything_is_measured(tmp_path, capsys, monkeypatch, fields, message):
    def consul():
        raise NotInstalled("consul is not installed")

    monkeypatch.setitem(tables.OTHERS, "consul", consul)
    for module in ("bench.tables", "bench.systems.redis"):
        monkeypatch.setattr(f"{module}.find_program", lambda _: None)
    change(publish.RESULTS / "d.json", **fields)
    assert tables.main([]) == 1
    output = capsys.readouterr().out
    assert output.startswith(f"Skipping d: {message}")
    assert f"FAILED d: {message}" in output
    assert runs(tmp_path) == ["a b", "c"]


def test_a_table_without_rows_shows_its_command_until_it_is_measured():
    change(publish.RESULTS / "d.json", version="", rows=[])
    assert tables.main(["c"]) == 0
    assert "not been measured yet: `python fake.py d`" in publish.PAGE.read_text()
    assert tables.main([]) == 0
    assert publish.PAGE.read_text().count("| puts | 2 |") == 4


def test_an_unknown_name_is_refused_before_anything_is_measured(tmp_path, capsys):
    with pytest.raises(SystemExit):
        tables.main(["a", "e"])
    assert "there is no table 'e'; the tables are: a, b, c, d" in capsys.readouterr().err
    assert not (tmp_path / "runs").exists()
