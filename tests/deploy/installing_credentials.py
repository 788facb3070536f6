"""Installs only the credentials of a machine's directory, which needs neither systemd nor root."""

import os
import shutil

from shardraft.cli.main import run
from shardraft.deploy.installing.installed_credentials import CredentialUpdate
from shardraft.deploy.installing.installed_files import read_files
from shardraft.deploy.manifest import read_manifest
from shardraft.gateway.access_tokens import decode_tokens
from shardraft.tls.credentials import Credentials

HOST = "10.0.0.1"


def install(directory, config_dir, *, force=False, steps_max=None):
    """Return the reported lines. With ``steps_max``, the later steps are not performed, as after an interruption."""
    manifest, lines = read_manifest(directory), []

    def step(text, action):
        if len(lines) != steps_max:
            lines.append(text)
            action()

    files = read_files(directory, manifest)
    CredentialUpdate(directory, files, config_dir, manifest, force=force).apply(step, os.getegid())
    return "\n".join(lines)


def copy_of(directory, name="copy"):
    return shutil.copytree(directory, directory.with_name(name))


def contents(directory):
    return {path.relative_to(directory): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def is_revoked(certificates, at):
    return bool(Credentials(at).revocations.why_revoked(Credentials(certificates).certificate.chain))


def edit_tokens(directory, verb, name, modified):
    """Create or revoke an access token. ``modified`` becomes the file's time, in seconds after a day in 2096."""
    path = directory / "tokens.json"
    assert run(["tokens", verb, name, f"--file={path}", *(["--grant=read"] if verb == "create" else [])]) == 0
    os.utime(path, (4e9 + modified,) * 2)


def token_names(directory):
    path = directory / "tokens.json"
    return {token.name for token in decode_tokens(path.read_bytes(), path)}
