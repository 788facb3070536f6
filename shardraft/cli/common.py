"""Code shared by several commands: parameter types, the options that select a cluster, and input and output."""

from __future__ import annotations

import base64
import binascii
import errno
import json
import os
import sys
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, BinaryIO, Literal, TypeVar

import attrs
import click

from shardraft.cli.failures import discard_output, most_severe
from shardraft.cli.paths import UserPath
from shardraft.errors import InvalidArgument
from shardraft.local.sizes import check_host_count
from shardraft.types import Endpoint, HostId, shown_address
from shardraft_router.endpoints import CERTIFICATES_VARIABLE, default_endpoints, local_endpoints, parse_endpoints

if TYPE_CHECKING:
    from shardraft.shards.shard_map import ShardMap
    from shardraft_router import Router, blocking

Result = TypeVar("Result")
Decorated = TypeVar("Decorated", bound=Callable[..., Any])

positive_id = click.IntRange(1, 2**32 - 1)
"""The click type of a host id or shard id."""


def json_flag(text: str) -> Callable[[Decorated], Decorated]:
    """Return a decorator that adds ``--json`` with this help text. The command receives the flag as ``as_json``."""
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
    """Parse the value of an option that takes HOST:PORT."""
    try:
        return text if isinstance(text, Endpoint) else parse_endpoint(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def peer(text: str) -> tuple[HostId, Endpoint]:
    """Parse ID=HOST:PORT into the id and address of a voter host."""
    number, separator, address = text.partition("=")
    if not separator or not number.isdecimal() or not 0 < int(number) < 2**32:
        shown = f"{number}={shown_address(address)}" if number.isdecimal() and separator else shown_address(text)
        raise click.BadParameter(f"{shown} is not of the form ID=HOST:PORT, with an ID from 1 to {2**32 - 1}")
    return int(number), endpoint(address)


def host_count(text: str) -> int:
    """Parse and validate the value of ``--hosts``."""
    if not text.isdecimal():
        raise click.BadParameter(f"{text} is not a number")
    check_host_count(int(text))
    return int(text)


def require_assertions(who: str) -> None:
    """Raise ``click.UsageError`` if assertions are disabled, as with ``python -O``.

    Assertions check the invariants that the guarantees depend on. Without them, a bug could go unnoticed and corrupt
    data.
    """
    if not __debug__:
        raise click.UsageError(f"{who} needs its assertions: start it without python -O and with PYTHONOPTIMIZE unset")


def parse_endpoint(text: str) -> Endpoint:
    """Parse ``HOST:PORT``. Raises ``ValueError`` with the reason if it is invalid."""
    return Endpoint.of(text)


@attrs.frozen(slots=True)
class Target:
    """The cluster that a command connects to, and the timeout of each call."""

    endpoints: tuple[str, ...]
    timeout_seconds: float
    has_default_timeout: bool = False
    """Only an explicit ``--timeout`` shortens a backup's wait after a broken connection."""


def _use_certificates(context: click.Context, _: click.Parameter, folder: str | None) -> None:
    """Apply ``--certificates`` by setting its environment variable until the command ends.

    Routers read that variable by default, so every connection of the command uses the certificates.
    """
    if folder is not None:
        former = os.environ.get(CERTIFICATES_VARIABLE, "")
        os.environ[CERTIFICATES_VARIABLE] = folder
        context.find_root().call_on_close(lambda: os.environ.update({CERTIFICATES_VARIABLE: former}))


def target_options(command: Decorated) -> Decorated:
    """Add ``--endpoint``, ``--timeout`` and ``--certificates`` to a command.

    The command receives ``endpoints`` and ``timeout_seconds``, which ``target_of`` turns into a ``Target``.
    """
    for option in (
        click.option(
            "--certificates",
            type=UserPath(exists=True, file_okay=False),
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
            "[env: SHARDRAFT_ENDPOINT; default: the file endpoints in --certificates, or the cluster of shardraft dev]",
        ),
    ):
        command = option(command)
    return command


def target_of(endpoints: tuple[str, ...], timeout_seconds: float) -> Target:
    """Build a ``Target`` from the values of ``target_options``. Without endpoints, it has the default ones."""
    parts = [part for given in endpoints for part in given.removeprefix("shardraft://").split(",") if part.strip()]
    if endpoints and not parts:
        raise click.UsageError("--endpoint names no host")
    try:
        named = parse_endpoints(endpoints) if parts else ()
    except InvalidArgument as error:
        raise click.UsageError(f"--endpoint: {error}") from None
    named = named or default_endpoints()
    if not named:
        raise click.UsageError(
            "which cluster? Give --endpoint HOST:PORT, set SHARDRAFT_ENDPOINT, or start a local one with: shardraft dev"
        )
    source = click.get_current_context().get_parameter_source("timeout_seconds")
    return Target(named, timeout_seconds, source is click.core.ParameterSource.DEFAULT)


def is_dev_cluster(target: Target, shard_map: ShardMap | None) -> bool:
    """Returns whether ``target`` is the cluster in the default data directory of ``shardraft dev``.

    Another cluster may listen on a port that a stopped dev cluster once used, so a known shard map must match too.
    """
    local = set(local_endpoints())
    addresses = local if shard_map is None else {each.endpoint for each in shard_map.hosts}
    return set(target.endpoints) <= local and addresses == local


def with_router(
    target: Target,
    body: Callable[[Router], Awaitable[Result]],
    *,
    awaits: Literal["quorum", "host", "nothing"] = "quorum",
    is_administrative: bool = True,
    backend: Literal["trio", "asyncio"] = "trio",
) -> Result:
    """Open a router to ``target``, run ``body`` with it, and return the result of ``body``.

    ``awaits`` is what ``body`` keeps retrying for. While that is missing, the cause is printed on standard error.
    An administrative command may use the connections that hosts reserve. A ``body`` that does not need trio starts
    sooner on asyncio, which pycapnp imports anyway.
    """
    import anyio

    from shardraft.cli.explaining import explain_waiting
    from shardraft.wire.hello import Purpose
    from shardraft_router import open_router

    async def run() -> Result:
        async with open_router(list(target.endpoints), timeout_seconds=target.timeout_seconds) as router:
            if is_administrative:
                router._driver.purpose = Purpose.COMMAND
            async with anyio.create_task_group() as tasks:
                if awaits != "nothing":
                    tasks.start_soon(explain_waiting, router, target.timeout_seconds, awaits == "quorum")
                result = await body(router)
                tasks.cancel_scope.cancel()
            return result

    try:
        return anyio.run(run, backend=backend)
    except BaseExceptionGroup as errors:
        # Unwrap the group, so that callers can distinguish a closed pipe from a disk error by the exception's type.
        raise most_severe(errors) from errors


def blocking_router(target: Target) -> AbstractContextManager[blocking.Router]:
    """Open a blocking router to ``target``, for a ``with`` block. It starts much faster than ``with_router``.

    While a call waits for a quorum, the cause is printed on standard error.
    """
    from shardraft.cli.explaining import closing_and_explaining
    from shardraft_router.blocking import open_router

    router = open_router(list(target.endpoints), timeout_seconds=target.timeout_seconds)
    return closing_and_explaining(router, target.timeout_seconds)


def administrative_router(target: Target) -> blocking.Router:
    """Open a blocking router to ``target`` that may use the connections that hosts reserve for commands."""
    from shardraft.wire.hello import Purpose
    from shardraft_router.blocking import open_router

    options: dict[str, Any] = {} if target.has_default_timeout else {"timeout_seconds": target.timeout_seconds}
    router = open_router(target.endpoints, **options)
    driver, _ = router._find()
    driver.purpose = Purpose.COMMAND
    return router


def cluster_of(router: blocking.Router) -> tuple[ShardMap, bytes]:
    """Return the shard map and the founding id of the cluster. Every client's certificate allows this."""
    router.value_bytes_max()  # This call waits for the shard map.
    core = router._find()[0].core
    assert core.shard_map is not None
    return core.shard_map, core.founding_id


def bytes_of(text: str, *, is_base64: bool) -> bytes:
    """Return the bytes of a key or value from the command line: exactly as typed in any locale, or base64-decoded."""
    if not is_base64:
        return os.fsencode(text)
    try:
        return base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError):
        raise click.UsageError("an argument is not base64, which --base64 requires of every key and value") from None


def standard_output() -> BinaryIO:
    """Flush pending text and return the binary standard output. Raises ``OSError`` if standard output is closed."""
    if sys.stdout is None:
        raise OSError(errno.EBADF, "standard output is closed")
    sys.stdout.flush()
    return sys.stdout.buffer


def print_done(line: str) -> None:
    """Print the result of an operation that has succeeded.

    A failure to print is not raised, because the exit code must still show that the operation succeeded.
    """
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
    """Return ``value`` as one line of JSON. Non-ASCII characters are escaped unless standard output is Unicode."""
    encoding = getattr(sys.stdout, "encoding", None) or ""
    return json.dumps(value, ensure_ascii=not encoding.lower().startswith("utf"))


def print_json(value: object) -> None:
    print(json_of(value))
