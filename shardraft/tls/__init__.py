"""Mutual TLS and role-based authorization, shared by hosts, routers and gateways (docs/tls.md).

This package works on bytes in memory. It never touches a socket, waits or logs.

Start reading at ``roles`` for authorization, or at ``session`` for encryption.

- ``roles``: the identity in a certificate, and the rights of each role.
- ``session``: one side of a TLS connection.
- ``direct``, ``record_layer``: calls libssl from C for the records of an established session.
- ``credentials``: loads and reloads a directory of certificates.
- ``self_check``: tests a process's own certificate in both directions.
- ``authority``: creates a CA and issues certificates.
"""
