"""Counters: the encoding of an ``ADD`` and of its result. A counter is stored as decimal text."""

from __future__ import annotations

import re
import struct
from typing import Final

AMOUNT_MAX: Final = (1 << 63) - 1
"""The largest magnitude of an amount, and of a total that the state machine computes."""
ADD_VALUE: Final = struct.Struct("<Qq")
"""The value of an ``ADD``: a TTL in milliseconds, used only if it creates the key (0: none), and the amount."""
_MODULUS: Final = 1 << 64
_NUMBER: Final = re.compile(rb"\s*([-+]?\d{1,100})\s*")


def parse_counter(value: bytes | None) -> int | None:
    """Return the number in a stored value: 0 for an absent key, or None if the value is not a decimal integer."""
    if value is None:
        return 0
    match = _NUMBER.fullmatch(value)
    return None if match is None else int(match[1])


def encode_total(total: int) -> int:
    """Encode a total in two's complement, because the numbers in a ``BatchResult`` are unsigned."""
    return total + _MODULUS if total < 0 else total


def decode_total(number: int) -> int:
    """The inverse of ``encode_total``."""
    return number - _MODULUS if number > AMOUNT_MAX else number
