"""The fixtures that this stage shares with ``tests/gateway``."""

from tests.gateway.conftest import call as call
from tests.gateway.conftest import cluster as cluster
