"""``shardraft.open_host``: a voter or learner that runs as long as the application does."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, Literal, Self, TypeAlias

from shardraft.embedding.attachment import Attachment, HostFailed, describe_failure
from shardraft.embedding.directory import STOP_SECONDS_MAX, Directory, Status
from shardraft.embedding.options import Options
from shardraft.embedding.sharing import SharedAttachment, resume_checks, share
from shardraft.errors import DeadlineExceeded, InvalidArgument, Unavailable
from shardraft.platform.processes import process_exists
from shardraft_router.arguments import Duration, iterator_of, path_of, plain, seconds_of, text_of
from shardraft_router.endpoints import parse_endpoint, parse_endpoints

StrPath: TypeAlias = str | os.PathLike[str]

_POLL_SECONDS: Final = 0.02
_CLOSE_SECONDS: Final = STOP_SECONDS_MAX + 1


def open_host(
    path: StrPath,
    *,
    id: int,  # noqa: A002
    listen: str,
    peers: Mapping[int, str] | None = None,
    join: str | Sequence[str] | None = None,
    parents: str | Sequence[str] | None = None,
    advertise: str | None = None,
    certificates: StrPath | None = None,
    tls: Literal["allow", "prefer", "require"] | None = None,
    insecure: bool = False,
    shards: int = 8,
    partitioning: Literal["hash", "range"] = "hash",
    cluster: str = "shardraft",
    domain: str | None = None,
    leader_priority: int | None = None,
    no_bootstrap: bool = False,
    rejoin_if_empty: bool = False,
    http: str | None = None,
    http_certificates: StrPath | None = None,
    hold_feature_level: int | None = None,
    config: StrPath | None = None,
    start_timeout_seconds: Duration = 60.0,
) -> EmbeddedHost:
    """Return a handle on a host that runs in a separate process, and is shared by all processes that open ``path``.

    Start it with ``with``, ``async with`` or ``start()``.

    Pass exactly one of ``peers`` (the founding voters as ``{id: "HOST:PORT"}``, including this one), ``join`` (hosts of
    a running cluster, to add a voter) and ``parents`` (hosts or learners to follow, for a learner). The other arguments
    are the flags of ``shardraft host``; ``shards``, ``partitioning`` and ``cluster`` apply only with ``peers``.

    Starting waits until the host serves, but not for a majority. It raises ``InvalidArgument`` for options that are
    invalid or differ from the directory's, and ``HostFailed`` with the host's reason if it cannot start.

    The environment variables of ``shardraft host`` are ignored. All processes must pass the same arguments, except
    for ``config``, so keep ``certificates`` outside the directory of your application's release. A new cluster is
    founded once all hosts in ``peers`` run at the same time; until then, each call names the missing host. If the
    process closes all its file descriptors, call ``check`` once afterwards.

    The peers of a voter whose directory was emptied may refuse it only after starting has returned; ``check`` then
    raises the error.
    """
    if [bool(peers), bool(join), bool(parents)].count(True) != 1:
        raise InvalidArgument("open_host needs exactly one of peers (founding voter), join (voter), parents (learner)")
    options: Options = {"kind": "learner" if parents else "voter", "id": id, "listen": _address("listen", listen)}
    if peers:
        if not isinstance(peers, Mapping):
            raise TypeError(f'peers must be a mapping such as {{1: "HOST:PORT"}}, not {type(peers).__name__}')
        options["peers"] = sorted(f"{plain(number)}={_address('peers', address)}" for number, address in peers.items())
        options |= {"shards": shards, "partitioning": partitioning, "cluster": cluster}
    elif join:
        options["join"] = _addresses("join", join)
    elif parents:
        if domain or no_bootstrap or rejoin_if_empty:
            raise InvalidArgument("domain, no_bootstrap and rejoin_if_empty apply only to voters: omit them")
        if leader_priority is not None:
            raise InvalidArgument("leader_priority applies only to voters: omit it")
        options["parents"] = _addresses("parents", parents)
    options |= {"advertise": advertise, "domain": domain, "http": http, "tls": tls, "insecure": insecure}
    options |= {"no_bootstrap": no_bootstrap, "rejoin_if_empty": rejoin_if_empty, "leader_priority": leader_priority}
    options |= {
        "certificates": absolute(certificates, "certificates"),
        "http_certificates": absolute(http_certificates, "http_certificates"),
    }
    options |= {"hold_feature_level": hold_feature_level, "config": absolute(config, "config")}
    return EmbeddedHost(path, options, start_timeout_seconds)


def _address(argument: str, text: str) -> str:
    if not isinstance(text, str):
        raise TypeError(f'{argument}: an address must be a "HOST:PORT" string, not {type(text).__name__}')
    try:
        return str(parse_endpoint(plain(text)))
    except InvalidArgument as error:
        raise InvalidArgument(f"{argument}: {error}") from None


def _addresses(argument: str, given: str | Sequence[str]) -> list[str]:
    texts = [given] if isinstance(given, str) else iterator_of(given, argument)
    try:
        return list(parse_endpoints([text_of(text, f"each address in {argument}") for text in texts]))
    except InvalidArgument as error:
        raise InvalidArgument(f"{argument}: {error}") from None


def _option_of(given: object, argument: str) -> object:
    """Return an option as a value that both ``options.json`` and the host's command line can hold."""
    option = plain(given)
    if isinstance(option, list):
        return [_option_of(each, argument) for each in option]
    if not isinstance(option, str | int | float | None):
        raise TypeError(f"{argument} must be a str, an int or a bool, not {type(given).__name__}")
    if isinstance(option, str) and "\0" in option:
        raise InvalidArgument(f"{argument} must not contain a null character")
    return option


def _expanded(given: StrPath, argument: str) -> Path:
    path = path_of(given, argument)
    if path.startswith("~"):
        raise InvalidArgument(f"{argument}: the home directory in {path!r} is unknown: give an absolute path")
    return Path(path)


def absolute(path: StrPath | None, argument: str) -> str | None:
    """Make ``path`` absolute without resolving symlinks, because certificates are often renewed by replacing a link."""
    return None if path is None else str(_expanded(path, argument).absolute())


class EmbeddedHost:
    """This process's handle on an embedded host. The host stops when the last handle is closed or its process ends."""

    def __init__(self, path: StrPath, options: Options, start_timeout_seconds: Duration) -> None:
        if not path_of(path, "path"):
            raise InvalidArgument("path is empty: name the directory in which the host keeps its data")
        start_timeout_seconds = seconds_of(start_timeout_seconds, "start_timeout_seconds")
        if not start_timeout_seconds > 0:
            raise InvalidArgument(f"start_timeout_seconds must be above 0, not {start_timeout_seconds:g}")
        self._directory = Directory(_expanded(path, "path").resolve())
        self._options = {name: _option_of(option, name) for name, option in options.items()}
        self._start_timeout_seconds = start_timeout_seconds
        self._attachment: Attachment | None = None
        self._shared: SharedAttachment | None = None
        """None while the handle is closed or starting. A starting handle has an attachment of its own."""
        self._is_checked = False

    @property
    def path(self) -> Path:
        """The directory, as an absolute path."""
        return self._directory.path

    @property
    def endpoint(self) -> str:
        """The "HOST:PORT" at which this machine reaches the host, for ``open_router``."""
        return self._reattached().endpoint

    @property
    def pid(self) -> int | None:
        """The host's process id, which changes at each restart. None while it is not serving."""
        status = self._read_status()
        return status.pid if status.state == "running" and status.pid and process_exists(status.pid) else None

    def check(self) -> None:
        """Raise ``HostFailed`` if the host has stopped and will not be restarted, as after a disk failure.

        It is also raised if the directory was moved, replaced or deleted.

        If the host and its supervisor were both killed, this starts them again without waiting for the host. In a
        forked child that has closed its descriptors, it opens the directory again.
        """
        attachment = self._reattached()
        if self._is_checked:
            resume_checks()
        attachment.check()

    def start(self) -> Self:
        """Start the host, or share the running one, until ``close`` or the end of this process."""
        self._attach(is_checked=True)
        return self

    def _attach(self, *, is_checked: bool) -> SharedAttachment:
        attachment = self._new_attachment()
        try:
            if not _poll(attachment.try_attach, self._start_timeout_seconds):
                raise self._timeout_error()
            return self._share(attachment, is_checked=is_checked)
        except BaseException:
            self.close()
            raise

    def _share(self, attachment: Attachment, *, is_checked: bool) -> SharedAttachment:
        shared = share(attachment, self, is_checked=is_checked)
        self._shared, self._attachment, self._is_checked = shared, shared.attachment, is_checked
        return shared

    def _leave(self) -> Attachment | None:
        """Mark this handle as closed, and return its attachment unless another handle uses it."""
        attachment, shared, self._attachment, self._shared = self._attachment, self._shared, None, None
        return attachment if shared is None or shared.remove(self, is_checked=self._is_checked) else None

    def close(self) -> None:
        """Stop using the host. If this is the last handle, wait until the host has stopped.

        Closing twice does nothing.
        """
        if (attachment := self._leave()) is not None:
            release(attachment)

    async def aclose(self) -> None:
        """The asynchronous form of ``close``, for trio and asyncio."""
        import anyio

        if (attachment := self._leave()) is not None:
            attachment.detach()
            try:
                with anyio.CancelScope(shield=True):
                    await _poll_async(attachment.is_released, _CLOSE_SECONDS)
            finally:
                attachment.close()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._explain(error)
        self.close()

    async def __aenter__(self) -> Self:
        attachment = self._new_attachment()
        try:
            if not await _poll_async(attachment.try_attach, self._start_timeout_seconds):
                raise self._timeout_error()
            self._share(attachment, is_checked=True)
        except BaseException:
            await self.aclose()
            raise
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._explain(error)
        await self.aclose()

    def __repr__(self) -> str:
        return f"<EmbeddedHost in {self.path}>"

    def _attached(self) -> Attachment:
        if self._attachment is None:
            raise RuntimeError(f"the host in {self.path} is not open: use `with`, `async with` or start()")
        return self._attachment

    def _reattached(self) -> Attachment:
        attachment = self._attached()
        if attachment.is_lost() and not _poll(attachment.try_attach, self._start_timeout_seconds):
            raise self._timeout_error()
        return attachment

    def _new_attachment(self) -> Attachment:
        if self._attachment is not None:
            raise RuntimeError(f"this handle on {self.path} is already open: call open_host or open_local for another")
        self._attachment = Attachment(self.path, self._options)
        return self._attachment

    def _read_status(self) -> Status:
        return (self._attachment or self._directory).read_status()

    def _timeout_error(self) -> HostFailed:
        reason = self._read_status().reason
        return HostFailed(
            f"the host in {self.path} did not start within start_timeout_seconds={self._start_timeout_seconds:g}"
            f"{f'; its last message: {reason}' if reason else ''} (see {self._directory.log})"
        )

    def _explain(self, error: BaseException | None) -> None:
        """Add the host's failure reason to a router's error, which can only report that the host is unreachable."""
        if isinstance(error, Unavailable | DeadlineExceeded) and not isinstance(error, HostFailed):
            status = self._read_status()
            if status.state in ("failed", "invalid"):
                error.add_note(f"the host in {self.path} failed: {describe_failure(status, self._options)}")


def release(attachment: Attachment) -> None:
    """Detach, and wait until the host has stopped unless it has other users."""
    attachment.detach()
    try:
        _poll(attachment.is_released, _CLOSE_SECONDS)
    finally:
        attachment.close()


def _poll(step: Callable[[], bool], seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    while not (is_done := step()) and time.monotonic() < deadline:
        time.sleep(_POLL_SECONDS)
    return is_done


async def _poll_async(step: Callable[[], bool], seconds: float) -> bool:
    import anyio.to_thread  # Imported late, because a blocking program never needs it.

    deadline = time.monotonic() + seconds
    while not (is_done := await anyio.to_thread.run_sync(step)) and time.monotonic() < deadline:
        await anyio.sleep(_POLL_SECONDS)
    return is_done
