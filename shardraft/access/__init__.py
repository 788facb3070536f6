"""Authorization: what a certificate or an access token may do (docs/deploy/tls.md).

This package only decides. ``tls`` and the gateway find out who is calling.

Start with ``grants``.

- ``grants``: the rights of each role, and the check of keys that certificates and access tokens share.
- ``roles``: the identity in a certificate, and the right and the keys that each request needs.
"""
