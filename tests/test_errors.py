"""Every error can be pickled and copied, so that an application can pass it from a worker process to its parent."""

from __future__ import annotations

import copy
import inspect
import pickle
from collections.abc import Callable
from importlib import import_module
from typing import Any

import pytest

from shardraft import errors
from shardraft.errors import ErrorCode, InvalidArgument, PartialWrite, ProtocolError, ShardraftError, UnknownRequest
from tests import rules

MODULES = ["shardraft.errors", *(module.name for module in rules.product() if module.name.startswith("shardraft_r"))]
CLASSES = [
    kind
    for name in MODULES
    if ".adapters." not in name  # Adapters need their extras.
    for kind in vars(import_module(name)).values()
    if inspect.isclass(kind) and issubclass(kind, Exception) and kind.__module__ == name
]
SAMPLES: dict[type[Exception], Callable[[], Exception]] = {
    PartialWrite: lambda: PartialWrite({b"a": 7}, {b"b": InvalidArgument("bad")}, {}),
    ProtocolError: lambda: ProtocolError(ErrorCode.TOO_LARGE, "what went wrong"),
    UnknownRequest: lambda: UnknownRequest(12, "what went wrong"),
}


def pickled(error: Exception) -> Any:
    return pickle.loads(pickle.dumps(error))


@pytest.mark.parametrize("kind", CLASSES, ids=lambda kind: kind.__name__)
@pytest.mark.parametrize("again", [pickled, copy.copy, copy.deepcopy])
def test_an_error_survives_being_pickled_and_copied(kind: type[Exception], again: Callable[[Exception], Any]) -> None:
    error = SAMPLES.get(kind, lambda: kind("what went wrong"))()
    if isinstance(error, ShardraftError):
        error.applied, error.shard = "unknown", 3
    error.add_note("said by the program")
    second = again(error)
    assert type(second) is kind
    assert second is not error
    assert str(second) == str(error)
    assert second.args == error.args
    assert shown(second) == shown(error)


def shown(error: Exception) -> dict[str, str]:
    """Return the ``repr`` of each attribute of an error, because nested errors compare only by identity."""
    return {name: repr(value) for name, value in vars(error).items()}


def test_the_error_classes_are_discovered() -> None:
    assert len(CLASSES) > 20
    assert errors.ShardraftError in CLASSES


def test_a_partial_write_names_a_cause() -> None:
    assert str(PartialWrite({}, {b"a": InvalidArgument("bad")}, {})).endswith("0 unknown (first error: bad)")
