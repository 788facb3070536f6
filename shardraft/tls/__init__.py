"""Mutual TLS and roles, for hosts, routers and gateways alike (docs/tls.md).

What this room does: reads and makes certificates, encrypts bytes in memory, and says who may do what.
What it never does: touch a socket, wait, or log.
"""
