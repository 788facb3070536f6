"""The options for access tokens and HTTPS, of ``shardraft gateway``, ``host`` and ``learner``."""

from __future__ import annotations

from pathlib import Path

import click

from shardraft.cli.common.parameters import Decorated
from shardraft.cli.common.paths import UserPath
from shardraft.cli.common.selecting import single_option

_FILE = UserPath(dir_okay=False, readable=False, path_type=Path)
_OPTIONS = (
    click.option("--https-key", type=_FILE, metavar="FILE", help="The private key of --https-certificate."),
    click.option(
        "--https-certificate",
        type=_FILE,
        metavar="FILE",
        help="Serve HTTPS with this certificate chain, from any CA. It is reloaded when it changes.",
    ),
    click.option(
        "--http-tokens-only",
        is_flag=True,
        help="Do not ask HTTPS callers for a client certificate, so that browsers do not offer to choose one.",
    ),
    single_option(
        "--http-tokens",
        remedy="put all access tokens into one file",
        type=_FILE,
        metavar="FILE",
        help="Require an access token from this file, or a client certificate; see shardraft tokens.",
    ),
)


def http_access_options(command: Decorated) -> Decorated:
    """Add an option for each field of ``HttpAccess``."""
    for option in _OPTIONS:
        command = option(command)
    return command
