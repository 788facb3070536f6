"""Checks the C code of the fast path's atomic methods for anything that could run other Python code.

Another thread, a signal handler or a finalizer can run in interpreted code, in a call that releases the GIL, and in an
allocation that starts the garbage collector. So these methods, and all that they call, may use only the C functions
that are listed here. If a new mypyc generates another one, read its source before you add it.
"""

import ast
import re

from tests.rules import ROOT

_FUNCTION = re.compile(r"\S.*(CPyDef_\w+)\(.*\{$")
_CALLED = re.compile(r"(\w+)\(")
_VIRTUAL = re.compile(r"CPY_GET_METHOD\(.*CPyType_(\w+?)___.*/\* (\w+) \*/")
_FINAL = re.compile(r"\s+(cpy_r_\w+) = CPyStatic_fast_path___(\w+);")
_VECTORCALL = re.compile(r"PyObject_Vectorcall\((cpy_r_\w+),")
_HARMLESS = re.compile(
    # Reference counts, type checks and integers. The collector does not track integers.
    r"likely|unlikely|offsetof|Py_TYPE|Py(Long|Bytes)_Check|CPy_X?(INCREF|DECREF|DecRef)(_NO_IMM)?|CPY_GET_METHOD"
    r"|CPyTagged_(INCREF|DECREF|DecRef|Add|IsEq_|IsLt_|FromObject|StealAsObject)"
    # Existing lists, and dictionaries with integer keys. Growing them allocates no object.
    r"|PyList_Append|PyDict_Size|CPyDict_Get|CPyDict_SetItem|PyObject_DelItem"
    # These report bugs.
    r"|CPy_(AddTraceback|TypeError|TypeErrorTraceback|AttributeError|Unreachable)|PyErr_SetString"
)
_BUILTINS = frozenset({"_READ", "_WRITE", "_GET_THREAD"})
"""The names in ``fast_path`` of C functions that keep the GIL."""


def atomic_methods():
    """Return the C names of the methods whose docstrings promise atomicity."""
    tree = ast.parse((ROOT / "router/shardraft_router/blocking/fast_path.py").read_text())
    methods = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)]
    atomic = [each.name for each in methods if (ast.get_docstring(each) or "").startswith("Atomically")]
    return [f"CPyDef_fast_path___FastPath___{name}" for name in atomic]


def functions_in(lines):
    """Return the lines of each generated function, by name."""
    functions, body = {}, []
    for line in lines:
        if match := _FUNCTION.match(line):
            body = functions[match[1]] = []
        elif line.startswith("}"):
            body = []
        else:
            body.append(line)
    return functions


def unsafe_calls(functions, roots):
    """Return (function, callee) for each call that is reachable from ``roots`` and not known to be harmless."""
    found, seen, waiting = set(), set(), list(roots)
    while waiting:
        if (name := waiting.pop()) in seen or any("NotImplementedError" in line for line in functions[name]):
            continue
        seen.add(name)
        finals = {}
        for line in functions[name]:
            if match := _FINAL.match(line):
                finals[match[1]] = match[2]
            if match := _VIRTUAL.search(line):
                overrides = [each for each in functions if re.fullmatch(rf"CPyDef_{match[1]}___.*___{match[2]}", each)]
                assert overrides, line
                waiting += overrides
            if (match := _VECTORCALL.search(line)) and finals.get(match[1]) in _BUILTINS:
                continue
            for callee in _CALLED.findall(line):
                if callee in functions:
                    waiting.append(callee)
                elif not _HARMLESS.fullmatch(callee):
                    found.add((name, callee))
    return found
