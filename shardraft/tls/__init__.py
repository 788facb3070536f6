"""Mutual TLS, shared by hosts, routers and gateways (docs/deploy/tls.md).

This package works on bytes in memory. It never touches a socket or logs, and waits only in the first load of
certificates that are being renewed.

Start reading at ``session``. Authorization is in ``shardraft.access``.

- ``session``: one side of a TLS connection.
- ``credentials``: loads and reloads a directory of certificates.
- ``https_certificate``: loads and reloads a gateway's certificate from any CA.
- ``file_mounts``: recognizes a file that is mounted alone, and so misses its replacements.
- ``chain``: a certificate's issuers, and their dates.
- ``revocation``: keeps the newest revocation list of each CA.
- ``authority_gauges``: describes the CAs of a process to ``health``.
- ``crl_format``: decodes and verifies revocation lists.
- ``standard_context``: an ``SSLContext`` that other libraries cannot make trust the system's CAs.
- ``self_check``: tests a process's own certificate in both directions.
- ``authority``: creates a CA, and issues and revokes certificates.
- ``kubernetes``: issues the certificates of a Helm release as Secrets.
- ``key_directories``: creates directories for private keys, with a ``.gitignore``.
- ``grants``: re-exports for pickles of version 0.11.0.
"""
