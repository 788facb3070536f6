"""Edits mypyc's C code where it differs from Python, so that no compiled module has to avoid the difference.

Each edit fails the build if mypyc's text has changed. tests/compiling/test_semantics.py checks the results.
"""

from __future__ import annotations

import re
from typing import Final

_RUNTIME_EDITS: Final = {
    # A bytes slice whose end precedes its start would raise SystemError instead of being empty.
    "bytes_ops.c": ("endn = Clamp(endn, 0, len);", "endn = Clamp(endn, startn, len);"),
}
"""The text to replace in files of mypyc's run-time library, and its replacement."""

_DIRECT_IMPORT: Final = re.compile(
    r"if \(\w+\) goto \w+;\s+\w+ = CPyInitOnly_\w+;(?:.*\n){1,25}?"
    r"(?P<load_name>.*\n\s+\w+ = )CPyImport_ImportNative\((?P<name>\w+),.*\s+CPy_DECREF\(\w+\);"
)
_EARLY_REGISTRATION: Final = re.compile(r"if \(PyObject_SetItem\(PyImport_GetModuleDict\(\), modname, .*\s+goto fail;")


def correct(name: str, source: str) -> str:
    """Return ``source``, the text of the C file ``name``, with all corrections."""
    if name in _RUNTIME_EDITS:
        wrong, right = _RUNTIME_EDITS[name]
        _require(source.count(wrong) == 1, name)
        return source.replace(wrong, right)
    if name.startswith("__native") and "___" in name:  # The file of a module has three underscores for each dot.
        return _use_import_locks(name, source)
    return source


def _use_import_locks(name: str, source: str) -> str:
    """Make a thread wait for a compiled module that another thread is importing.

    mypyc imports one compiled module from another without Python's import locks. It also adds a module to
    ``sys.modules`` before running it, without marking it as incomplete. Python adds it once it is complete.
    """
    source = _DIRECT_IMPORT.sub(r"\g<load_name>PyImport_Import(\g<name>);", source)
    source, registrations = _EARLY_REGISTRATION.subn("", source)
    _require(registrations == 1 and "CPyImport_ImportNative" not in source, name)
    return source


def _require(condition: bool, name: str) -> None:
    if not condition:
        raise SystemExit(f"error: mypyc's {name} does not have the text that compiling/corrections.py edits")
