"""Describes a call with the attributes of OpenTelemetry's semantic conventions for database clients.

The arguments have not been checked yet. So these functions accept any object, and consume no iterator.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import islice
from typing import Any, Final, NamedTuple, TypeAlias

from shardraft.errors import ShardraftError
from shardraft.reporting import shown
from shardraft.tunnel.urls import HOST_PLACEHOLDER
from shardraft_router.runtime.dialing import address_of

Attributes: TypeAlias = dict[str, str | int]

KEYS_RECORDED_MAX: Final = 16
KEY_BYTES_RECORDED_MAX: Final = 256


class Invocation(NamedTuple):
    """One call of a recorded method."""

    operation: str
    receiver: Any
    parameter: str
    """The name of the method's first parameter. No other argument is examined, because it might be a value."""
    argument: object


def common_attributes(call: Invocation) -> Attributes:
    """Return the attributes of both the span and the metric."""
    server = _server_attributes(_endpoints_of(call.receiver))
    return {"db.system.name": "shardraft", "db.operation.name": call.operation, **server}


def span_attributes(call: Invocation, *, record_keys: bool) -> Attributes:
    """Return the attributes that have too many distinct values for a metric."""
    attributes: Attributes = {}
    argument = call.argument
    keys: list[object] = []
    if call.parameter in ("key", "prefix", "lock"):
        keys = [argument]
    elif call.operation in ("lock", "unlock"):
        keys = [call.receiver._lock]
    elif call.operation == "scan":
        keys = [call.receiver._keys.start]
    elif call.parameter in ("keys", "items", "writes") and isinstance(argument, list | tuple | set | frozenset | dict):
        if len(argument) > 1:  # By the conventions, a single operation is not a batch.
            attributes["db.operation.batch.size"] = len(argument)
        keys = list(islice(argument, KEYS_RECORDED_MAX))
        if call.parameter != "keys" and not isinstance(argument, dict):
            keys = [getattr(write, "key", None) for write in keys]
    if record_keys and (texts := [_text_of(key) for key in keys if isinstance(key, str | bytes) and key]):
        attributes["db.query.text"] = " ".join([call.operation, *texts])
    return attributes


def error_attributes(error: BaseException) -> Attributes:
    """Return the kind of ``error``. Its message is left out, because it may quote a key or a value."""
    attributes: Attributes = {"error.type": type(error).__qualname__}
    if isinstance(error, ShardraftError):
        attributes["db.response.status_code"] = error.code.name
    return attributes


def _text_of(key: str | bytes) -> str:
    data = key.encode(errors="backslashreplace") if isinstance(key, str) else key
    return shown(data[:KEY_BYTES_RECORDED_MAX])


def _endpoints_of(receiver: Any) -> tuple[str, ...]:
    # Reading ``_driver`` of a global router would connect it, so its settings come first.
    receiver = getattr(receiver, "_router", receiver)
    owner = getattr(receiver, "_opened", None) or getattr(receiver, "_drivers", None)
    return tuple((receiver._driver if owner is None else owner.settings).endpoints)


@lru_cache(maxsize=64)
def _server_attributes(endpoints: tuple[str, ...]) -> Attributes:
    """Name the cluster by its first endpoint, because one call may involve several hosts."""
    for endpoint in endpoints:
        if HOST_PLACEHOLDER not in endpoint:
            address = address_of(endpoint)
            return {"server.address": address.host, "server.port": address.port}
    return {}
