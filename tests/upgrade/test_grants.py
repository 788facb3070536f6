"""Version 0.10.0 refuses several grants instead of using one of them, and reads a single grant as before."""

import pytest

from shardraft.access.grants import Grant
from shardraft.deploy import Changes, Client, init_deployment, update_deployment
from shardraft.errors import ShardraftError
from shardraft.tls.authority import Authority
from shardraft_router.blocking import open_router
from tests.eventually import eventually
from tests.process.cluster import free_endpoint
from tests.process.server_process import ServerProcess
from tests.upgrade.conftest import run_command, versions

pytestmark = pytest.mark.slow

GRANTS = [Grant("write", b"services/"), Grant("read", b"config/")]


@versions("0.10.0")
def test_a_host_refuses_several_grants_until_it_is_upgraded(tmp_path, released):
    authority, endpoint = Authority.create(tmp_path / "ca", "prod"), free_endpoint()
    several, single = authority.issue("edge", GRANTS), authority.issue("shop", GRANTS[:1])
    options = (f"--peer=1={endpoint}", "--shards=1", f"--certificates={authority.issue('host-1', 'host', host=1)}")
    host = ServerProcess("host", 1, endpoint, tmp_path / "data", *options)

    def error_of(certificates, seconds):
        try:
            with open_router(str(endpoint), certificates=certificates, timeout_seconds=seconds) as router:
                router.put("services/1", b"")
        except ShardraftError as error:
            return f"{error} {error.__cause__}"
        return ""

    try:
        host.source_tree = released
        host.start()
        assert error_of(single, 60) == ""
        eventually(lambda: "exactly one URI" in error_of(several, 1), within_seconds=60)
        for command in (("get", "config/color"), ("gateway", f"--http={free_endpoint()}")):
            refusal = run_command(released, *command, f"--endpoint={endpoint}", f"--certificates={several}", expected=2)
            assert "exactly one URI" in refusal
        assert host.stop() == 0
        host.source_tree = None
        host.start()
        assert error_of(several, 60) == error_of(single, 60) == ""
    finally:
        host.stop()


@versions("0.10.0")
def test_a_description_is_refused_only_while_it_has_several_grants(tmp_path, released):
    prod = tmp_path / "prod"
    init_deployment(prod, Changes(hosts=["10.0.0.1"], clients=[Client("edge", grants=tuple(map(str, GRANTS)))]))
    assert "'grants' is unknown" in run_command(released, "deploy", "update", prod, expected=2)
    update_deployment(prod, Changes(clients=[Client("edge", "write", "services/")]), forget=["edge"])
    run_command(released, "deploy", "update", prod)
