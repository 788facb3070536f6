"""The HTTP gateway: keys, watches, locks, health and metrics, as an ASGI app that is a client of the router.

``routes`` is the table of all that it answers, ``app`` takes a request through the checks to its route, and
``serving`` runs the app on uvicorn. It never runs inside a host's process, so a slow caller cannot delay a turn, and
it never keeps anything between requests: any gateway can answer the next one.
"""

from __future__ import annotations

from shardraft.gateway.app import Gateway
from shardraft.gateway.limits import GatewayLimits

__all__ = ["Gateway", "GatewayLimits"]
