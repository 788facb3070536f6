"""``python -m bench.story.distant ROUTES ARGUMENTS``: the ``shardraft`` command behind a ``link.Link``.

``ROUTES`` is a JSON object with the port of a relay for the port of each host. Learners and backups discover the
hosts' addresses, so they would bypass a relay that was only given as their endpoint.
"""

from __future__ import annotations

import json
import runpy
import socket
import sys
from typing import Any


def redirect(method: str, routes: dict[str, int]) -> None:
    direct = getattr(socket.socket, method)

    def connect(self: socket.socket, address: Any) -> Any:
        if self.family == socket.AF_INET:
            address = address[0], routes.get(str(address[1]), address[1])
        return direct(self, address)

    setattr(socket.socket, method, connect)


if __name__ == "__main__":
    ROUTES = json.loads(sys.argv.pop(1))
    redirect("connect", ROUTES)
    redirect("connect_ex", ROUTES)
    runpy.run_module("shardraft", run_name="__main__")
