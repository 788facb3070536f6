"""What several commands share: parameter types, the options that name a cluster, text and bytes."""

from __future__ import annotations

import base64
import binascii
import errno
import json
import os
import sys
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, BinaryIO, TypeVar

import attrs
import click

from shardraft.cli.failures import discard_output, leaf_of
from shardraft.errors import InvalidArgument
from shardraft.local.sizes import check_host_count
from shardraft.types import Endpoint, HostId
from shardraft_router.endpoints import CERTIFICATES_VARIABLE, local_endpoints, parse_endpoints

if TYPE_CHECKING:
    from shardraft_router import Router

Result = TypeVar("Result")
Decorated = TypeVar("Decorated", bound=Callable[..., Any])

positive_id = click.IntRange(1, 2**32 - 1)
"""The type of a host id or shard id."""


def json_flag(text: str) -> Callable[[Decorated], Decorated]:
    """Declares ``--json`` with this help text. The command receives it as ``as_json``."""
    return click.option("--json", "as_json", is_flag=True, help=text)


json_option = json_flag("Print JSON.")
log_format_option = click.option(
    "--log-format",
    type=click.Choice(["text", "json"]),
    default="text",
    show_default=True,
    help="The format of log lines.",
)
log_level_option = click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"]),
    default="info",
    show_default=True,
    help="The lowest level that is logged.",
)


def endpoint(text: str | Endpoint) -> Endpoint:
    """The type of an option that takes HOST:PORT."""
    try:
        return text if isinstance(text, Endpoint) else parse_endpoint(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def peer(text: str) -> tuple[HostId, Endpoint]:
    """The type of an option that takes ID=HOST:PORT, a voter host and where it listens."""
    number, separator, place = text.partition("=")
    if not separator or not number.isdecimal() or not 0 < int(number) < 2**32:
        raise click.BadParameter(f"{text} is not of the form ID=HOST:PORT, with an ID from 1 to {2**32 - 1}")
    return int(number), endpoint(place)


def host_count(text: str) -> int:
    """The type of ``--hosts``."""
    if not text.isdecimal():
        raise click.BadParameter(f"{text} is not a number")
    check_host_count(int(text))
    return int(text)


def insist_on_assertions(who: str) -> None:
    """Assertions state what must be true for a promise to hold; without them a bug would go on and spoil data."""
    if not __debug__:
        raise click.UsageError(f"{who} needs its assertions: start it without python -O and with PYTHONOPTIMIZE unset")


def parse_endpoint(text: str) -> Endpoint:
    """``HOST:PORT`` as a value; raises ``ValueError`` with what is wrong with it."""
    return Endpoint.of(text)


@attrs.frozen(slots=True)
class Target:
    """The cluster that a command talks to, and how long one call may take."""

    endpoints: tuple[str, ...]
    timeout_seconds: float


def _use_certificates(context: click.Context, _: click.Parameter, folder: str | None) -> None:
    """The option stands in for the variable while the command runs, so that no connection of it can miss them."""
    if folder is not None:
        former = os.environ.get(CERTIFICATES_VARIABLE, "")
        os.environ[CERTIFICATES_VARIABLE] = folder
        context.find_root().call_on_close(lambda: os.environ.update({CERTIFICATES_VARIABLE: former}))


def target_options(command: Decorated) -> Decorated:
    """Add ``--endpoint`` and ``--timeout``; the command receives them as ``target``, a ``Target``."""
    for option in (
        click.option(
            "--certificates",
            type=click.Path(exists=True, file_okay=False),
            expose_value=False,
            callback=_use_certificates,
            metavar="DIR",
            help=f"Use TLS, with the certificates in this directory.  [env: {CERTIFICATES_VARIABLE}]",
        ),
        click.option(
            "--timeout",
            "timeout_seconds",
            type=click.FloatRange(0, 60, min_open=True),
            default=10.0,
            show_default=True,
            metavar="SECONDS",
            help="How long one operation may take, retries included.",
        ),
        click.option(
            "--endpoint",
            "endpoints",
            multiple=True,
            envvar="SHARDRAFT_ENDPOINT",
            metavar="HOST:PORT|URL[,...]",
            help="One or more hosts of the cluster, separated by commas; the others are discovered. "
            "With the URL of a gateway that has --http-tunnel, all connections go through that URL. "
            "[env: SHARDRAFT_ENDPOINT; default: the cluster of shardraft dev]",
        ),
    ):
        command = option(command)
    return command


def target_of(endpoints: tuple[str, ...], timeout_seconds: float) -> Target:
    """The options of ``target_options`` as one value, the local cluster when no endpoint is given."""
    parts = [part for given in endpoints for part in given.removeprefix("shardraft://").split(",") if part.strip()]
    if endpoints and not parts:
        raise click.UsageError("--endpoint names no host")
    try:
        named = parse_endpoints(endpoints) if parts else ()
    except InvalidArgument as error:
        raise click.UsageError(f"--endpoint: {error}") from None
    named = named or local_endpoints()
    if not named:
        raise click.UsageError(
            "which cluster? Give --endpoint HOST:PORT, set SHARDRAFT_ENDPOINT, or start a local one with: shardraft dev"
        )
    return Target(named, timeout_seconds)


def with_router(target: Target, body: Callable[[Router], Awaitable[Result]]) -> Result:
    """Open a router to ``target``, run ``body`` with it, and return what that returns."""
    import trio

    from shardraft.cli.explaining import explain_waiting
    from shardraft_router import open_router

    async def run() -> Result:
        async with open_router(list(target.endpoints), timeout_seconds=target.timeout_seconds) as router:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(explain_waiting, router, target.timeout_seconds)
                result = await body(router)
                nursery.cancel_scope.cancel()
            return result

    try:
        return trio.run(run)
    except BaseExceptionGroup as errors:
        raise leaf_of(errors) from errors  # As itself: who called tells a closed pipe from a bad disk.


def bytes_of(text: str, *, is_base64: bool) -> bytes:
    """A key or value from the command line: the bytes that were typed, whatever the locale takes them for."""
    if not is_base64:
        return os.fsencode(text)
    try:
        return base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError):
        raise click.UsageError(f"not base64: {text}") from None


def standard_output() -> BinaryIO:
    """Standard output for bytes; what was printed before comes first. ``OSError`` when the caller closed it."""
    if sys.stdout is None:
        raise OSError(errno.EBADF, "standard output is closed")
    sys.stdout.flush()
    return sys.stdout.buffer


def print_done(line: str) -> None:
    """Print what was done. It is done also where that cannot be printed, so this is no reason to fail."""
    try:
        print(line, flush=True)
    except OSError as error:
        discard_output()
        if not isinstance(error, BrokenPipeError):
            print(
                f"the operation succeeded, but writing to standard output failed ({error.strerror}): {line}",
                file=sys.stderr,
            )


def json_of(value: object) -> str:
    """``value`` as JSON on one line, with escapes for what standard output may not be able to show."""
    encoding = getattr(sys.stdout, "encoding", None) or ""
    return json.dumps(value, ensure_ascii=not encoding.lower().startswith("utf"))


def print_json(value: object) -> None:
    print(json_of(value))
