"""Handlers of log records and warnings may use the client, because it holds no lock while it calls them."""

import logging
import threading
import warnings
from contextlib import contextmanager

import pytest

from shardraft import open_local
from shardraft.embedding.deferred_log import deferring_warnings, warn
from shardraft_router import Unavailable
from shardraft_router.adapters.outages import Outage
from tests.embedding.processes import kill_host_and_supervisor
from tests.eventually import eventually


@contextmanager
def handled_by(action):
    """Run ``action`` in another thread for each log record, and yield a list of whether it finished meanwhile."""
    finished = []

    class Handler(logging.Handler):
        def handle(self, record):
            if record.name == "shardraft" or record.levelno >= logging.ERROR:
                thread = threading.Thread(target=action, daemon=True)
                thread.start()
                thread.join(60)
                finished.append(not thread.is_alive())

    logging.getLogger().addHandler(handler := Handler())
    try:
        yield finished
    finally:
        logging.getLogger().removeHandler(handler)


def test_an_outage_is_active_and_unlocked_when_it_is_logged():
    outage, answered, states = Outage(), threading.Event(), []

    def fail():
        states.append(outage.is_active)
        outage.failed("get", Unavailable("get failed"), answered.wait)

    with handled_by(fail) as finished:
        fail()
    answered.set()
    assert (finished, states) == ([True], [False, True])


@pytest.mark.filterwarnings("always")
def test_a_handler_of_warnings_may_use_the_router(router, monkeypatch, tmp_path):
    shown = []
    monkeypatch.setattr(logging.getLogger(), "handlers", [])
    monkeypatch.setattr(warnings, "showwarning", lambda _, kind, path, *__: shown.append((kind, path, router.get("?"))))
    (tmp_path / "cache").write_bytes(b"corrupt")
    with router.open_replica("prefix/", cache_file=tmp_path / "cache"):
        eventually(lambda: RuntimeWarning in [kind for kind, *_ in shown])


@pytest.mark.slow
def test_a_log_handler_may_use_a_local_store_that_starts_or_restarts(tmp_path):
    path, invalid = tmp_path / "data", tmp_path / "invalid.toml"
    invalid.write_text("invalid")
    store = open_local(path, config=invalid, timeout_seconds=60)
    with open_local(path), handled_by(lambda: store.add("warnings")) as finished, store:
        assert finished == [True]
        kill_host_and_supervisor(path)
        eventually(lambda: store.get("warnings") == b"2")
    assert finished == [True, True]


def test_greenlets_that_share_a_thread_defer_their_warnings_separately(monkeypatch, caplog):
    """The test switches between two greenlets by hand. As with gevent's late patch, only ``get_ident`` differs."""

    def resume(greenlet):
        with monkeypatch.context() as patch:
            patch.setattr(threading, "get_ident", lambda: id(greenlet))
            next(greenlet, None)

    def start_store(name):
        with deferring_warnings():
            yield
            warn(name)
            yield

    first, second = start_store("first"), start_store("second")
    for greenlet in (first, second, first, second):
        resume(greenlet)
    assert not caplog.messages
    resume(first)
    assert caplog.messages == ["first"]
    resume(second)
    warn("later")
    assert caplog.messages == ["first", "second", "later"]
