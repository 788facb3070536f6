"""Admits the requests of clients, tracks them while they wait, and paces the replies.

- ``clients``: admission checks and dispatch.
- ``maps``: replies to requests for the shard map.
- ``pending``: waiting requests and their deadlines.
- ``cold_writes``: reads the uncached keys of a write before it is appended.
- ``cutoffs``: delays expiry for such a write, if it may renew a TTL.
- ``delayed_replies``: slows bulk loaders before the write buffers are full.
- ``overload``: detects overload, and decides which requests the host has no time for.
- ``reply_pacing``: keeps large replies within the window of their connection.
- ``client_accounts``: attributes work and lock claims to clients.
"""
