"""Name lookups that outlive an attempt to connect, so that a slow name server only delays connections.

``getaddrinfo`` cannot be cancelled, and takes 5 s or more for every name when the first name server is down. So the
attempts of a process share one lookup per name, and use the last slow answer while the next lookup runs. A fast answer
does not replace the next lookup: a restarted peer may have a new address. Only if that lookup fails or is slow is the
last answer used, whatever its age. The hello then checks who answers there.
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, TypeAlias

from shardraft.platform.processes import after_fork_in_child

SLOW_LOOKUP_SECONDS: Final = 0.5
"""A lookup that takes longer than this is slow."""
SLOW_ANSWER_SECONDS_MAX: Final = 60.0
"""How long the answer of a slow lookup may be reused."""
NEXT_ADDRESS_SECONDS: Final = 0.25
"""How long an address of a name may stay silent before the next one is tried as well (RFC 8305)."""
LAST_ANSWER_WAIT_SECONDS: Final = 0.5
"""How long a lookup may take before the attempts that wait for it use the name's last answer."""
LAST_ANSWERS_MAX: Final = 4096
"""The number of names whose last answer is kept. The name that was resolved longest ago is forgotten first."""

Addresses: TypeAlias = list[Any]
"""The result of ``socket.getaddrinfo`` for TCP, with port 0."""

_RUNNING: Final[dict[str, NameLookup]] = {}
_SLOW_ANSWERS: Final[dict[str, tuple[float, Addresses]]] = {}
"""For each name whose last lookup was slow: when the answer expires, and the answer."""
_LAST_ANSWERS: Final[dict[str, Addresses]] = {}
_UNRESOLVED: Final[set[str]] = set()
"""The names in ``_LAST_ANSWERS`` whose latest lookup has failed."""
after_fork_in_child(_RUNNING.clear)  # The child does not inherit the threads.


class NameLookup:
    """One lookup, in a thread that does not delay the exit of the process."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._found: Addresses | OSError = OSError(f"cannot look up {name}")
        self._finished = threading.Event()
        self._last_answer_due = time.monotonic() + LAST_ANSWER_WAIT_SECONDS

    def wait(self, seconds_max: float | None = None) -> Addresses:
        """Block until there is an answer, and return it. Raises ``OSError``, also on a timeout."""
        if last := _LAST_ANSWERS.get(self._name):
            seconds = max(0.0, self._last_answer_due - time.monotonic())
            self._finished.wait(seconds if seconds_max is None else min(seconds, seconds_max))
            return last if isinstance(self._found, OSError) else self._found
        self._finished.wait(seconds_max)
        if isinstance(self._found, OSError):
            raise self._found
        return self._found

    def run(self) -> None:
        began = time.monotonic()
        try:
            self._found = socket.getaddrinfo(self._name, 0, type=socket.SOCK_STREAM)
        except OSError as error:
            self._found = error
        except ValueError:
            self._found = OSError("the address is not usable")
        finally:
            self._finish(began, time.monotonic())

    def _finish(self, began: float, now: float) -> None:
        for name, (expiry, _) in _SLOW_ANSWERS.copy().items():
            if name == self._name or expiry <= now:
                _SLOW_ANSWERS.pop(name, None)
        if now - began > SLOW_LOOKUP_SECONDS and not isinstance(self._found, OSError):
            _SLOW_ANSWERS[self._name] = now + SLOW_ANSWER_SECONDS_MAX, self._found
        self._found = or_last_answer(self._name, self._found)
        _RUNNING.pop(self._name, None)
        self._finished.set()


def or_last_answer(name: str, found: Addresses | OSError) -> Addresses | OSError:
    """Remember and return the result of a lookup. If it has failed, return the last answer instead, if there is one."""
    if isinstance(found, OSError):
        if name in _LAST_ANSWERS:
            _UNRESOLVED.add(name)
        return _LAST_ANSWERS.get(name, found)
    _UNRESOLVED.discard(name)
    _LAST_ANSWERS.pop(name, None)
    _LAST_ANSWERS[name] = found
    for oldest in list(_LAST_ANSWERS)[:-LAST_ANSWERS_MAX]:
        _LAST_ANSWERS.pop(oldest, None)
        _UNRESOLVED.discard(oldest)
    return found


def look_up(name: str) -> Addresses | NameLookup:
    """Return the addresses of ``name`` if they are known without waiting, and otherwise the lookup to wait for."""
    with suppress(OSError, ValueError):
        flags = 0 if name == "localhost" else socket.AI_NUMERICHOST  # Neither asks a name server.
        return socket.getaddrinfo(name, 0, type=socket.SOCK_STREAM, flags=flags)
    expiry, answer = _SLOW_ANSWERS.get(name, (0.0, []))
    new = NameLookup(name)
    lookup = _RUNNING.setdefault(name, new)
    if lookup is new:
        try:
            threading.Thread(target=lookup.run, name="shardraft-lookup", daemon=True).start()
        except RuntimeError:  # No thread can start, as when the interpreter is exiting.
            lookup.run()
    return answer if answer and time.monotonic() < expiry else lookup


def hosts_in(found: Addresses) -> list[str]:
    """Return the distinct IP addresses in ``found``, in the resolver's order."""
    # ``getaddrinfo`` reports the interface of a link-local IPv6 address separately.
    hosts = (f"{each[0]}%{each[3]}" if len(each) == 4 and each[3] else each[0] for *_, each in found)
    return list(dict.fromkeys(hosts))


def most_specific(errors: Sequence[Exception]) -> Exception:
    """Return the error to report when all addresses of a name have failed.

    An address at which nothing listens must not hide why another one rejected a certificate, or that it was silent.
    """
    return min(errors, key=lambda error: (isinstance(error, OSError), not isinstance(error, TimeoutError)))


def describe_slow_lookup(name: str) -> str:
    """Return the reason for a delayed connection to ``name``."""
    return f"the name server has not answered the lookup of {name} yet"


def with_lookup_failure(name: str, reason: str) -> str:
    """Extend the ``reason`` of a failed connection if ``name`` does not resolve, which its last address would hide."""
    return f"{reason} ({name} does not resolve; dialed its last address)" if name in _UNRESOLVED else reason


def why_timed_out(name: str, otherwise: str) -> str:
    """Return the reason for a timeout in connecting to ``name``: an unfinished lookup, else ``otherwise``."""
    is_known = _SLOW_ANSWERS.get(name, (0.0, []))[0] > time.monotonic()
    return describe_slow_lookup(name) if name in _RUNNING and not is_known else otherwise
