"""Masks and unmasks the payload of a WebSocket frame (RFC 6455, section 5.3)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from websockets import frames


def apply_mask_in_python(data: bytes, mask: bytes) -> bytes:
    size = len(data)
    repeated = (mask * (size // len(mask) + 1))[:size]
    return (int.from_bytes(data) ^ int.from_bytes(repeated)).to_bytes(size)


def fastest_masking() -> Callable[[bytes, bytes], bytes]:
    """Return the C function of ``websockets``, which is 50 times as fast but undocumented, if it works as expected."""
    try:
        function: Callable[[bytes, bytes], bytes] = vars(frames)["apply_mask"]
        if function(b"payload", b"mask") == apply_mask_in_python(b"payload", b"mask"):
            return function
    except (KeyError, TypeError, ValueError):
        pass
    return apply_mask_in_python


apply_mask: Final = fastest_masking()
