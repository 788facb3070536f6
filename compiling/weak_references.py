"""Adds weak references to the exported classes, which attrs supports and mypyc 2.2 does not.

mypyc has no option for this, so the generated C is edited, as CPython's guide to extension types prescribes: an
instance gets one more pointer, for its list of weak references, and its deallocator clears that list.
"""

from __future__ import annotations

import re
from typing import Final

from compiling.public import EXPORTED_CLASSES

_WITHOUT: Final = {
    "shardraft/requests/admin.py:AdminReply": "the pointer would overlap the first field of its compiled subclasses",
    "shardraft_router/core/watches/cohorts.py:Change": "it has no weak references in plain Python either",
}

CLASSES: Final = tuple(name for name in EXPORTED_CLASSES if name not in _WITHOUT)
"""The classes to edit. The pointer follows the last field, so none of them may have a compiled subclass."""


def add_weak_references(source: str) -> str:
    """Return the generated C ``source``, with weak references for those of ``CLASSES`` that it defines."""
    for name in CLASSES:
        struct = re.sub(r"/|\.py:", "___", name) + "Object"
        size = f".tp_basicsize = sizeof({struct}),"
        if size in source:
            larger = f".tp_basicsize = sizeof({struct}) + sizeof(PyObject *), .tp_weaklistoffset = sizeof({struct}),"
            start = rf"_dealloc\({struct} \*self\)\s*\{{\s*PyObject_GC_UnTrack\(self\);"
            source, count = re.subn(start, r"\g<0> PyObject_ClearWeakRefs((PyObject *)self);", source)
            if count != 1:
                raise SystemExit(f"error: mypyc generated an unknown kind of deallocator for {name}")
            source = source.replace(size, larger)
    return source
