"""Real learners that share an id."""

from contextlib import ExitStack

import pytest

from shardraft.testing import cluster
from shardraft_router.blocking import open_router
from tests.eventually import eventually
from tests.ports import reserve_ports
from tests.process.test_one_name import started

pytestmark = pytest.mark.slow


@pytest.mark.nightly
@pytest.mark.parametrize("shares_parent", [True, False])
def test_health_names_a_learner_that_has_the_id_of_a_part(tmp_path, capfd, shares_parent):
    first, part, other, middle = (f"127.0.0.1:{port}" for port in reserve_ports(4))
    with cluster(hosts=1, shards=2) as running, open_router(running.endpoint) as router, ExitStack() as stack:
        parent = f"--parent={running.endpoint}"
        stack.enter_context(started(tmp_path, "learner", 101, first, parent, "--part=2/2"))
        if not shares_parent:
            stack.enter_context(started(tmp_path, "learner", 102, middle, parent))
            parent = f"--parent={middle}"
        stack.enter_context(started(tmp_path, "learner", 1101, other, parent))
        (found,) = eventually(lambda: [each for each in router.admin.health().findings if "conflict" in each.code])
        assert (found.severity, found.code, found.hosts) == ("degraded", "learner-id-conflict", (1101,))
        assert f"{part} and {other}" in found.reason
        if shares_parent:
            eventually(lambda: "the same id 1101" in capfd.readouterr().err)
