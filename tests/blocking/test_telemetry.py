"""With OpenTelemetry on, each call of either client has one span and one duration, and neither has a value."""

import subprocess
import sys

import anyio
import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode

import shardraft_router
from shardraft_router import Conflict, Put, blocking, command
from shardraft_router.blocking import handover
from shardraft_router.lock import renew_detached
from shardraft_router.telemetry import instrument, uninstrument
from shardraft_router.telemetry.attributes import KEY_BYTES_RECORDED_MAX, KEYS_RECORDED_MAX
from tests.blocking.test_router import driver_of
from tests.eventually import eventually


class Telemetry:
    def __init__(self):
        self.exporter, self.reader = InMemorySpanExporter(), InMemoryMetricReader()
        self.tracers = TracerProvider(shutdown_on_exit=False)
        self.tracers.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.meters = MeterProvider([self.reader], shutdown_on_exit=False)
        self.spans = self.exporter.get_finished_spans

    def start(self, **options):
        instrument(tracer_provider=self.tracers, meter_provider=self.meters, **options)

    def names(self):
        return " ".join(span.name for span in self.spans())

    def metric(self):
        (metric,) = self.reader.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics
        return metric

    def exported(self):
        return "".join(each.to_json() for each in (*self.spans(), self.metric()))


class Tally:
    def __init__(self):
        self.total = 0

    @command
    def bump(self):
        self.total += 1


@pytest.fixture
def telemetry(monkeypatch):
    monkeypatch.delenv("OTEL_SDK_DISABLED", raising=False)
    recorded = Telemetry()
    recorded.start()
    yield recorded
    uninstrument()


def test_a_call_has_a_span_and_a_duration_by_the_conventions(cluster, router, telemetry):
    with telemetry.tracers.get_tracer("test").start_as_current_span("request"):
        router.put_many({"a": b"1", "b": b"2"})
    span, parent = telemetry.spans()
    assert (span.kind, span.parent, span.status.status_code) == (SpanKind.CLIENT, parent.context, StatusCode.UNSET)
    host, port = cluster.endpoint.split(":")
    common = {
        "db.system.name": "shardraft",
        "db.operation.name": "put_many",
        "server.address": host,
        "server.port": int(port),
    }
    assert span.attributes == common | {"db.operation.batch.size": 2}
    metric = telemetry.metric()
    (point,) = metric.data.data_points
    assert (metric.name, metric.unit, point.count, point.attributes) == ("db.client.operation.duration", "s", 1, common)
    assert point.explicit_bounds[0] == 0.001


def test_each_blocking_call_is_recorded_once(router, telemetry):
    router.bucket("{once}/").put("a", 1)
    router.children("{once}/")
    router.scan_page(prefix="{once}/")
    list(router.scan(prefix="{once}/"))
    router.transact(lambda _: router.get("a"))
    router.admin.addresses()
    assert telemetry.names() == "put children scan_page scan get transact admin.addresses"
    telemetry.exporter.clear()
    with router.lock("once") as lease:
        lease.put("a", b"1")
        lease.transact(lambda transaction: transaction.put("a", b"2"))
    with (
        router.watch(key="a"),
        router.open_replica("a"),
        router.register("r", b""),
        router.machine("m", Tally) as tally,
    ):
        tally.do(Tally.bump)
    assert telemetry.names() == "lock put transact unlock watch open_replica register machine.open machine.do"


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_each_async_call_is_recorded_once_even_if_it_is_cancelled(cluster, telemetry, backend):
    async def main():
        router = shardraft_router.open_router(cluster.endpoints, timeout_seconds=60)
        async with router, router.lock(backend):
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(router.put, "a", b"1")
                tasks.start_soon(router.put, "b", b"1")
            await router.transact(lambda _: router.children("a"))
            with anyio.move_on_after(0):
                await router.get("a")

    anyio.run(main, backend=backend)
    assert telemetry.names() == "lock put put children transact get unlock"
    assert telemetry.spans()[-2].attributes["error.type"].startswith("Cancelled")


@pytest.mark.skipif(not handover.IS_ATOMIC, reason="only the compiled build has a fast path")
def test_a_call_on_the_fast_path_is_recorded(router, telemetry, monkeypatch):
    driver, ordinary = driver_of(router), []
    run = driver.run
    monkeypatch.setattr(driver, "run", lambda *arguments, **named: ordinary.append(1) or run(*arguments, **named))

    def takes_the_fast_path():
        ordinary.clear()
        telemetry.exporter.clear()
        router.get("a")
        return not ordinary

    eventually(takes_the_fast_path)
    assert telemetry.names() == "get"


@pytest.mark.parametrize("record_keys", [False, True])
def test_values_are_never_recorded_and_keys_only_on_request(router, telemetry, record_keys):
    telemetry.start(record_keys=record_keys)
    router.put(value=b"secret", key="private")
    router.batch([Put("private", b"secret")])
    with pytest.raises(TypeError):
        router.put_many(["private", b"secret"])
    with pytest.raises(ValueError, match="secret"):
        router.transact(lambda transaction: int(transaction.get("private")))
    with pytest.raises(Conflict):
        router.put("private", b"secret", if_absent=True)
    failed = telemetry.spans()[-1]
    assert failed.status.status_code is StatusCode.ERROR
    assert (failed.attributes["error.type"], failed.attributes["db.response.status_code"]) == ("Conflict", "CONFLICT")
    assert "secret" not in telemetry.exported()
    assert telemetry.exported().count("private") == (3 if record_keys else 0)


def test_recorded_keys_are_limited_and_an_iterator_is_not_consumed(router, telemetry):
    telemetry.start(record_keys=True)
    keys = ["k" * (KEY_BYTES_RECORDED_MAX + number) for number in range(KEYS_RECORDED_MAX + 1)]
    router.put_many(dict.fromkeys(keys, b""))
    assert telemetry.spans()[0].attributes["db.query.text"].split() == ["put_many", *[keys[0]] * KEYS_RECORDED_MAX]
    assert len(router.get_many(iter(keys))) == len(keys)
    with pytest.raises(TypeError, match="record_keys"):
        telemetry.start(record_keys="false")


def test_a_gateways_renewal_of_a_lock_is_recorded(cluster, telemetry):
    async def main():
        async with shardraft_router.open_router(cluster.endpoints, timeout_seconds=60) as router:
            key, fencing = await router.lock("renewed", ttl_seconds=600).acquire_detached()
            await renew_detached(router.lock("renewed"), key, fencing)

    anyio.run(main)
    assert telemetry.names() == "lock keep"


def test_an_awaited_blocking_call_is_still_refused_before_it_is_sent(router, telemetry):
    async def main():
        await router.put("awaited", b"1")

    with pytest.raises(TypeError, match="remove `await`"):
        main().send(None)
    assert (telemetry.names(), router.get("awaited")) == ("", None)


def test_uninstrument_restores_the_methods(router):
    before, recorded = dict(vars(blocking.Router)), Telemetry()
    recorded.start()
    kept = router.get
    uninstrument()
    kept("a")
    assert (dict(vars(blocking.Router)), recorded.names()) == (before, "")


@pytest.mark.slow
def test_the_clients_import_no_telemetry_and_a_missing_extra_is_named():
    program = """
import sys, shardraft_router.blocking, shardraft_router.shared_router
assert not [name for name in sys.modules if "telemetry" in name]
sys.modules["opentelemetry"] = None
from shardraft_router.telemetry import instrument
instrument()
"""
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert ran.stderr.endswith("install shardraft[opentelemetry]\n")
