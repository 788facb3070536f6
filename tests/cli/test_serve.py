"""``shardraft host`` and ``learner`` turn a command line into server options, and reject invalid combinations."""

from __future__ import annotations

import sys
from pathlib import Path
from types import ModuleType

import pytest

from shardraft.cli import main
from shardraft.server.options import ServerOptions
from shardraft.shards.shard_map import Partitioning
from shardraft.types import Endpoint

Captured = pytest.CaptureFixture[str]
PEERS = ["--peer", "1=10.0.0.1:7400", "--peer", "3=10.0.0.3:7400", "--peer", "2=10.0.0.2:7400"]


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[ServerOptions]:
    """Replace the server with a stub that records its options in the returned list and exits with code 0."""
    seen: list[ServerOptions] = []
    app = ModuleType("shardraft.server.app")
    app.run = lambda options: seen.append(options) or 0  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, "shardraft.server.app", app)
    return seen


def test_a_host_is_started_with_its_peers_in_order(started: list[ServerOptions]) -> None:
    arguments = ["host", "--id", "2", "--listen", "10.0.0.2:7400", "--data-dir", "/data", *PEERS]
    assert main.run([*arguments, "--shards", "64", "--partitioning", "range", "--cluster", "blue", "--insecure"]) == 0
    (options,) = started
    assert options.host == 2
    assert options.listen == Endpoint("10.0.0.2", 7400)
    assert options.peers == tuple((number, Endpoint(f"10.0.0.{number}", 7400)) for number in (1, 2, 3))
    assert (options.shards, options.partitioning, options.cluster_token) == (64, Partitioning.RANGE, "blue")
    assert (options.data_dir, options.insecure, options.parents) == (Path("/data"), True, ())


def test_omitted_options_have_defaults(started: list[ServerOptions]) -> None:
    main.run(["host", "--id", "1", "--listen", "127.0.0.1:1", "--data-dir", "/data", "--peer", "1=127.0.0.1:1"])
    (options,) = started
    assert (options.log_level, options.log_format) == ("info", "text")
    assert (options.insecure, options.exit_with_parent, options.advertise) == (False, False, None)
    assert (options.shards, options.partitioning) == (8, Partitioning.HASH)


def test_a_learner_is_started_with_its_parents_in_the_order_given(started: list[ServerOptions]) -> None:
    arguments = ["learner", "--id", "201", "--listen", "[::1]:7400", "--data-dir", "/data"]
    assert main.run([*arguments, "--parent", "b:2,a:1", "--parent", "c:3", "--advertise", "me:7400"]) == 0
    (options,) = started
    assert options.parents == (Endpoint("b", 2), Endpoint("a", 1), Endpoint("c", 3))
    assert options.peers == ()
    assert (options.listen, options.advertise) == (Endpoint("::1", 7400), Endpoint("me", 7400))


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        (["learner", "--parent", "a:1"], ""),
        (["learner", "--parent", "a:1", "--advertise", "me:7400"], "me:7400"),
        (["host", *PEERS], "10.0.0.1:7400"),
    ],
)
def test_a_wildcard_address_is_never_advertised(arguments: list[str], told: str, started: list[ServerOptions]) -> None:
    assert main.run([*arguments, "--id", "1", "--listen", "0.0.0.0:7400", "--data-dir", "/data"]) == 0
    assert started[0].announced == told


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["--id", "4", *PEERS, "--advertise", "10.0.0.3:7400"], "gives the address 10.0.0.3:7400 to host 3"),
        (["--id", "4", *PEERS, "--advertise", "0.0.0.0:7400"], "others cannot connect to 0.0.0.0:7400"),
        (PEERS, "needs an --id"),
        (["--join", "a:1"], "needs an --id"),
        (["--id", "1"], "give either --peer"),
        (["--id", "1", *PEERS[:4]], "a group has 1, 3 or 5 voters, so a cluster has 1, 3 or 5 hosts, not 2"),
        (["--id", "1", *PEERS, "--peer", "1=10.0.0.7:7400"], "--peer names a host twice: 1, 1, 2, 3"),
        (["--id", "1", "--peer", "10.0.0.1:7400"], "not of the form ID=HOST:PORT"),
        (["--id", "1", "--peer", "0=10.0.0.1:7400"], "not of the form ID=HOST:PORT"),
        (["--id", "1", "--peer", "1=10.0.0.1"], "not of the form HOST:PORT"),
        (["--id", "0", *PEERS], "not in the range"),
        (["--id", "1", *PEERS, "--shards", "0"], "not in the range"),
        (["--id", "1", *PEERS, "--empty"], "name one of its hosts with --join"),
    ],
)
def test_invalid_host_options_are_refused(
    arguments: list[str], said: str, started: list[ServerOptions], capsys: Captured
) -> None:
    assert main.run(["host", "--listen", "10.0.0.9:7400", "--data-dir", "/data", *arguments]) == 2
    assert said in capsys.readouterr().err
    assert started == []


def test_a_host_that_is_not_in_its_peers_joins_them(started):
    assert main.run(["host", "--id", "4", "--listen", "10.0.0.4:7400", "--data-dir", "/data", *PEERS]) == 0
    assert (started[0].peers, started[0].join) == ((), tuple(Endpoint(f"10.0.0.{n}", 7400) for n in (1, 2, 3)))


@pytest.mark.parametrize(
    ("arguments", "address"),
    [(["0.0.0.0:7"], "127.0.0.1:7"), (["[::]:7"], "[::1]:7"), (["a:7"], "a:7"), (["a:7", "--advertise=b:8"], "b:8")],
)
def test_a_host_without_id_peers_and_join_is_a_cluster_of_one(started, arguments, address):
    assert main.run(["host", "--data-dir", "/data", "--listen", *arguments]) == 0
    assert (started[0].host, started[0].peers, started[0].insecure) == (1, ((1, Endpoint.of(address)),), False)


def test_a_learner_with_parts_cannot_draw_its_id(started, capsys):
    assert main.run(["learner", "--listen", "a:1", "--data-dir", "/data", "--parent", "b:1", "--processes", "2"]) == 2
    assert "needs an --id" in capsys.readouterr().err


def test_a_learner_without_a_parent_is_refused(started: list[ServerOptions], capsys: Captured) -> None:
    assert main.run(["learner", "--id", "1", "--listen", "a:1", "--data-dir", "/data", "--parent", ","]) == 2
    assert "--parent names no host" in capsys.readouterr().err
    assert started == []


@pytest.fixture
def host_variables(monkeypatch):
    given = {"ID": "2", "LISTEN": "b:1\r", "DATA_DIR": "/my data", "PEER": "1=a:1, 2=b:1 3=c:1,", "SHARDS": ""}
    for name, value in given.items():
        monkeypatch.setenv(f"SHARDRAFT_HOST_{name}", value)


@pytest.mark.parametrize(("text", "insecure"), [("true", True), ("1", True), ("false", False), ("0", False)])
def test_environment_variables_can_replace_flags(started, host_variables, monkeypatch, text, insecure):
    monkeypatch.setenv("SHARDRAFT_HOST_INSECURE", text)
    monkeypatch.setenv("SHARDRAFT_CERTIFICATES", "/the/clients")
    assert main.run(["host"]) == 0
    (options,) = started
    assert (options.host, options.listen, options.data_dir) == (2, Endpoint("b", 1), Path("/my data"))
    assert (len(options.peers), options.shards, options.insecure, options.credentials) == (3, 8, insecure, None)


def test_flags_override_variables(started, host_variables):
    assert main.run(["host", "--id=4", "--join", "a:1"]) == 0
    assert (started[0].host, started[0].peers, started[0].join) == (4, (), (Endpoint("a", 1),))


def test_a_learner_has_its_own_variables(started, host_variables, monkeypatch):
    for name, value in {"ID": "101", "LISTEN": "l:1", "DATA_DIR": "/l", "PARENT": "b:1,a:1"}.items():
        monkeypatch.setenv(f"SHARDRAFT_LEARNER_{name}", value)
    assert main.run(["learner"]) == 0
    assert (started[0].host, started[0].parents) == (101, (Endpoint("b", 1), Endpoint("a", 1)))


@pytest.mark.parametrize("name", ["ID", "PEER", "JOIN", "INSECURE", "LISTEN", "CERTIFICATES"])
def test_an_error_names_the_invalid_variable(started, host_variables, monkeypatch, capsys, name):
    monkeypatch.setenv(f"SHARDRAFT_HOST_{name}", "nonsense")
    assert main.run(["host"]) == 2
    assert f"SHARDRAFT_HOST_{name}" in capsys.readouterr().err
