"""Fuzzes one connection of the gateway's own server, without sockets: ``python -m tests.fuzzing.connections``.

A case is a pipeline of requests, often damaged, that arrives in random pieces. Between the pieces, requests are
answered, the caller reads, and time passes. h11, an independent parser, decides where each request ends.
"""

import argparse
import io
import math
import re
import time
from contextlib import suppress
from itertools import count
from random import Random

import h11

from shardraft.gateway import GatewayLimits
from tests.fuzzing.mutations import mutate
from tests.gateway.exchanges import random_request, read_strictly, split
from tests.gateway.socketless import Peer

ROUND_CASES = 1000
LIMITS = GatewayLimits(head_bytes_max=8 << 10, pipelined_max=4)
BODY_SIZES = (0, 1, 5, 300)
ANSWER = b"answer"
SERVER_REFUSALS = (400, 408, 431)
INSERTED_BYTES = (
    b"\r",
    b"\n",
    b"\r\n",
    b" ",
    b"\t",
    b"\0",
    b":",
    b";",
    b",",
    b"0",
    b"-",
    b"f" * 16,
    b"\xff",
    b"x" * 9000,
)
INSERTED_LINES = (
    b"Content-Length: 0",
    b"Content-Length: 7",
    b"Transfer-Encoding: chunked",
    b"Transfer-Encoding: identity",
    b"Connection: close",
    b"Connection: upgrade",
    b"Upgrade: h2c",
    b"Connection: upgrade\r\nUpgrade: websocket",
    b"Connection: upgrade\r\nUpgrade:",
    b"Shardraft-Root: /v1",
    b"CONNECT localhost:1 HTTP/1.1",
    b" folded",
    b"0",
    b"",
)


def damage(random, data):
    kind = random.choice(("bytes", "line", "line", "any"))
    if kind == "any":
        return mutate(random, data, [data])
    line_starts = [0, *(found.end() for found in re.finditer(rb"\r\n", data))]
    at = random.choice(line_starts)
    if kind == "line":
        return data[:at] + random.choice(INSERTED_LINES) + b"\r\n" + data[at:]
    at = max(0, at + random.randint(-4, 20))
    return data[:at] + random.choice(INSERTED_BYTES) + data[at + random.randint(0, 1) :]


def requests_by_h11(data):
    """Return the method and body of each request up to the first error, and whether all data belongs to them."""
    requests = []
    with suppress(h11.RemoteProtocolError):
        while data := data.lstrip(b"\r\n"):
            parser, body = h11.Connection(h11.SERVER), b""
            parser.receive_data(data)
            request = parser.next_event()
            if request is h11.NEED_DATA:
                break
            while isinstance(event := parser.next_event(), h11.Data):
                body += event.data
            if event is h11.NEED_DATA:
                break
            requests.append((request.method.decode(), body))
            data = parser.trailing_data[0]
    return requests, not data


class Caller:
    """Drives a ``Peer``, and answers its requests in order."""

    def __init__(self):
        self.peer = Peer(LIMITS)
        self.answered = []
        """The method of each answered request, with its body, or with None if the body was incomplete."""

    def answer(self, *, is_early=False):
        """Answer the active request, and return whether there was one. ``is_early`` does not wait for its body."""
        waiting = self.peer.requests[len(self.answered) :]
        assert len(waiting) <= 1, "two requests are active at once"
        if not waiting or self.peer.has_ended or not (is_early or waiting[0].is_complete):
            return False
        self.answered.append((waiting[0].method, bytes(waiting[0].received) if waiting[0].is_complete else None))
        self.peer.answer(ANSWER)
        return True

    def answer_all(self):
        self.peer.read(1 << 30)
        while self.answer():
            pass


def run_patiently(random, data):
    """Return the requests that are served if nothing times out, and no response is early."""
    caller = Caller()
    caller.peer.window = random.choice((0, 100, 1 << 30))
    for piece in split(random, data):
        caller.peer.send(piece)
        if random.random() < 0.5:
            caller.answer()
            caller.peer.read(random.choice((1, 100, 1000)))
    caller.answer_all()
    check_responses(caller)
    check_that_it_ends(caller)
    return caller.answered


def run_erratically(random, data):
    """Return the requests that are served despite early responses, timeouts and disconnects."""
    caller = Caller()
    peer = caller.peer
    peer.window = random.choice((0, 100, 1 << 30))
    steps = (
        lambda: caller.answer(is_early=random.random() < 0.3),
        lambda: peer.read(random.choice((1, 100, 1000))),
        lambda: peer.pass_time(random.choice((0.5, 6, 31, 121))),
        peer.disconnect,
        lambda: peer.connection.shared.close_unused(math.inf),
    )
    for piece in split(random, data):
        had_ended, started, output = peer.has_ended, len(peer.requests), bytes(peer.output)
        peer.send(piece)
        for step in random.choices(steps, (20, 10, 2, 1, 1), k=random.randrange(3)):
            step()
        assert not had_ended or (len(peer.requests), peer.output) == (started, output), "active after its end"
    caller.answer_all()
    check_that_it_ends(caller)
    return caller.answered


def check_responses(caller):
    """Each answered request has its response, in order. At most one refusal follows."""
    output = bytes(caller.peer.output)
    file = io.BytesIO(output)
    for method, _ in caller.answered:
        response = read_strictly(file, method)
        assert (response.status, response.body) == (200, b"" if method == "HEAD" else ANSWER)
    if file.tell() < len(output):
        assert read_strictly(file, "GET").status in SERVER_REFUSALS
        assert caller.peer.has_ended
    assert file.read() == b""


def check_that_it_ends(caller):
    """A silent caller cannot keep its connection. The timeout of a body is the handler's, which answers early."""
    while caller.answer(is_early=True):
        pass
    for _ in range(2):
        caller.peer.pass_time(LIMITS.idle_ms_max / 1000 + 1)
    assert caller.peer.is_closed


def run_case(random):
    """Return how many requests were served."""
    requests = [random_request(random, "", BODY_SIZES) for _ in range(random.randint(1, LIMITS.pipelined_max + 3))]
    data = b"".join(request.encode(random) for request in requests)
    damages = random.choice((0, 1, 1, 2, 4))
    for _ in range(damages):
        data = damage(random, data)
    is_patient = random.random() < 0.6
    try:
        answered = run_patiently(random, data) if is_patient else run_erratically(random, data)
        assert None not in [body for _, body in answered[:-1]], "a request was served after an unread body"
        served = [each for each in answered if each[1] is not None]
        expected, is_valid = requests_by_h11(data)
        # h11 refuses some requests whose framing is clear, such as those without a Host header.
        assert served[: len(expected)] == expected[: len(served)]
        assert len(served) <= len(expected) or not is_valid
        if is_patient and not damages and len(data) < LIMITS.head_bytes_max:
            last = next((at for at, request in enumerate(requests) if request.ends_connection), len(requests) - 1)
            assert min(last, LIMITS.pipelined_max) < len(served) <= last + 1
    except Exception as error:
        error.add_note(f"input {data!r}")
        raise
    return len(served)


def fuzz_connections(seed, cases):
    """Run the cases that ``seed`` determines, and return how many requests were served."""
    random = Random(seed)
    return sum(run_case(random) for _ in range(cases))


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.fuzzing.connections", description=__doc__)
    parser.add_argument("--minutes", type=float, default=5, help="how long to run; 0 runs one seed")
    parser.add_argument("--first", type=int, default=int(time.time()), help="the first seed; by default the time")
    given = parser.parse_args()
    deadline, served = time.monotonic() + 60 * given.minutes, 0
    for seed in count(given.first):
        try:
            served += fuzz_connections(seed, ROUND_CASES)
        except Exception as error:
            error.add_note(f"repeat it with --first {seed} --minutes 0")
            raise
        if time.monotonic() >= deadline:
            break
    print(f"{(seed + 1 - given.first) * ROUND_CASES:,} connections, {served:,} requests served, no failure")


if __name__ == "__main__":
    main()
