"""Backends for other libraries (docs/integrations/adapters.md).

Each needs its extra, and uses only the client's public calls.

- ``common``: URL parsing, the key layout, and one shared blocking router per cluster.
- ``django``: a cache backend for Django.
- ``outages``: lets the Django cache miss quickly while its cluster is down.
- ``key_value``: a store for ``py-key-value``.
- ``limits``: a rate limit storage for ``limits``.

Start with ``common``.
"""
