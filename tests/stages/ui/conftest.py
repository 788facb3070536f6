"""The browser, and the fixtures that this stage shares with ``tests/gateway``."""

import os
import shutil

import pytest
from playwright.sync_api import sync_playwright

from shardraft import testing
from tests.gateway.conftest import call as call
from tests.gateway.conftest import cluster as cluster
from tests.stages.ui.browsing import FLAGS


@pytest.fixture(scope="module")
def browser():
    path = os.environ.get("CHROMIUM") or shutil.which("chromium")
    assert path, "Chromium was not found: install it, or set CHROMIUM to its path"
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=path, args=FLAGS)


@pytest.fixture
def empty_cluster():
    """For a test that counts all keys, or whose keys would disturb the tests that share ``cluster``."""
    with testing.cluster(hosts=1, shards=2) as cluster:
        yield cluster
