"""The router's callback of the garbage collector."""

import gc
import os
import subprocess
import sys
from contextvars import ContextVar, copy_context
from types import SimpleNamespace

import pytest

from shardraft_router.runtime.collector import hide_from_finalizers, new_context_history
from tests.router.finalizers import Cycle
from tests.router.finalizers import no_automatic_collection as no_automatic_collection


@pytest.fixture
def variable():
    variable = ContextVar("hidden", default=None)
    hide_from_finalizers(variable, "history")
    callback = gc.callbacks[-1]
    yield variable
    gc.callbacks.remove(callback)


@pytest.mark.usefixtures("no_automatic_collection")
def test_only_the_variable_is_hidden_and_only_from_finalizers(variable):
    def interrupted():
        token = variable.set(value)
        other.set("visible")
        Cycle(lambda: copies.append(copy_context()))
        gc.collect(0)
        assert variable.get() is value
        variable.reset(token)

    value, other, copies = SimpleNamespace(history=new_context_history()), ContextVar("other"), []
    copy_context().run(interrupted)
    assert [(copy[variable], copy[other]) for copy in copies] == [(None, "visible")]


def test_a_collection_runs_no_python_code_in_which_a_signal_handler_could_raise(variable):
    def interrupted():
        variable.set(SimpleNamespace(history=new_context_history()))
        sys.setprofile(lambda frame, event, _: event == "call" and calls.append(frame.f_code))
        callback("start", {})
        callback("stop", {})
        sys.setprofile(None)

    callback, calls = gc.callbacks[-1], []
    copy_context().run(interrupted)
    assert calls == []


CHANGES_OF_A_CONTEXT = """
import contextvars, gc, types
from shardraft_router.runtime.collector import hide_from_finalizers, new_context_history
hidden = contextvars.ContextVar("hidden", default=None)
hide_from_finalizers(hidden, "history")
hidden.set(types.SimpleNamespace(history=new_context_history()))
variables = [contextvars.ContextVar(str(number)) for number in range(2000)]
gc.freeze()
gc.set_threshold(1)
copies = []
for number, variable in enumerate(variables):
    variable.set(number)
    copies.append(contextvars.copy_context())
    assert copies[-1][variable] == number and hidden.get() is not None
    del copies[: number % 3]
    copies.append([])
print(sum(variable.get() for variable in variables))
"""


def test_collections_may_interrupt_the_changes_and_copies_of_a_context():
    """The debug allocator overwrites freed memory, so that a use of freed variables crashes."""
    environment = os.environ | {"PYTHONMALLOC": "debug"}
    command = [sys.executable, "-c", CHANGES_OF_A_CONTEXT]
    result = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
    assert (result.returncode, result.stdout.split(), result.stderr) == (0, [str(sum(range(2000)))], "")
