"""A booking office whose copies form their own cluster and replicate one class. Nothing else needs to be started.

Run each copy in its own terminal::

    python examples/embedded_cluster.py 1
    python examples/embedded_cluster.py 2 --join 127.0.0.1:7501
    python examples/embedded_cluster.py 3 --join 127.0.0.1:7501

    curl -X POST 127.0.0.1:8001/seats/1/ann     # book at one copy
    curl 127.0.0.1:8002/seats                   # read at another

docs/integrations/embedding.md goes on to replace a lost copy, correct a command and restore a backup.
"""

from __future__ import annotations

import argparse
import json
import signal
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote

import shardraft
from shardraft_router.blocking import Machine, ShardraftError, command, open_router

SEATS = 10


class Office:
    def __init__(self) -> None:
        self.seats: dict[int, str] = {}

    @command
    def book(self, seat: int, customer: str) -> str:
        if not 1 <= seat < SEATS:  # This wrongly refuses the last seat. The manual shows how to correct it safely.
            return "no such seat"
        # A customer who repeats a request gets the same answer, so a retry after a timeout is safe.
        return "booked" if self.seats.setdefault(seat, customer) == customer else "taken"


class Handler(BaseHTTPRequestHandler):
    office: Machine[Office]

    def do_GET(self) -> None:
        self.respond(lambda: self.office.query(lambda state: state.seats))

    def do_POST(self) -> None:
        match self.path.split("/")[1:]:
            case ["seats", seat, customer] if seat.isdecimal():
                self.respond(lambda: self.office.do(Office.book, int(seat), unquote(customer)))
            case ["snapshot"]:
                self.respond(self.store_snapshot)
            case _:
                self.send_error(HTTPStatus.NOT_FOUND)

    def store_snapshot(self) -> str:
        self.office.snapshot()
        return "stored"

    def respond(self, action: Callable[[], object]) -> None:
        try:
            status, result = HTTPStatus.OK, action()
        except ShardraftError as error:
            status, result = HTTPStatus.SERVICE_UNAVAILABLE, {"error": str(error), "applied": error.applied}
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(result).encode() + b"\n")

    def log_request(self, *_: object, **__: object) -> None:
        """Log no requests, because the copies may share a terminal with their client."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("id", type=int, help="which copy this is; its host uses port 7500 + id, and HTTP 8000 + id")
    parser.add_argument("--join", metavar="HOST:PORT,...", help="hosts of running copies; every copy but 1 needs it")
    options = parser.parse_args()
    if options.id != 1 and not options.join:
        parser.error("only copy 1 founds the cluster: give the others --join")
    address = f"127.0.0.1:{7500 + options.id}"
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Leaving the block waits until the host has stopped.

    with (
        suppress(KeyboardInterrupt),
        shardraft.open_host(
            f"office-data/{options.id}",
            id=options.id,
            listen=address,
            peers=None if options.join else {1: address},
            join=options.join,
            shards=1,
            domain=f"copy-{options.id}",  # The copies share an address, but stand for separate computers.
        ) as host,
        open_router(host.endpoint, timeout_seconds=60) as router,
        router.machine("office", Office) as Handler.office,
        ThreadingHTTPServer(("127.0.0.1", 8000 + options.id), Handler) as server,
    ):
        server.serve_forever()


if __name__ == "__main__":
    main()
