"""Finds a use after free in the C code that mypyc generates.

For ``local.attribute += 1``, where ``local`` is narrowed from an optional type and is not used afterwards, mypyc 2.2
releases ``local`` before it stores the result. That crashes if ``local`` held the last reference.
"""

import re

_FUNCTION = re.compile(r"\S.*(CPyDef_\w+)\(.*\{$")
_ALIAS = re.compile(r"\s+(cpy_r_\w+) = (cpy_r_\w+);")
_COUNT = re.compile(r"\s+CPy_(INC|DEC)REF(?:_NO_IMM)?\((cpy_r_\w+)\)")


def functions_that_use_released_objects(lines):
    """Return the functions that access an alias of a variable after releasing that variable, within one basic block."""
    found, function, owners, released = set(), None, {}, set()
    for line in lines:
        if match := _FUNCTION.match(line):
            function, owners, released = match[1], {}, set()
        elif line.startswith("CPyL"):
            released = set()
        elif match := _ALIAS.match(line):
            owners[match[1]] = match[2]
            released.discard(match[1])
        elif (match := _COUNT.match(line)) and match[1] == "INC":
            owners = {alias: owner for alias, owner in owners.items() if match[2] not in (alias, owner)}
        elif match:
            released |= {alias for alias, owner in owners.items() if owner == match[2]}
        elif any(f"*){alias})->" in line for alias in released):
            found.add(function)
    return found
