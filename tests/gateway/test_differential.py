"""The gateway's own server gives the same responses as the application under uvicorn, however requests are split."""

import re
import socket
import threading
from contextlib import ExitStack, contextmanager, suppress
from random import Random

import attrs
import pytest
import uvicorn

from shardraft import testing
from shardraft.gateway import Gateway, GatewayLimits
from shardraft_router import blocking
from tests.eventually import eventually
from tests.gateway.access import add_token
from tests.gateway.calling import TIMEOUT_SECONDS, Caller, head, served
from tests.gateway.exchanges import HEADERS, random_request, read_chunk, read_head, read_strictly, split

PATIENT = GatewayLimits(head_ms_max=600_000, body_silence_ms_max=600_000)
REQUESTS = 100
PREFIX = "compared/"
VARYING_HEADERS = ("date", "etag", "shardraft-age", "shardraft-index", "shardraft-revision", "shardraft-token")
REVISIONS = re.compile(rb'(revisions?": ?\[?|revision (?:is )?)[1-9]\d*')


@contextmanager
def under_uvicorn(gateway):
    options = {"http": "httptools", "ws": "none", "loop": "asyncio", "server_header": False, "log_config": None}
    server = uvicorn.Server(uvicorn.Config(gateway, access_log=False, timeout_keep_alive=600, **options))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        try:
            yield Caller(listener.getsockname()[1])
        finally:
            server.should_exit = True
            thread.join()


@attrs.frozen
class Side:
    """One of the two servers."""

    gateway: Gateway
    call: Caller
    is_own: bool

    def counters(self):
        usage = self.gateway.usage
        eventually(lambda: (usage.requests, usage.streams, usage.held_bytes) == (0, 0, 0))
        self.call("GET", "/healthz")  # Waits until the server's thread has updated all counters.
        return usage.client_errors, usage.server_errors, sum(usage.durations)

    @contextmanager
    def connect(self):
        with socket.create_connection(("127.0.0.1", self.call.port), TIMEOUT_SECONDS) as connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with connection.makefile("rb") as file:
                yield connection, file

    def exchange(self, requests, random):
        """Return the responses. After one that closes its connection, the remaining requests use a new one."""
        if not self.is_own:  # uvicorn loses the body of a request that offers h2c.
            requests = [attrs.evolve(request, offers_h2c=False) for request in requests]
        responses = []
        with self.connect() as probe:
            while len(responses) < len(requests):
                with self.connect() as connection:
                    responses += exchange_until_closed(connection, probe, requests[len(responses) :], random)
        return responses


def exchange_until_closed(connection, probe, requests, random):
    (sender, file), (probe_sender, probe_file) = connection, probe
    responses = []
    while len(responses) < len(requests):
        pipeline = next_pipeline(requests[len(responses) :], random)
        for piece in split(random, b"".join(request.encode(random) for request in pipeline)):
            with suppress(ConnectionError):  # The server may have sent an early response and closed the connection.
                sender.sendall(piece)
            # The server reads this piece while it answers the probe, so that the next piece arrives separately.
            probe_sender.sendall(head("GET", "/healthz"))
            assert read_strictly(probe_file, "GET").status == 200
        for request in pipeline:
            responses.append(read_strictly(file, request.method))
            if request.ends_connection or responses[-1].headers.get("connection") == "close":
                with suppress(ConnectionError):
                    assert file.read() == b""
                return responses
    return responses


def next_pipeline(requests, random):
    pipeline = requests[: random.choice((1, 1, 2, 5))]
    return next((pipeline[: at + 1] for at, request in enumerate(pipeline) if request.ends_connection), pipeline)


def comparable(request, response):
    """Return ``response`` without what depends on the time, or on the writes that the cluster has seen."""
    headers = {name: "varies" if name in VARYING_HEADERS else text for name, text in response.headers.items()}
    if "json" in headers["content-type"]:
        headers["content-length"] = "varies"
    if request.body or request.is_chunked or request.ends_connection:
        headers.pop("connection", None)  # Unlike uvicorn, the gateway closes a connection rather than skip a body.
    if request.version == "1.0":
        headers.pop("transfer-encoding", None)  # uvicorn sends chunks even to a client that does not know them.
    return response.status, headers, REVISIONS.sub(rb"\1N", response.body)


def random_requests(random, credentials):
    """Many requests repeat the previous one with other headers, in case the server remembers too much about it."""
    requests = []
    for _ in range(REQUESTS):
        if not requests or random.random() < 0.7:
            plain = random_request(random, PREFIX)
        headers = random.choices(HEADERS, k=random.random() < 0.15) + random.choice(credentials)
        requests.append(attrs.evolve(plain, headers=(*plain.headers, *headers)))
    return requests


@pytest.fixture(scope="module")
def cluster():
    """Without learners, a stale read sees every write."""
    with testing.cluster(hosts=1, shards=1) as running:
        yield running


@pytest.fixture(scope="module")
def router(cluster):
    with blocking.open_router(cluster.endpoints, timeout_seconds=TIMEOUT_SECONDS) as opened:
        yield opened


@pytest.fixture(scope="module", params=["open", "with tokens"])
def servers(request, cluster, tmp_path_factory):
    """Return both sides, and the choices for a request's Authorization header."""
    file, credentials = None, [[]]
    if request.param == "with tokens":
        file = tmp_path_factory.mktemp("differential") / "tokens.json"
        secrets = [add_token(file, "writer", "write")] * 8
        secrets += [add_token(file, "reader", f"read:{PREFIX}b"), add_token(file, "stranger", "write:other/"), "wrong"]
        credentials = [*([f"Authorization: Bearer {secret}"] for secret in secrets), []]
    own, mounted = (
        Gateway(
            cluster.endpoints, limits=PATIENT, timeout_seconds=TIMEOUT_SECONDS, tokens=file, takes_plain=file is None
        )
        for _ in range(2)
    )
    with served(own) as call, under_uvicorn(mounted) as reference:
        yield [Side(own, call, is_own=True), Side(mounted, reference, is_own=False)], credentials


@pytest.mark.heavy
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(2, 100))])
def test_both_servers_give_the_same_responses_and_count_the_same(servers, router, seed):
    sides, credentials = servers
    random = Random(seed)
    requests = random_requests(random, credentials)
    results, counted = [], []
    for side in sides:
        router.delete_prefix(PREFIX)
        before = side.counters()
        results.append(side.exchange(requests, random))
        counted.append([after - began for after, began in zip(side.counters(), before, strict=True)])
    for request, own, reference in zip(requests, *results, strict=True):
        assert comparable(request, own) == comparable(request, reference), attrs.evolve(request, body=None)
    assert counted[0] == counted[1]
    assert {200, 404} <= {response.status for response in results[0]}


def test_both_servers_stream_the_same_events(servers, router):
    sides, credentials = servers
    with ExitStack() as stack:
        files, heads = [], []
        for side in sides:
            sender, file = stack.enter_context(side.connect())
            sender.sendall(head("GET", "/v1/watch?prefix=watched/", *credentials[0]))
            status, headers = read_head(file)
            heads.append((status, headers | {"date": "varies"}))
            assert read_chunk(file).startswith(b"event: ready\n")
            files.append(file)
        assert heads[0] == heads[1]
        for value in (b"", b"line\r\n\r\n0\r\n", b"\xff", b"v" * 70_000):
            router.put(b"watched/key", value)
            own, reference = (re.sub(rb"\nid: \S+", b"", read_event(file)) for file in files)
            assert own == reference
            assert own.startswith(b"event: put\n")


def read_event(file):
    """Return the next event that has data. A heartbeat has none."""
    event = b""
    while not event.endswith(b"\n\n"):
        chunk = read_chunk(file)
        assert chunk, "the stream has ended"
        event += chunk
    return event if b"data: " in event else read_event(file)
