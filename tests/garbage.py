"""Finds calls and errors that only the garbage collector would free."""

import gc
from contextlib import contextmanager

from shardraft_router.core import Call


@contextmanager
def no_cycles():
    """Fail if the block leaves a call, or an error that this project has raised, in a reference cycle."""
    # Earlier objects are not examined. They stay frozen, because gc.unfreeze would also undo the freezing in
    # tests/conftest.py, and each later collection would visit all modules and tests.
    gc.freeze()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        yield
        gc.collect()
        leaked = [repr(each) for each in gc.garbage if isinstance(each, Call) or _is_own_error(each)]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
    assert leaked == [], leaked


def _is_own_error(each):
    return isinstance(each, Exception) and type(each).__module__.startswith("shardraft")
