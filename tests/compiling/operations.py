"""Compiles built-in operations on typed arguments, to compare mypyc's implementations with Python's on edge cases."""

from copy import copy
from itertools import product

SMALL = (-70, -9, -4, -1, 0, 1, 2, 3, 8, 62, 63, 64, 70)
LARGE = [sign * (2**bits + step) for bits in (31, 53, 62, 63, 64) for step in (-1, 0, 1) for sign in (1, -1)]
ARGUMENTS = {
    **dict.fromkeys(("i", "j"), ("int", [*SMALL, 255, 256, *LARGE])),
    "n": ("int", SMALL),
    "x": ("float", [0.0, -0.5, 2.5, -113.0, 2.0**62, -(2.0**62), 1e30, float("inf"), float("nan")]),
    **dict.fromkeys(("b", "c"), ("bytes", [b"", b"\0", b"abc", b"ab", b"\xff\x80", b" 12"])),
    **dict.fromkeys(("s", "t"), ("str", ["", "abc", "a", " 12\n", "1_0", "\0", "ßİΣ\x85", "\ud800"])),
    "array": ("bytearray", [bytearray(), bytearray(b"abc")]),
    "items": ("list[int]", [[], [1], [3, 1, 2]]),
    "row": ("tuple[int, ...]", [(), (1,), (3, 1, 2)]),
}
"""The type and the values of each variable in ``EXPRESSIONS``."""

EXPRESSIONS = [
    *(name + use for name in ("b", "s", "array", "items", "row") for use in ("[i:j]", "[i:]", "[:i]", "[i]", " * n")),
    *(f"i {operator} j" for operator in ("+", "-", "*", "//", "%", "&", "|", "^", "<", "==")),
    *("i / n", "i << n", "i >> n", "-i", "~i", "abs(i)", "i.bit_length()", "min(i, j)", "divmod(i, j)", "str(i)"),
    *("b'%d' % i", "i.to_bytes(n, 'big')", "i.to_bytes(n, 'little', signed=True)", "float(i)", "int(x)", "x * i"),
    *("x / n", "x // n", "x % n", "round(x)", "b + c", "b == c", "b < c", "b.startswith(c)", "b.endswith(c)"),
    *(
        "b.join([c, c])",
        "b.decode()",
        "b.decode('ascii')",
        "b.decode(errors='replace')",
        "int(b)",
        "int(s)",
        "bytes(n)",
    ),
    *("s.encode()", "s.strip()", "s.lstrip(t)", "s.rstrip(t)", "s.lower()", "s.isalnum()", "s == t", "s.split(t)"),
    *("s.startswith(t)", "s.endswith(t)", "s.removeprefix(t)", "s.removesuffix(t)", "items.pop()", "items.pop(i)"),
    *("items.index(i)", "items.count(i)", "[each for each in range(i, i + 3)]", "[each for each in reversed(row)]"),
]

KNOWN_DIFFERENCES = {
    # An index beyond 62 bits raises another error than IndexError. test_modules.py checks the handlers.
    **dict.fromkeys(("b[i]", "s[i]", "items[i]", "row[i]", "items.pop(i)"), lambda _, i: abs(i) >= 2**62),
    # A negative length raises SystemError. test_modules.py checks that lengths are constants.
    **dict.fromkeys(("i.to_bytes(n, 'big')", "i.to_bytes(n, 'little', signed=True)"), lambda _, n: n < 0),
    # The last bit of the quotient may differ.
    "i / n": lambda i, _: abs(i) > 2**53,
    # A final sigma is converted like any other. test_modules.py forbids the method.
    "s.lower()": lambda s: "Σ" in s,
}
"""The differences that are not corrected, each with a function that recognizes the affected arguments."""


def variables_of(expression):
    return [name for name in compile(expression, "", "eval").co_names if name in ARGUMENTS]


def module_source():
    """Return a module with one function for each expression."""
    functions = []
    for number, expression in enumerate(EXPRESSIONS):
        parameters = ", ".join(f"{name}: {ARGUMENTS[name][0]}" for name in variables_of(expression))
        functions.append(f"def operation_{number}({parameters}) -> object:\n    return {expression}\n")
    return "".join(functions)


def differences(compiled):
    """Describe the first difference between the module ``compiled`` and Python, for each expression that has one."""
    plain, found = {}, {}
    exec(module_source(), plain)
    for number, expression in enumerate(EXPRESSIONS):
        for arguments in product(*(ARGUMENTS[name][1] for name in variables_of(expression))):
            expected, actual = (outcome(each[f"operation_{number}"], arguments) for each in (plain, vars(compiled)))
            if actual != expected and not KNOWN_DIFFERENCES.get(expression, lambda *_: False)(*arguments):
                found.setdefault(expression, f"{arguments!a} gives {actual}, not {expected}")
    return found


def outcome(function, arguments):
    try:
        return ascii(function(*map(copy, arguments)))
    except Exception as error:
        return type(error).__name__
