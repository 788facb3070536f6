"""Every pinned public name still exists.

Many of these names derive from class and attribute names, so an internal rename could change them by accident.
"""

import pytest

from tests.dev_cluster import dev_cluster
from tests.interface import names


@pytest.mark.parametrize("kind", names.FROM_CODE)
def test_the_code_has_every_pinned_name(kind):
    assert names.pinned(kind)
    assert sorted(names.pinned(kind) - set(names.FROM_CODE[kind]())) == []


@pytest.mark.slow
def test_a_cluster_reports_every_pinned_metric_and_json_field(tmp_path):
    with dev_cluster(tmp_path, *names.CLUSTER) as cluster:
        for kind, list_names in names.FROM_CLUSTER.items():
            assert names.pinned(kind)
            assert sorted(names.pinned(kind) - set(list_names(cluster))) == []
