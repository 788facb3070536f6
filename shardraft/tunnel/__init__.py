"""Connections over WebSocket, without I/O, for routers, hosts and gateways (docs/http/tunnel.md).

``tunnel.websocket`` loads the WebSocket library, so it is imported only when the first tunnel is opened.

Start reading at ``urls``.

- ``urls``: parses tunnel URLs, and starts a handshake with a member.
- ``headers``: the headers for an authenticating proxy.
- ``websocket``: a byte stream over WebSocket, for clients and servers.
- ``masking``: masks the payloads of frames.
- ``https``: the HTTPS layer between a client and a proxy or gateway.
- ``allow_list``: the addresses that a gateway's tunnel may connect to.
"""
