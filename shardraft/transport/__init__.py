"""Framed connections over any ``trio.abc.Stream``, with bounded outboxes.

An error on one connection never affects another. This package decodes no frame other than the hello, does not interpret
shards or requests, and never buffers without a limit. It does not log, but passes typed log events to its caller.

Start reading at ``connection``.

- ``connection``: one connection's reader, writer and shutdown.
- ``flow``: the non-blocking part of a connection: framing, encryption and the outbox.
- ``compression``: compresses the frames for a learner between the turns of the main loop.
- ``handshake``: the hello exchange, and accepting TLS.
- ``listener``: accepts and serves inbound connections.
- ``accept_queue``: the accepted sockets whose handshakes have not begun; closes abandoned ones.
- ``pacing``: the share of time for handshakes, and their order.
- ``storms``: detects that more clients connect than the process can admit at once.
- ``pools``: the limit on inbound connections, and the reserves beyond it.
- ``budget``: counts all sockets, so that they leave descriptors for files.
- ``local_listeners``: the Unix socket of a local store, and its port while that is taken.
- ``dialer``: maintains an outbound connection, with backoff.
- ``remote``: chooses among the addresses of a name, and opens a connection.
- ``via``: opens a stream directly or through a proxy.
- ``sockets``: TCP listening, connecting and dead connection detection.
- ``log_events``: the events that the caller logs.
"""
