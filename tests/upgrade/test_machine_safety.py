"""Call ids, deletions and class attributes of machines that a copy of an earlier version also uses."""

import pytest

from shardraft_router.blocking import Diverged, command
from tests.upgrade import test_machines
from tests.upgrade.conftest import ROLLING, versions
from tests.upgrade.machine_program import First, Third
from tests.upgrade.test_machines import Program

pytestmark = pytest.mark.slow
router, stack = test_machines.router, test_machines.stack
PREFIX = "orders/.machine{orders}/"


@versions(*ROLLING)
def test_a_reused_call_id_fails_only_in_this_version_and_the_copies_agree(released, router, stack):
    old = Program(stack, router.endpoint, "Third", released).open()
    old.run("machine.do(cls.place, 'old', call_id='old')")
    with router.machine("orders", Third) as new:
        new.do(Third.place, "new", call_id="new")
        new.snapshot()
    late = Program(stack, router.endpoint, "Third", released).open()
    with router.machine("orders", Third) as new:
        for call_id in "old", "new":
            with pytest.raises(RuntimeError, match="has used its call_id"):
                new.do(Third.annotate, "order", "note", call_id=call_id)
            late.run(f"machine.do(cls.annotate, 'order', 'note', call_id={call_id!r})")
        for program in old, late:
            program.run("machine.snapshot()")
        expected = {"orders": ["old", "new"], "urgent": [], "notes": {}}
        assert old.run("state()") == late.run("state()") == new.query(Third.snapshot) == expected
    assert not [key for key, _ in router.scan(prefix=PREFIX) if b".names-" in key], "the earlier version trims them"
    with router.machine("orders", Third) as new:
        new.do(Third.place, "new", call_id="new")
        assert new.query(Third.snapshot) == expected


@versions(*ROLLING)
def test_a_deletion_stops_an_earlier_copy_and_frees_the_name(released, router, stack):
    old = Program(stack, router.endpoint, "First", released).open()
    old.run("place_until_snapshot('former')")
    router.delete_prefix(PREFIX)
    assert "deleted while it was open" in old.attempt("state()")["message"]
    with router.machine("orders", First) as new:
        new.do(First.place, "successor")
    assert Program(stack, router.endpoint, "First", released).open().run("state()") == {"orders": ["successor"]}


HOOKS = "snapshot=lambda self: list(self.names), restore=lambda self, data: self.names.extend(data)"


@versions(*ROLLING)
@pytest.mark.parametrize("hooks", ["", HOOKS], ids=["log", "snapshots"])
def test_a_machine_with_state_in_its_class_opens_whole_after_the_advised_step(released, router, stack, hooks):
    source = f"type('Users', (), dict(names=[], add=command(lambda self, name: self.names.append(name)), {hooks}))"
    names = [f"{number:0400}" for number in range(9)]
    old = Program(stack, router.endpoint, "First", released)
    old.run("globals().update(command=__import__('shardraft_router').command)")
    old.run(f"globals().update(users=router.machine('users', Users := {source}).open())")
    old.run(f"[users.do(Users.add, name) for name in {names}], users.close()")
    assert bool(router.count(prefix="users/.machine{users}/chunk/")) == bool(hooks)

    with pytest.raises(Diverged, match=r"Users\.names has changed.*create it in __init__"):
        router.machine("users", eval(source, {"command": command})).open()
    moved = eval(source, {"command": command})
    moved.__init__ = lambda self: setattr(self, "names", [])
    with router.machine("users", moved) as users:
        users.snapshot()
        assert users.query(lambda state: state.names) == names
