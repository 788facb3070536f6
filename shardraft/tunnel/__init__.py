"""Connections over WebSocket, without I/O, for routers, hosts and gateways (docs/tunnel.md).

``tunnel.websocket`` loads the WebSocket library, so it is imported only when the first tunnel is opened.
"""
