"""The fixtures that this stage shares with ``tests/blocking``."""

from tests.blocking.conftest import cluster as cluster
from tests.blocking.conftest import router as router
