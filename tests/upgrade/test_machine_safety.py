"""Call ids and deletions of machines that a copy of an earlier version also uses."""

import pytest

from tests.upgrade import test_machines
from tests.upgrade.conftest import ROLLING, versions
from tests.upgrade.machine_program import First, Third
from tests.upgrade.test_machines import Program

pytestmark = pytest.mark.slow
router, stack = test_machines.router, test_machines.stack
PREFIX = "orders/.machine{orders}/"


@versions(*ROLLING)
def test_each_version_refuses_a_call_id_that_the_other_has_stored_in_a_snapshot(released, router, stack):
    old = Program(stack, router.endpoint, "Third", released).open()
    old.run("machine.do(cls.place, 'old', call_id='old'), machine.snapshot()")
    with router.machine("orders", Third) as new:
        with pytest.raises(RuntimeError, match="has used its call_id"):
            new.do(Third.annotate, "order", "note", call_id="old")
        new.do(Third.place, "new", call_id="new")
        new.snapshot()
        late = Program(stack, router.endpoint, "Third", released).open()
        refusal = late.attempt("machine.do(cls.annotate, 'order', 'note', call_id='new')")
        assert "has used its call_id" in refusal["message"]
        expected = {"orders": ["old", "new"], "urgent": [], "notes": {}}
        assert old.run("state()") == late.run("state()") == new.query(Third.snapshot) == expected


@versions(*ROLLING)
def test_a_deletion_stops_an_earlier_copy_and_frees_the_name(released, router, stack):
    old = Program(stack, router.endpoint, "First", released).open()
    old.run("place_until_snapshot('former')")
    router.delete_prefix(PREFIX)
    assert "deleted while it was open" in old.attempt("state()")["message"]
    with router.machine("orders", First) as new:
        new.do(First.place, "successor")
    assert Program(stack, router.endpoint, "First", released).open().run("state()") == {"orders": ["successor"]}
