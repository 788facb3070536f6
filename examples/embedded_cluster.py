"""A voting application whose three copies form their own cluster. Nothing else needs to be started.

Run each copy in its own terminal::

    python examples/embedded_cluster.py 1
    python examples/embedded_cluster.py 2
    python examples/embedded_cluster.py 3

    curl -X POST 127.0.0.1:8001/tea     # vote at one copy
    curl 127.0.0.1:8002/                # read the totals at another

End any copy with ``kill -9``. The other two keep counting, and it catches up when you start it again. On separate
machines, also pass ``certificates=`` to ``open_host`` and ``open_router`` (docs/tls.md).
"""

from __future__ import annotations

import argparse
import json
import os
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote

import shardraft
from shardraft.errors import ShardraftError
from shardraft_router.blocking import Router, open_router

PREFIX = b"votes/"


class Votes(BaseHTTPRequestHandler):
    router: Router

    def do_POST(self) -> None:
        self.respond(self.vote)

    def do_GET(self) -> None:
        self.respond(self.totals)

    def vote(self) -> dict[str, int]:
        choice = unquote(self.path[1:])
        return {choice: self.router.add(PREFIX + choice.encode())}

    def totals(self) -> dict[str, int]:
        return {key.removeprefix(PREFIX).decode(): int(value) for key, value in self.router.scan(prefix=PREFIX)}

    def respond(self, action: Callable[[], object]) -> None:
        try:
            status, result = HTTPStatus.OK, action()
        except ShardraftError as error:
            status = HTTPStatus.BAD_REQUEST if isinstance(error, ValueError) else HTTPStatus.SERVICE_UNAVAILABLE
            result = {"error": str(error), "applied": error.applied}
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(result).encode() + b"\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("id", type=int, choices=(1, 2, 3), help="which copy this is")
    parser.add_argument("--port", type=int, help="the HTTP port (default: 8000 + id)")
    parser.add_argument("--peers", nargs=3, metavar="HOST:PORT", default=[f"127.0.0.1:750{n}" for n in (1, 2, 3)])
    parser.add_argument("--data-dir", type=Path, default="votes-data", help="gets a subdirectory for each copy")
    options = parser.parse_args()
    peers = dict(enumerate(options.peers, start=1))
    path = options.data_dir / str(options.id)

    with (
        shardraft.open_host(path, id=options.id, listen=peers[options.id], peers=peers) as host,
        open_router(options.peers) as Votes.router,
        ThreadingHTTPServer(("127.0.0.1", options.port or 8000 + options.id), Votes) as server,
        suppress(KeyboardInterrupt),
    ):
        print(f"serving http://127.0.0.1:{server.server_port}/ (pid {os.getpid()}, host pid {host.pid})", flush=True)
        server.serve_forever()


if __name__ == "__main__":
    main()
