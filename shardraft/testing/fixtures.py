"""The pytest plugin. pytest loads it automatically wherever shardraft is installed."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest

from shardraft import testing
from shardraft_router import endpoints

_STARTED = "_shardraft_cluster"
"""The name of the attribute in which a test item stores its cluster.

pytest 6 has no ``Item.stash``, and using it would break every run of that version.
"""


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests() -> None:
    endpoints.is_collecting_tests = True


def pytest_collection_finish(session: pytest.Session) -> None:
    endpoints.is_collecting_tests = False
    wider = {
        definition
        for item in filter(_uses_cluster_fixture, session.items)
        for definitions in _fixtures_of(item).values()
        for definition in definitions
        if definition.scope != "function"
    }
    if wider:
        # Imported late, because it imports the whole client library.
        from shardraft.testing.wider_fixtures import WiderFixtureGuard

        session.config.pluginmanager.register(WiderFixtureGuard(wider))


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "shardraft(**arguments): what the fixture shardraft_cluster is made with")


@pytest.fixture
def shardraft_cluster(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[testing.BlockingCluster]:
    """An empty cluster for this test alone, which ``open_router()`` and the ``shardraft`` commands use by default.

    Routers that were opened without endpoints, such as module globals, use it too until the test ends.
    ``@pytest.mark.shardraft(hosts=1)`` takes the arguments of ``shardraft.testing.cluster``.

    A shared router closes its connections when it switches to a test's cluster, and again when it switches back. So its
    locks, watches and registrations do not last from one test to the next.
    """
    with ExitStack() as stack:
        cluster = getattr(request.node, _STARTED, None) or stack.enter_context(_cluster_for(request))
        # An earlier fixture may have changed the environment since the cluster started.
        if any(os.environ.get(name) != value for name, value in _environment_of(cluster).items()):
            stack.enter_context(_routers_using(cluster, monkeypatch))
        yield cluster


@pytest.fixture(autouse=True)
def _shardraft_cluster_first(request: pytest.FixtureRequest) -> Iterator[None]:
    """Start the cluster before the test's other fixtures, which would otherwise clear or fill the real cluster."""
    if not _uses_cluster_fixture(request.node):
        yield
        return
    monkeypatch = request.getfixturevalue("monkeypatch")
    with _cluster_for(request) as cluster, _routers_using(cluster, monkeypatch):
        setattr(request.node, _STARTED, cluster)
        yield
        delattr(request.node, _STARTED)


def _fixtures_of(item: pytest.Item) -> Mapping[str, Sequence[Any]]:
    """Return the definitions of a test's fixtures by name. pytest has no public interface for this."""
    info = getattr(item, "_fixtureinfo", None)
    return {} if info is None else info.name2fixturedefs


def _uses_cluster_fixture(item: pytest.Item) -> bool:
    definitions = _fixtures_of(item).get("shardraft_cluster")
    # A project may override the fixture with its own.
    return bool(definitions and definitions[-1].func.__module__ == __name__)


@contextmanager
def _cluster_for(request: pytest.FixtureRequest) -> Iterator[testing.BlockingCluster]:
    marker = request.node.get_closest_marker("shardraft")
    with testing.cluster(**(marker.kwargs if marker else {})) as cluster:
        yield cluster


def _environment_of(cluster: testing.BlockingCluster) -> dict[str, str]:
    return {"SHARDRAFT_ENDPOINT": cluster.endpoint, "SHARDRAFT_CERTIFICATES": str(cluster.certificates or "")}


@contextmanager
def _routers_using(cluster: testing.BlockingCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    # Imported late, because every pytest run loads this plugin.
    from shardraft_router.environment import switch_routers

    environment = _environment_of(cluster)
    previous = {name: os.environ.get(name, "") for name in environment}
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    saved = switch_routers({})
    yield
    # Restore the variables now, because ``monkeypatch`` would do so only after this fixture ends.
    for name, value in previous.items():
        monkeypatch.setenv(name, value)
    switch_routers(saved)
