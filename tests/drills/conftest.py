"""The cluster of a drill."""

import pytest

from tests.drills.site import Site


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    yield site
    site.destroy()
