"""Real processes whose clients have taken all connections."""

import json
from contextlib import ExitStack

import pytest

from shardraft.cli.main import run
from shardraft.errors import PermissionDenied
from shardraft.testing import cluster
from shardraft.tls.authority import Authority
from shardraft_router import HostUnreachable
from shardraft_router.blocking import open_router
from tests.eventually import eventually

pytestmark = pytest.mark.slow

LIMIT = 8


@pytest.mark.parametrize("tls", [False, True])
def test_an_administrator_lists_the_busiest_client_of_a_full_host(tls, capsys, monkeypatch):
    with cluster(hosts=1, tls=tls, config={"limits": {"connections_max": LIMIT}}) as running, ExitStack() as stack:
        shop = tls and Authority(running.certificates.parent).issue("shop", "write")
        routers = [stack.enter_context(open_router(running.endpoint, certificates=shop)) for _ in range(LIMIT + 1)]
        for number, router in enumerate(routers[:LIMIT]):
            router.put(b"key", bytes(100_000 * number))
        refused = routers[LIMIT].status_of(running.endpoint)
        assert isinstance(refused, HostUnreachable)
        assert f"limit of {LIMIT} connections" in str(refused.error)
        eventually(lambda: dict(routers[0].status_of(running.endpoint).counters)["connections"] == LIMIT)
        if tls:
            monkeypatch.setenv("SHARDRAFT_CERTIFICATES", str(running.certificates))
            with pytest.raises(PermissionDenied):
                routers[0].admin.clients()

        command = ["clients", "--endpoint", running.endpoint, "--limit", "2"]
        assert run([*command, "--json"]) == 0
        listed = json.loads(capsys.readouterr().out)
        assert (listed["total"], listed["failed"], len(listed["clients"])) == (LIMIT + 1, [], 2)
        assert all(each["name"] == ("shop" if tls else "") and each["requests"] for each in listed["clients"])
        assert any(each["received_bytes"] > 100_000 for each in listed["clients"])
        assert run(command) == 0
        assert "requests/s" in capsys.readouterr().out


def test_backup_and_recover_connect_although_programs_have_taken_their_share_of_the_reserve(tmp_path):
    limits = {"connections_max": 2, "reserved_connections_max": 4}
    with cluster(hosts=1, config={"limits": limits}) as running, ExitStack() as stack:
        for _ in range(4):
            stack.enter_context(open_router(running.endpoint)).admin.addresses()
        assert run(["recover", "--endpoint", running.endpoint]) == 0
        assert run(["backup", str(tmp_path / "backup"), "--endpoint", running.endpoint]) == 0
