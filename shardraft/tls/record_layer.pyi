"""The C implementation of ``direct.RecordLayer``. Only compiled builds have this module."""

from shardraft.tls.direct import RecordLayer

def load(path: bytes, version: int, /) -> bool:
    """Find libssl's functions through the loaded module at ``path``. Returns False unless it has that ``version``."""

def attach(ssl_socket: object, context: object, output: bytes, /) -> RecordLayer | None:
    """Replace the BIOs of ``ssl_socket``. Returns None, and changes nothing, if its ``SSL`` cannot be found."""
