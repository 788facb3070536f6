"""``shardraft clients`` combines the totals by name of all processes."""

import pytest
from click.testing import CliRunner

from shardraft.cli import clients
from shardraft.requests.clients import ClientsReply, NameTotal

REPLIES = [
    ClientsReply(1, 1, 900, (), (NameTotal("idle\x1b", False, 800, 0), NameTotal("fleet", True, 90, 70))),
    ClientsReply(1, 2, 100, (), (NameTotal("fleet", True, 100, 10),)),
    ClientsReply(1, 3, 80, (), (NameTotal("fleet", True, 80, 20),)),
    ClientsReply(1, 4, 50, ()),
]


@pytest.fixture
def printed(monkeypatch):
    monkeypatch.setattr(clients, "with_router", lambda *_, **__: REPLIES)
    runner = CliRunner(env={"SHARDRAFT_ENDPOINT": "127.0.0.1:7400"})
    return lambda *options: runner.invoke(clients.clients_command, options, catch_exceptions=False).output


def test_a_name_is_shown_where_it_has_the_most_connections_and_the_most_polls(printed):
    assert [line.split() for line in printed().splitlines() if "*" in line] == [
        ["1", "'idle\\x1b'", "*", "800", "0"],
        ["2", "*", "fleet", "100", "10"],
        ["1", "*", "fleet", "90", "70"],
    ]
