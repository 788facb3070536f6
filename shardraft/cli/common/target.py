"""The options that select a cluster, and opening a router to it."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, Literal, TypeVar

import attrs
import click

from shardraft.cli.common.failures import most_severe
from shardraft.cli.common.parameters import Decorated
from shardraft.cli.common.paths import UserPath
from shardraft.errors import InvalidArgument
from shardraft_router.endpoints import CERTIFICATES_VARIABLE, default_endpoints, local_endpoints, parse_endpoints

if TYPE_CHECKING:
    from shardraft.shards.shard_map import ShardMap
    from shardraft_router import Router, blocking

Result = TypeVar("Result")


def require_assertions(who: str) -> None:
    """Raise ``click.UsageError`` if assertions are disabled, as with ``python -O``.

    Assertions check the invariants that the guarantees depend on. Without them, a bug could go unnoticed and corrupt
    data.
    """
    if not __debug__:
        raise click.UsageError(f"{who} needs its assertions: start it without python -O and with PYTHONOPTIMIZE unset")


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

    from shardraft.cli.common.explaining import explain_waiting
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
    from shardraft.cli.common.explaining import closing_and_explaining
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
