"""Every pinned public name still exists, and every public name is pinned.

Many of these names derive from class and attribute names, so an internal rename could change them by accident.
"""

import pytest

from tests.dev_cluster import dev_cluster
from tests.interface import json_fields, names


def compare(kind, current):
    assert names.pinned(kind)
    assert sorted(names.pinned(kind) - current) == [], "users depend on these names"
    assert sorted(current - names.pinned(kind)) == [], "pin these names with `python -m tests.interface.names`"


@pytest.mark.parametrize("kind", names.FROM_CODE)
def test_the_code_has_exactly_the_pinned_names(kind):
    compare(kind, set(names.FROM_CODE[kind]()))


@pytest.mark.slow
def test_a_cluster_reports_exactly_the_pinned_metrics_and_every_pinned_json_field(tmp_path):
    with dev_cluster(tmp_path, *names.CLUSTER) as cluster:
        compare("metrics", set(names.metric_names(cluster)))
        # Further fields appear with the cluster's state, such as the steps of a plan.
        assert names.pinned("json")
        assert sorted(names.pinned("json") - set(names.json_names(cluster))) == []


def test_the_fields_of_every_command_that_prints_json_are_pinned():
    flags = [name.removeprefix("shardraft ") for name in names.command_names()]
    printing = {flag.removesuffix(" --json") for flag in flags if flag.endswith(" --json")}
    assert printing == {json_fields.name_of(command) for command in json_fields.COMMANDS}
