"""Hosts, learners and administrators are admitted however many clients are connected."""

from types import SimpleNamespace

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from shardraft.access.grants import Grant
from shardraft.access.roles import Principal
from shardraft.config import Limits, TransportConfig
from shardraft.errors import ProtocolError
from shardraft.transport.pools import GATEWAY_CONNECTIONS_MAX, ConnectionPools
from shardraft.wire.hello import Hello, Purpose, Role, encode_hello
from tests.transport.streams import server_in

CLIENT = Hello(role=Role.CLIENT)
COMMAND = Hello(role=Role.CLIENT, purpose=Purpose.COMMAND)


class StubConnection:
    def __init__(self, role=None, bytes_sent=0):
        self.tls = role and SimpleNamespace(principal=Principal("c", (Grant(role),)))
        self.holder = role, "07"
        self.bytes_sent, self.is_closing = bytes_sent, False

    def give_up(self, error):
        self.is_closing = True


def admitted(pools, hello, role=None):
    """Connect until a connection is refused, and return how many were admitted."""
    for count in range(100):
        connection = StubConnection(role)
        pools.add(connection)
        try:
            pools.admit(connection, hello)
        except ProtocolError:
            pools.remove(connection)
            return count
    raise AssertionError("no connection was refused")


@pytest.fixture
def pools():
    full = ConnectionPools(general_max=3, reserved_max=4, candidates_max=4)
    assert admitted(full, CLIENT) == 3
    return full


def test_each_role_has_its_own_reserve(pools):
    assert admitted(pools, Hello(role=Role.CLIENT, purpose=Purpose.ADMINISTRATION)) == 2
    assert admitted(pools, COMMAND) == 2
    assert admitted(pools, Hello(role=Role.LEARNER, host=9)) == 4
    assert admitted(pools, Hello(role=Role.CLIENT, host=2)) == 4
    expected = {"connections": 3, "connections_max": 3, "reserved_connections": 12, "connections_refused_total": 5}
    assert pools.gauges() == expected | {"connections_refusing": 1}


def test_the_planner_takes_no_connection_from_programs():
    pools, planner = ConnectionPools(general_max=1, reserved_max=4, candidates_max=4), StubConnection("host")
    pools.add(planner)
    pools.admit(planner, Hello(role=Role.CLIENT, host=2))
    assert (admitted(pools, CLIENT), pools.gauges()["reserved_connections"]) == (1, 0)


def test_with_tls_only_the_certificate_grants_a_reserve(pools):
    assert admitted(pools, Hello(role=Role.CLIENT, host=2, purpose=Purpose.COMMAND), "write") == 0
    assert admitted(pools, CLIENT, "host") == 4
    assert admitted(pools, CLIENT, "admin") == 2
    assert admitted(pools, COMMAND, "admin") == 2


@pytest.mark.parametrize("role", [None, "write"])
def test_only_the_own_gateway_gets_the_gateway_reserve(role):
    gateway = SimpleNamespace(certificate=SimpleNamespace(common_name="write", serial="07"))
    pools, hello = ConnectionPools(0, 2, 4, gateway), Hello(role=Role.CLIENT, purpose=Purpose.OWN_GATEWAY)
    assert admitted(pools, hello, "read") == admitted(pools, CLIENT, role) == 0
    assert admitted(pools, hello, role) == GATEWAY_CONNECTIONS_MAX
    pools.gateway_processes += 2
    assert admitted(pools, hello, role) == 2
    assert admitted(pools, COMMAND) == 2


def test_handshakes_in_progress_keep_half_of_the_candidates(pools):
    begun = [StubConnection(bytes_sent=1) for _ in range(4)]
    for connection in [*begun, *(StubConnection() for _ in range(20))]:
        pools.add(connection)
    assert [each.is_closing for each in begun] == [True, True, False, False]


@pytest.mark.trio
@pytest.mark.parametrize("said", [b"", encode_hello(CLIENT)], ids=["silent", "refused"])
async def test_lingering_connections_do_not_keep_out_a_host(autojump_clock, said):
    limits = Limits(connections_max=1, reserved_connections_max=1)
    async with trio.open_nursery() as nursery:
        server = server_in(nursery, limits=limits, timing=TransportConfig(refusals_max=2))
        await server.greeted()
        for _ in range(2):
            for _ in range(5):
                await server.dial().send_all(said)
                await wait_all_tasks_blocked()
            assert len(server.listener._connections) == 3
            await (await server.greeted(Role.PEER)).aclose()
        nursery.cancel_scope.cancel()
