"""The pytest plugin, which is there wherever shardraft is installed."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from shardraft import testing


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "shardraft(**arguments): what the fixture shardraft_cluster is made with")


@pytest.fixture
def shardraft_cluster(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[testing.BlockingCluster]:
    """An empty cluster for this test alone, which ``open_router()`` and commands find by themselves.

    ``@pytest.mark.shardraft(hosts=1)`` takes the arguments of ``shardraft.testing.cluster``.
    """
    marker = request.node.get_closest_marker("shardraft")
    with testing.cluster(**(marker.kwargs if marker else {})) as cluster:
        monkeypatch.setenv("SHARDRAFT_ENDPOINT", cluster.endpoint)
        monkeypatch.setenv("SHARDRAFT_CERTIFICATES", str(cluster.certificates or ""))
        yield cluster
