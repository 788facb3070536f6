"""A real cluster with two tiers of learners, shared by the gateway tests. A test that kills hosts starts its own."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from shardraft import testing
from shardraft.gateway import Gateway
from tests.gateway.calling import Caller, served


@pytest.fixture(scope="package")
def cluster() -> Iterator[testing.BlockingCluster]:
    with testing.cluster(hosts=1, shards=2, learners=(1, 1)) as running:
        yield running


@pytest.fixture(scope="module")
def call(cluster: testing.BlockingCluster) -> Iterator[Caller]:
    with served(Gateway(cluster.endpoints, allowed_hosts=["Store.example:80"], takes_plain=True)) as caller:
        yield caller
