"""The pytest plugin, which is there wherever shardraft is installed."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from shardraft import testing
from shardraft_router import endpoints


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests() -> None:
    endpoints.is_collecting_tests = True


def pytest_collection_finish() -> None:
    endpoints.is_collecting_tests = False


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "shardraft(**arguments): what the fixture shardraft_cluster is made with")


@pytest.fixture
def shardraft_cluster(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[testing.BlockingCluster]:
    """An empty cluster for this test alone, which ``open_router()`` and commands find by themselves.

    Routers that were opened without endpoints, such as module globals, use it too until the test ends.
    ``@pytest.mark.shardraft(hosts=1)`` takes the arguments of ``shardraft.testing.cluster``.
    """
    from shardraft_router.environment import switch_routers  # Every pytest run loads this plugin, so it imports little.

    marker = request.node.get_closest_marker("shardraft")
    with testing.cluster(**(marker.kwargs if marker else {})) as cluster:
        previous = {name: os.environ.get(name, "") for name in ("SHARDRAFT_ENDPOINT", "SHARDRAFT_CERTIFICATES")}
        monkeypatch.setenv("SHARDRAFT_ENDPOINT", cluster.endpoint)
        monkeypatch.setenv("SHARDRAFT_CERTIFICATES", str(cluster.certificates or ""))
        saved = switch_routers({})
        yield cluster
        for name, value in previous.items():  # ``monkeypatch`` restores them only after this fixture.
            monkeypatch.setenv(name, value)
        switch_routers(saved)
