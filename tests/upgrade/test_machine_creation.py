"""The initial state and the trials of a machine that copies of an earlier version also use."""

import pytest

from tests.upgrade import test_machines
from tests.upgrade.conftest import ROLLING, versions
from tests.upgrade.machine_program import Drawing
from tests.upgrade.test_machines import Program

pytestmark = pytest.mark.slow
router, stack = test_machines.router, test_machines.stack


@versions(*ROLLING)
def test_an_earlier_copy_adopts_the_initial_state_and_its_snapshots_keep_the_trials_on(released, router, stack):
    with router.machine("orders", Drawing) as new:
        initial = new.query(Drawing.snapshot)
        old = Program(stack, router.endpoint, "Drawing", released).open()
        assert old.run("state()") == initial
        new.do(Drawing.place, "new")
        expected = {"orders": [*initial["orders"], "new", *old.run("place_until_snapshot('old')")]}
        assert old.run("state()") == new.query(Drawing.snapshot) == expected
    with router.machine("orders", Drawing) as new, pytest.raises(TypeError, match="not deterministic"):
        new.do(Drawing.draw)


@versions("0.11.0")
def test_no_call_is_refused_in_a_machine_that_an_earlier_version_created(released, router, stack):
    Program(stack, router.endpoint, "Drawing", released).open().stop()
    with router.machine("orders", Drawing) as new:
        assert new.do(Drawing.draw)
