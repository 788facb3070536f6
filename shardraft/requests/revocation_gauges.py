"""How a process reports its revocation lists and trusted CAs among the named counters of a ``StatusReply``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

OF_GATEWAY: Final = "gateway_"
"""The prefix of the gauges that a host or learner reports for its own HTTP gateway."""
_ISSUED: Final = "revocation_list_issued_"
_NUMBER: Final = "revocation_list_number_"
_TRUSTED: Final = "trusted_ca_"
_OUTSIDE: Final = "outside_ca_"
_NAME: Final = "ca_name_"
_ROOT: Final = "revocation_list_root_"
_FINGERPRINT_BYTES: Final = 8
_NUMBER_MAX: Final = (1 << 63) - 1
"""A list's number can have 20 bytes. Numbers above this limit compare as equal, so that the dates decide."""


def version_gauges(authority_id: str, number: int, issued: int) -> dict[str, int]:
    """Return the gauges for one CA's list. ``number`` is 0 if the list has none, and ``issued`` is a Unix time."""
    return {_NUMBER + authority_id: max(0, min(number, _NUMBER_MAX)), _ISSUED + authority_id: max(0, issued)}


def versions_in(gauges: Mapping[str, int], prefix: str = "") -> dict[str, tuple[int, int]]:
    """Return the number and the issue time of each CA's list."""
    head = prefix + _ISSUED
    ids = [name.removeprefix(head) for name in gauges if name.startswith(head)]
    return {each: (gauges.get(prefix + _NUMBER + each, 0), gauges[head + each]) for each in ids}


def trust_gauges(fingerprints: Iterable[bytes]) -> dict[str, int]:
    """Return one gauge for each trusted CA, given the SHA-256 fingerprints of their certificates."""
    return {_TRUSTED + each[:_FINGERPRINT_BYTES].hex(): 1 for each in sorted(fingerprints)}


def trusted_in(gauges: Mapping[str, int], prefix: str = "") -> set[str]:
    """Return the beginning of each trusted CA's fingerprint."""
    return _suffixes(gauges, prefix + _TRUSTED)


def outside_gauges(fingerprints: Iterable[bytes]) -> dict[str, int]:
    """Return one gauge for each trusted CA whose subject does not name this cluster."""
    return {_OUTSIDE + each[:_FINGERPRINT_BYTES].hex(): 1 for each in sorted(fingerprints)}


def outside_in(gauges: Mapping[str, int], prefix: str = "") -> set[str]:
    """Return the CAs of ``trusted_in`` whose subjects do not name this cluster."""
    return _suffixes(gauges, prefix + _OUTSIDE)


def name_gauges(names: Iterable[str]) -> dict[str, int]:
    """Return one gauge for each CA whose list the process could load, given digests of their names."""
    return {_NAME + each: 1 for each in sorted(names)}


def names_in(gauges: Mapping[str, int], prefix: str = "") -> set[str]:
    """Return the digests of ``name_gauges``. Empty means unknown."""
    return _suffixes(gauges, prefix + _NAME)


def root_gauges(authority_id: str, name: str) -> dict[str, int]:
    """Return the gauge which says that a list is from a root CA, given the digest of that CA's name."""
    return {f"{_ROOT}{authority_id}_{name}": 1}


def roots_in(gauges: Mapping[str, int], prefix: str = "") -> dict[str, str]:
    """Return the digest of the CA's name for each list that is known to be from a root CA."""
    return {each.partition("_")[0]: each.partition("_")[2] for each in _suffixes(gauges, prefix + _ROOT)}


def _suffixes(gauges: Mapping[str, int], head: str) -> set[str]:
    return {name.removeprefix(head) for name in gauges if name.startswith(head)}
