"""Reports the span and the duration of a call to OpenTelemetry."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from opentelemetry import context, metrics, trace

from shardraft import __version__
from shardraft_router.telemetry.attributes import Invocation, common_attributes, error_attributes, span_attributes

_BUCKET_SECONDS: Final = (0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1, 5, 10)
"""The boundaries that the semantic conventions advise for the histogram."""
_IN_CALL: Final = context.create_key("shardraft call")
"""Set during a recorded call, so that the methods with which it is implemented are not recorded too."""


class Recorder:
    """The tracer, the histogram and the options of one call of ``instrument``."""

    def __init__(
        self, record_keys: bool, tracers: trace.TracerProvider | None, meters: metrics.MeterProvider | None
    ) -> None:
        self._record_keys = record_keys
        self._tracer = trace.get_tracer("shardraft", __version__, tracers)
        self._durations = metrics.get_meter("shardraft", __version__, meters).create_histogram(
            "db.client.operation.duration",
            unit="s",
            description="The duration of a router's calls, including retries.",
            explicit_bucket_boundaries_advisory=_BUCKET_SECONDS,
        )

    @contextmanager
    def record(self, call: Invocation) -> Iterator[None]:
        """Record the block as ``call``."""
        if context.get_value(_IN_CALL):
            yield
            return
        common = common_attributes(call)
        attributes = common | span_attributes(call, record_keys=self._record_keys)
        span = self._tracer.start_span(call.operation, kind=trace.SpanKind.CLIENT, attributes=attributes)
        # A transaction runs the program's function, whose own calls become child spans.
        inner = context.set_value(_IN_CALL, call.operation != "transact", trace.set_span_in_context(span))
        token, started = context.attach(inner), time.perf_counter()
        is_collected = False
        try:
            yield
        except GeneratorExit:
            is_collected = True  # The garbage collector closes the coroutine, in the context of some other code.
            raise
        except BaseException as error:
            common |= error_attributes(error)
            span.set_attributes(common)
            span.set_status(trace.StatusCode.ERROR)
            raise
        finally:
            if not is_collected:
                self._durations.record(time.perf_counter() - started, common)
                context.detach(token)
                span.end()
