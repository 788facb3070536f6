"""OpenTelemetry spans and metrics for the calls of both clients (docs/integrations/opentelemetry.md).

``instrument`` replaces the clients' methods with wrappers, so a program that never calls it runs no code for telemetry.

- ``methods``: the methods that are recorded, and their wrappers.
- ``attributes``: the attributes that describe a call.
- ``recorder``: the span and the duration of one call. Only this module imports OpenTelemetry.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from opentelemetry.metrics import MeterProvider
    from opentelemetry.trace import TracerProvider

__all__ = ["instrument", "uninstrument"]


def instrument(
    *,
    record_keys: bool = False,
    tracer_provider: TracerProvider | None = None,
    meter_provider: MeterProvider | None = None,
) -> None:
    """Record a span and a duration for each call of every router in this process, including those already open.

    Values are never recorded, and keys only with ``record_keys``. The providers default to OpenTelemetry's global ones.
    A second call replaces the options of the first. Raises ``ImportError`` without the extra ``opentelemetry``.

    A span has its method's name, such as ``get``, ``admin.backup`` or ``machine.do``. ``transact`` covers all attempts,
    with their reads and your function, and ``scan`` each wait for a page. ``lock`` covers acquiring a lock or winning
    an election, including the wait, and ``unlock`` the release. ``watch``, ``open_replica``, ``register`` and
    ``machine.open`` cover only the opening of that object; ``follow`` produces a span named ``watch``. Background
    renewals, waits for changes, and a replica's reads from memory are not recorded.

    A span records at most 16 keys, and 256 bytes of each. This function wraps the routers' methods, so it misses a
    method that you saved earlier, as in ``get = router.get``.
    """
    if not isinstance(record_keys, bool):  # The text "false" from a variable must not turn the recording on.
        raise TypeError(f"record_keys must be a bool, not {type(record_keys).__name__}")
    try:
        from shardraft_router.telemetry.recorder import Recorder
    except ImportError as error:
        raise ImportError("instrument() needs OpenTelemetry: install shardraft[opentelemetry]") from error
    from shardraft_router.telemetry.methods import set_recorder

    set_recorder(Recorder(record_keys, tracer_provider, meter_provider))


def uninstrument() -> None:
    """Stop recording calls. It may be called more than once."""
    from shardraft_router.telemetry.methods import set_recorder

    set_recorder(None)
