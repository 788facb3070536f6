"""Assertions that a decoder rejects malformed input with a typed error whose text does not come from Cap'n Proto."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from shardraft.errors import InvalidArgument, ProtocolError, StorageError

TYPED = (ProtocolError, InvalidArgument, StorageError)


def assert_safe_text(error: Exception) -> None:
    """Assert that ``error`` leaks nothing from the Cap'n Proto library, whose texts have addresses and file names."""
    text = str(error)
    assert text
    assert not any(foreign in text for foreign in ("capnp", "kj/", "stack:", ".c++", "0x", "Traceback"))
    assert error.__cause__ is None


def refused(decode: Callable[[bytes], Any], data: bytes) -> Exception:
    with pytest.raises(TYPED) as raised:
        decode(data)
    assert_safe_text(raised.value)
    error: Exception = raised.value
    return error
