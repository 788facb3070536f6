"""``shardraft tokens``: create, list and revoke the access tokens in a token file."""

from __future__ import annotations

import fcntl
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from shardraft.access.grants import Grant, check_new_grants
from shardraft.cli.common.output import json_of, print_done, print_json, standard_output
from shardraft.cli.common.output_files import replace_on_success
from shardraft.cli.common.own_input import refuse_redirection_into
from shardraft.cli.common.parameters import json_flag
from shardraft.cli.common.paths import UserPath
from shardraft.cli.common.selecting import confirm_prefix_option, grant_option, single_option
from shardraft.cli.common.terminal import table_lines
from shardraft.gateway.access_tokens import (
    AccessToken,
    check_no_secret,
    decode_tokens,
    encode_tokens,
    new_token,
    read_token_file,
)
from shardraft.tls.chain import date_of

_file_option = single_option(
    "--file",
    "path",
    type=UserPath(dir_okay=False, path_type=Path),
    required=True,
    metavar="FILE",
    help="The token file, which gateways take as --http-tokens.",
)


@click.group("tokens")
def tokens_command() -> None:
    """Create and revoke access tokens for HTTP.

    These commands change only the file. Copy it to every gateway; each reloads it within a second. A gateway with a
    token file admits no anonymous caller, even with --tls allow or without TLS, and accepts no secret in a query. Its
    /v1/health names expiring tokens only to callers who may read all keys.

    \b
    shardraft tokens create shop --file tokens.json --grant write:shop/
    shardraft gateway --http-tokens tokens.json
    shardraft tokens revoke shop --file tokens.json
    """


@tokens_command.command("create")
@click.argument("name")
@_file_option
@grant_option
@confirm_prefix_option
@click.option(
    "--days", type=click.IntRange(1, 36_500), default=365, show_default=True, help="How many days the token is valid."
)
@json_flag("Print the name, expiry, grants and secret as JSON.")
def create_command(
    name: str, path: Path, grants: list[str], confirmed_prefixes: list[str], days: int, as_json: bool
) -> None:
    """Create an access token, and print its secret.

    Give at least one --grant. A prefix that ends in a letter or digit needs --confirm-prefix, unless a token in the
    file already has that grant. The file stores only a hash, so the secret cannot be shown again. It has at most 1 MiB,
    which is about 4,000 access tokens, and NAME has at most 64 characters.

    Gateways warn from 30 days before a token expires, so one with fewer --days causes the warning from its first day.
    If you use such tokens, alert on the metric gateway_token_end_timestamp_seconds instead.
    """
    if not grants:
        raise click.UsageError("Missing option '--grant', as in --grant write:shop/")
    token, secret = new_token(name, grants, days)
    output = standard_output()
    with _editing(path, may_create=True) as tokens:
        if any(each.name == name for each in tokens):
            raise click.ClickException(f"{path} already has the access token {name}: revoke it, or use another name")
        check_new_grants(token.grants, {grant for each in tokens for grant in each.grants}, confirmed_prefixes)
        tokens.append(token)
    output.write(f"{json_of(token.as_value() | {'secret': secret}) if as_json else secret}\n".encode())
    output.flush()
    if not as_json:
        print(f"created {name}, valid until {date_of(token.expires)}; its secret is shown only once", file=sys.stderr)


@tokens_command.command("list")
@_file_option
@json_flag("Print the access tokens as JSON.")
def list_command(path: Path, as_json: bool) -> None:
    """List the access tokens, with expiry and grants."""
    refuse_redirection_into(path)
    tokens = decode_tokens(read_token_file(path), path)
    if as_json:
        print_json({"tokens": [token.as_value() | {"expired": token.has_expired} for token in tokens]})
        return
    rows = []
    for token in tokens:
        expiry = f"{'expired' if token.has_expired else 'expires'} {date_of(token.expires)}"
        rows.append((token.name, expiry, " ".join(map(Grant.printable, token.grants))))
    for line in table_lines(rows):
        print(line)


@tokens_command.command("revoke")
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@_file_option
def revoke_command(names: tuple[str, ...], path: Path) -> None:
    """Remove access tokens from the file."""
    check_no_secret(" ".join(names), "a name that shardraft tokens list shows")
    with _editing(path, may_create=False) as tokens:
        if unknown := sorted(set(names) - {token.name for token in tokens}):
            raise click.ClickException(
                f"{path} has no access token {unknown[0]}, so nothing was revoked; see shardraft tokens list"
            )
        tokens[:] = [token for token in tokens if token.name not in names]
    print_done(f"revoked {', '.join(names)}; copy {path} to every gateway that has its own copy")


@contextmanager
def _editing(path: Path, *, may_create: bool) -> Iterator[list[AccessToken]]:
    """Yield the file's access tokens, and then save the changed list atomically and durably."""
    refuse_redirection_into(path)
    directory = os.open(path.resolve().parent, os.O_RDONLY)
    try:
        # Without a lock, a concurrent command could undo a revocation. The file is replaced, so lock its directory.
        fcntl.flock(directory, fcntl.LOCK_EX)
        data = b"" if may_create and not path.exists() else read_token_file(path)
        # An operator may have created an empty file, to set its owner and mode.
        tokens = [] if may_create and not data else decode_tokens(data, path)
        yield tokens
        # The gateway may run as another user. Whoever can write the file can create access tokens.
        with replace_on_success(path, 0o644) as file:
            file.write(encode_tokens(tokens))
    finally:
        os.close(directory)
