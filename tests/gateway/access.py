"""Token files and HTTPS certificates for tests."""

import base64
import ssl

from shardraft.cli.main import run
from shardraft.gateway.access_tokens import decode_tokens, encode_tokens, new_token
from shardraft.server.startup.http_access import HttpAccess
from shardraft.tls.authority import Authority


def tokens_in(file):
    return decode_tokens(file.read_bytes(), file) if file.exists() else []


def save(file, tokens):
    file.with_suffix(".new").write_bytes(encode_tokens(tokens))
    file.with_suffix(".new").replace(file)


def add_token(file, name, *grants, days=1):
    token, secret = new_token(name, grants, days)
    save(file, [*tokens_in(file), token])
    return secret


def revoke(file, name):
    assert run(["tokens", "revoke", name, f"--file={file}"]) == 0


def bearer(secret):
    return {"Authorization": f"Bearer {secret}"}


def basic(secret):
    return {"Authorization": "Basic " + base64.b64encode(f"anyone:{secret}".encode()).decode()}


def outside_certificate(folder, name="kv.example", cluster="shardraft"):
    """Return the directory of a certificate from a new CA. It claims the admin role, which no gateway may believe."""
    Authority.create(folder / name, cluster, 3650)
    return Authority(folder / name).issue("web", "admin", serves=["127.0.0.1", name])


def with_https(gateway, folder, **options):
    access = HttpAccess(https_certificate=folder / "tls.crt", https_key=folder / "tls.key", **options)
    gateway.policy.https_certificate = access.load_certificate(gateway.policy.credentials)
    return gateway


def trusting(folder, own=None):
    """Return a client context that trusts the CA in ``folder``, and shows the certificate in ``own``."""
    context = ssl.create_default_context(cafile=folder / "ca.crt")
    if own is not None:
        context.load_cert_chain(own / "tls.crt", own / "tls.key")
    return context
