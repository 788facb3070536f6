"""Connections over WebSocket, without I/O, for routers, hosts and gateways (docs/http/tunnel.md).

``tunnel.websocket`` loads the WebSocket library, so it is imported only when the first tunnel is opened.

Start reading at ``urls``.

- ``urls``: parses tunnel URLs, and starts a handshake with a member.
- ``headers``: the headers for an authenticating proxy.
- ``websocket``: a byte stream over WebSocket, for clients and servers.
- ``masking``: masks the payloads of frames.
- ``https``: the HTTPS layer between a client and a proxy or gateway.
- ``allow_list``: the addresses that a gateway's tunnel may connect to.

Every member's own port accepts WebSocket, except from browsers. ``--via`` affects only outgoing connections, so
members with and without it can be mixed. A host's own URL, such as ``http://10.0.0.1:7400``, works as an endpoint
only if the host advertises exactly that address, and the client then still connects directly to the other hosts.

A gateway answers 403 if it lacks ``--http-tunnel``, if the request has an ``Origin`` header, or if the address is no
member's or is not on the allow-list. Until it has reached a host, it treats the addresses in its own options as the
members.

A client opens ``URL/raft``, and then ``URL/raft/HOST:PORT`` for each member. A plain ``HOST:PORT`` in a list of URLs is
reached directly. Calls in flight survive a restart of the proxy.

A connection must open within 2 s, and HTTPS with mutual TLS inside takes five round trips. A gateway should be close to
its hosts, because a large request that is delayed behind the gateway makes the host look unresponsive.
"""
