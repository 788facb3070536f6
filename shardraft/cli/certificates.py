"""``shardraft certificates``: a CA, and a folder of certificates for each host and client."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import click

from shardraft.cli.common import json_flag, print_done, print_json
from shardraft.cli.paths import UserPath
from shardraft.reporting import EXIT_REFUSED
from shardraft.tls.authority import CA_KEY, Authority
from shardraft.tls.credentials import CERTIFICATE, Credentials, date_of, joined_warnings

_DAYS = click.IntRange(1, 36_500)
_FOLDER = UserPath(file_okay=False, path_type=Path)
_folder_option = click.option(
    "--dir",
    "folder",
    type=_FOLDER,
    default="certificates",
    show_default=True,
    metavar="DIR",
    help="The directory of the CA.",
)
_days_option = click.option(
    "--days", type=_DAYS, default=365, show_default=True, help="How many days the certificate is valid."
)


@click.group("certificates")
def certificates_command() -> None:
    """Create a CA and certificates for mutual TLS.

    Each host and client gets a directory to pass to --certificates. Run the same command again to renew a certificate.

    \b
    shardraft certificates init
    shardraft certificates host 1 2 3
    shardraft certificates client shop --role write --prefix shop/
    """


@certificates_command.command("init")
@click.option(
    "--cluster",
    default="shardraft",
    show_default=True,
    metavar="NAME",
    help="The cluster name to put into each certificate.",
)
@click.option("--days", type=_DAYS, default=3650, show_default=True, help="How many days the CA is valid.")
@_folder_option
def init_command(cluster: str, days: int, folder: Path) -> None:
    """Create the CA."""
    Authority.create(folder, cluster, days)
    print_done(f"made the CA of cluster {cluster}; keep {folder / CA_KEY} safe, and off the hosts")


@certificates_command.command("host")
@click.argument("hosts", type=click.IntRange(1, 2**32 - 1), nargs=-1, required=True, metavar="ID...")
@click.option("--learner", is_flag=True, help="Create certificates for learners instead of voter hosts.")
@_days_option
@_folder_option
def host_command(hosts: tuple[int, ...], learner: bool, days: int, folder: Path) -> None:
    """Create certificates for hosts or learners."""
    authority, role = Authority(folder), "learner" if learner else "host"
    for host in hosts:
        print_done(_line_of(authority.issue(f"{role}-{host}", role, host=host, days=days)))


@certificates_command.command("client")
@click.argument("name")
@click.option(
    "--role",
    type=click.Choice(["read", "write", "admin"]),
    default="read",
    show_default=True,
    help="What the holder may do.",
)
@click.option("--prefix", help="Allow only keys and locks with this prefix.")
@click.option(
    "--serves",
    multiple=True,
    metavar="NAME",
    help="For an HTTP gateway: a DNS name or address that it serves; may be repeated.",
)
@_days_option
@_folder_option
def client_command(name: str, role: str, prefix: str | None, serves: tuple[str, ...], days: int, folder: Path) -> None:
    """Create a certificate for a program, a person or a gateway."""
    if prefix == "":
        raise click.UsageError("--prefix is empty; leave it out to allow all keys")
    if re.fullmatch(r"(host|learner)-\d+", name):
        raise click.UsageError(f"{name} is the folder of a host's certificate; choose another name")
    print_done(
        _line_of(Authority(folder).issue(name, role, prefix=os.fsencode(prefix or ""), serves=serves, days=days))
    )


@certificates_command.command("show")
@click.argument("folder", type=_FOLDER, default="certificates", metavar="[DIR]")
@json_flag("Print one JSON line per certificate.")
def show_command(folder: Path, as_json: bool) -> int:
    """Show each certificate's role and expiry date.

    The exit code is 1 if one expires soon or cannot be used. A host needs one that works in both directions.
    """
    exit_code = 0
    for each in sorted(path.parent for path in folder.glob(f"[!.]*/{CERTIFICATE}")) or [folder]:
        credentials = Credentials(each)
        certificate = credentials.certificate
        warning = joined_warnings(credentials.defect(), certificate.warning())
        if as_json:
            name = str(certificate.principal)
            print_json({"folder": str(each), "name": name, "ends": certificate.ends, "warning": warning or None})
        else:
            print(_line_of(each))
        if warning:
            print(f"warning: {each}: {warning}", file=sys.stderr)
            exit_code = EXIT_REFUSED
    return exit_code


def _line_of(folder: Path) -> str:
    certificate = Credentials(folder).certificate
    return f"{folder}: {certificate.principal}, until {date_of(certificate.ends)}"
