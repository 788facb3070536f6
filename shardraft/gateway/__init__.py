"""The HTTP gateway: an ASGI app that serves keys, watches, locks, health and metrics through a router.

The gateway must never run inside a host's process, so that a slow caller cannot delay a turn. It keeps no per-caller
state between requests, so any gateway can serve the next request.

Start with ``routes``, then read ``app``.

- ``routes``: the route table.
- ``app``: ``Gateway``, which routes, admits and limits each request.
- ``exchange``: the request and response classes, and errors as problem documents.
- ``admission``: authorization, and the checks against cross-site requests.
- ``lock_access``: keeps callers away from the keys of locks that they may not use.
- ``access_tokens``: access tokens, their grants, and the format of the token file.
- ``authentication``: the ``Authorization`` header, reloads of the token file, and warnings about it.
- ``reconnection``: temporary errors in the form after which an EventSource reconnects.
- ``parameters``: parsing of query parameters and headers.
- ``unsupported``: rejection of headers and bodies that a route would ignore.
- ``limits``: the limits, and the usage that counts against them.
- ``timeouts``: ends a request of several steps at its ``timeout``.
- ``listings``: the queue of list requests.
- ``keys``, ``batches``, ``locks``, ``watches``, ``monitoring``: the route handlers.
- ``following``: the listings of a watch with ``follow=true``.
- ``streaming``: the start of an event stream, and its wait for memory.
- ``events``: server-sent events, and their cache.
- ``json_fields``: keys and values as JSON text.
- ``ranges``: byte ranges of a value.
- ``metrics``: the Prometheus metrics.
- ``counters``: the counters that the processes of a gateway share.
- ``openapi``: the OpenAPI document.
- ``https``: the logs of refused callers, and of warnings about certificates and access tokens.
- ``asgi``: a request of a mounted gateway.
- ``serving``: the gateway's own server, and its event loop.
- ``caller_socket``, ``connection``, ``served_request``: a socket, an HTTP connection and a request of that server.
- ``dispatch``: runs that server's requests, the frequent ones without a task.
- ``upgraded``: WebSockets for that server.
- ``child_server``: that server in each process of ``--processes``.
- ``tunnel``: the WebSocket tunnel to hosts and learners.
- ``ui``: the status page.
"""

from __future__ import annotations

import shardraft.requests  # noqa: F401  # Locks the package before its modules, as every other import does.
from shardraft.gateway.app import Gateway
from shardraft.gateway.limits import GatewayLimits

__all__ = ["Gateway", "GatewayLimits"]
