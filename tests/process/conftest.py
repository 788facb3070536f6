"""The cluster that the tests of bad input share. Each test must leave it usable for the others."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.process.attack import cluster_to_attack
from tests.process.cluster import ProcessCluster


@pytest.fixture(scope="session")
def attacked(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    with cluster_to_attack(tmp_path_factory.mktemp("attacked")) as cluster:
        yield cluster
