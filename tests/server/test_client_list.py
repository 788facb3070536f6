"""Connections are ranked by their recent traffic, in a list of bounded size."""

from types import SimpleNamespace

from shardraft.access.grants import Grant
from shardraft.access.roles import Principal
from shardraft.host.serving.client_accounts import ClientAccount
from shardraft.requests.clients import (
    LISTED_CLIENTS_MAX,
    LISTED_NAMES_MAX,
    NAME_CHARACTERS_MAX,
    ClientsReply,
    NameTotal,
    printable_name,
)
from shardraft.server.network.client_list import SAMPLE_US, ClientList
from shardraft.wire.client import decode_reply, encode_reply


class Client:
    """Stands for both a connection and its intake."""

    remote, requests, bytes_received, bytes_sent = "10.0.0.1:1", 0, 0, 0

    def __init__(self, clients, name):
        self.tls = SimpleNamespace(
            peer=SimpleNamespace(common_name=name, serial="1", principal=Principal("c", (Grant("read"),)))
        )
        self.account = ClientAccount(printable_name(name), self.remote)
        clients.add(self, self, self.account, 0)


def test_recent_traffic_ranks_above_earlier_traffic():
    clients = ClientList()
    earlier, reader, writer, closed = (Client(clients, name) for name in ("earlier", "reader", "writer", "closed"))
    earlier.requests = 10**9
    clients.remove(closed)
    clients.poll(SAMPLE_US)
    reader.bytes_sent, writer.requests = 10**8, 50
    clients.poll(2 * SAMPLE_US)
    total, listed = clients.busiest(2, 2 * SAMPLE_US)
    rates = [(each.name, each.requests_per_second, each.bytes_per_second) for each in listed]
    assert (total, rates) == (3, [("reader", 0, 2e7), ("writer", 10, 0)])


def test_a_few_expensive_requests_rank_above_many_cheap_ones():
    clients = ClientList()
    web, dashboard = Client(clients, "web"), Client(clients, "dash\x1b[2Jboard")
    web.requests, dashboard.requests, dashboard.account.work_bytes = 100, 1, 10**7
    assert [each.client_name for each in clients.busiest(2, SAMPLE_US)[1]] == ["dash?[2Jboard", "web"]


def test_the_largest_reply_is_bounded():
    clients = ClientList()
    for _ in range(LISTED_CLIENTS_MAX + 1):
        Client(clients, "\N{ROCKET}" * 1000)
    reply = ClientsReply(1, 1, *clients.busiest(65_535, 1))
    assert [len(each.name) for each in reply.connections] == [NAME_CHARACTERS_MAX] * LISTED_CLIENTS_MAX
    assert decode_reply(encode_reply(reply)) == reply


def test_idle_connections_count_for_their_client_and_their_certificate():
    clients = ClientList()
    for number in range(3):
        Client(clients, "fleet").account = account = ClientAccount(f"web-{number}", "")
    assert account.polls == 0


def test_connections_count_for_their_client_or_address_and_for_their_certificate():
    clients = ClientList()
    for name in ("web-1", "web-1", "web-2", ""):
        account = Client(clients, "fleet").account
        account.name, account.polls = name, 3
    Client(clients, "plain").tls = None
    assert clients.name_totals() == (
        NameTotal("web-1", False, 2, 6),
        NameTotal("web-2", False, 1, 3),
        NameTotal("10.0.0.1", False, 1, 3),
        NameTotal("plain", False, 1, 0),
        NameTotal("fleet", True, 4, 12),
    )


def test_only_the_names_with_the_most_connections_or_polls_are_listed():
    clients, names = ClientList(), ["\N{ROCKET}" * 100 + str(number) for number in range(3 * LISTED_NAMES_MAX)]
    for number, name in enumerate(names):
        for _ in range(number):
            Client(clients, name)
        Client(clients, name).account.polls = 100 - number
    reply = ClientsReply(1, 1, *clients.busiest(1, 1), clients.name_totals())
    assert [each.name for each in reply.names] == 2 * (names[::-1][:LISTED_NAMES_MAX] + names[:LISTED_NAMES_MAX])
    assert decode_reply(encode_reply(reply)) == reply
