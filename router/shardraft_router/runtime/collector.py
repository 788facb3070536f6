"""Tells whether the cyclic garbage collector is running the current code, such as a finalizer.

The collector calls each of ``gc.callbacks`` with its phase, "start" or "stop", and a new dictionary. The callbacks here
are written in C. In a Python function, a pending signal handler could run, and the collector would discard its
exception, such as ``KeyboardInterrupt``.
"""

from __future__ import annotations

import atexit
import gc
import threading
from functools import partial
from typing import Final

_LAST_CALL: Final = BaseException("stop", None)
"""Its ``args`` are those of the last callback in any thread. Few other built-in types store two arguments in place."""
_THREAD: Final = threading.local()
"""Its ``start`` is the dictionary of the last collection that this thread has started."""
_CALLBACKS: Final = (partial(BaseException.__init__, _LAST_CALL), partial(setattr, _THREAD))

gc.callbacks.extend(_CALLBACKS)


@atexit.register
def _remove_callbacks() -> None:
    """gevent's replacement of ``threading.local`` raises in the interpreter's last collection, which prints that."""
    gc.callbacks[:] = [each for each in gc.callbacks if each not in _CALLBACKS]


def running_collection() -> object | None:
    """Return an object that identifies the collection that is running in this thread, or None if there is none."""
    phase, collection = _LAST_CALL.args
    return collection if phase == "start" and collection is getattr(_THREAD, "start", None) else None


def last_collection() -> object:
    """Return an object that is replaced whenever a collection starts or ends, in any thread."""
    return _LAST_CALL.args
