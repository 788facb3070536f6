"""A real cluster that is held below the feature level of cuts, as during a rolling upgrade."""

from contextlib import contextmanager
from unittest.mock import patch

from shardraft import testing
from shardraft.levels import LEVEL_CUTS
from shardraft.local.layout import Layout


@contextmanager
def cluster_without_cuts(**options):
    command_of = Layout.command_of

    def held(layout, node, data_dir):
        return (*command_of(layout, node, data_dir), f"--hold-feature-level={LEVEL_CUTS - 1}")

    with patch.object(Layout, "command_of", held), testing.cluster(**options) as hosts:
        yield hosts
