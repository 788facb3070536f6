"""Installs a machine's token file, so that an access token that was once revoked stays revoked."""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

import attrs

from shardraft.deploy.documents import encode_document, read_document
from shardraft.deploy.files import write_file
from shardraft.deploy.history import HISTORY, History, read_history
from shardraft.deploy.installing import installed_files as installed
from shardraft.deploy.installing.installed_files import TOKEN_RECORD, Step
from shardraft.deploy.manifest import TOKENS, Manifest
from shardraft.errors import InvalidArgument
from shardraft.gateway.access_tokens import AccessToken, decode_tokens, encode_tokens, read_token_file

FORMAT: Final = 1


@attrs.frozen(slots=True, kw_only=True)
class TokenRecord:
    """The hashes of the access tokens that this machine has seen."""

    installed: tuple[str, ...] = ()
    """Those in the token file after the last installation. One that is missing now was revoked in that file."""
    revoked: tuple[str, ...] = ()
    is_complete: bool = False
    """False while the token file may have revocations from before this record."""

    def encode(self) -> bytes:
        return encode_document(self, FORMAT)


def read_token_record(config_dir: Path) -> TokenRecord:
    try:
        return read_document(config_dir / TOKEN_RECORD, TokenRecord, FORMAT)
    except FileNotFoundError:
        return TokenRecord()


def token_steps(data: bytes, history: History, config_dir: Path, manifest: Manifest, group: int) -> Iterator[Step]:
    """Yield the steps that install the token file ``data``. ``history`` is that of the directory."""
    path, record = config_dir / TOKENS, read_token_record(config_dir)
    offered, held = decode_tokens(data, path), _read_usable(path)
    # A machine may have an installed history, but no record yet.
    revoked = {*record.revoked, *history.revoked_tokens, *read_history(config_dir / HISTORY).revoked_tokens}
    if held is not None:
        revoked |= set(record.installed) - set(_hashes(held))
    modified_ns = round(manifest.tokens_modified * 1e6) * 1000
    is_newer = held is not None and held != offered and path.stat().st_mtime_ns > modified_ns
    held = held or []
    allowed = tokens = [token for token in offered if token.sha256 not in revoked]
    if is_newer:
        modified_ns = path.stat().st_mtime_ns
        # Without both histories, a token that the installed file lacks may be new, or may have been revoked there.
        added = allowed if record.is_complete and history.changes else []
        tokens = _combined([token for token in held if token.sha256 not in revoked], added)
    if set(tokens) == set(allowed):
        tokens = allowed
    else:
        yield Step(f"warning: keep {path}, which is newer than the directory's token file; to replace it, delete it")
    new = set(_hashes(tokens)) - set(_hashes(held))
    for token in offered:
        if token.sha256 in revoked:
            yield Step(f"warning: the access token {token.name} stays revoked; also revoke it in the deployment")
        elif token.sha256 in new:
            yield Step(f"add the access token {token.name}")
    remaining = set(_hashes(tokens))
    yield from (Step(f"remove the access token {token.name}") for token in held if token.sha256 not in remaining)
    is_complete = record.is_complete or tokens == allowed
    after = TokenRecord(installed=_hashes(tokens), revoked=tuple(sorted(revoked)), is_complete=is_complete)
    content = data if tokens == offered else encode_tokens(tokens)
    if not installed.is_current(path, content, group) or path.stat().st_mtime_ns > modified_ns:
        # After an interruption, no token may look revoked only because one of the two files was written.
        during = attrs.evolve(after, installed=tuple(sorted(set(after.installed) & set(_hashes(held)))))
        yield Step(installed.writing(path), partial(_replace, path, content, modified_ns, group, during, after))
    elif after != record:
        yield Step(f"write {config_dir / TOKEN_RECORD}", partial(write_file, config_dir / TOKEN_RECORD, after.encode()))


def _read_usable(path: Path) -> list[AccessToken] | None:
    """Return the installed tokens, or None if the file is missing or damaged, which revokes none of them."""
    try:
        return decode_tokens(read_token_file(path), path)
    except InvalidArgument:
        return None


def _hashes(tokens: list[AccessToken]) -> tuple[str, ...]:
    return tuple(sorted(token.sha256 for token in tokens))


def _combined(preferred: list[AccessToken], others: list[AccessToken]) -> list[AccessToken]:
    """Join two lists of tokens. A token file must not repeat a name or a hash."""
    names, hashes = {token.name for token in preferred}, set(_hashes(preferred))
    return [*preferred, *(token for token in others if token.name not in names and token.sha256 not in hashes)]


def _replace(path: Path, data: bytes, modified_ns: int, group: int, during: TokenRecord, after: TokenRecord) -> None:
    write_file(path.with_name(TOKEN_RECORD), during.encode())
    installed.copy_file(path, data, group)
    # From here on, a later time means that somebody has changed the installed file.
    os.utime(path, ns=(modified_ns, modified_ns))
    write_file(path.with_name(TOKEN_RECORD), after.encode())
