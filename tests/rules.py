"""Checks of the project's coding rules on source text. Each check returns a list of violations, empty if none."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache, lru_cache
from pathlib import Path

import attrs

ROOT = Path(__file__).resolve().parent.parent
BASE = frozenset({"types", "levels", "errors", "config", "octets", "reporting", "text_files"})
KEYS = BASE | {"shards", "kv"}
CORE = KEYS | {"requests", "raft", "learner", "placement", "admin", "host", "archive"}
SERVER = CORE | {"wire", "access", "tls", "tunnel", "storage", "transport", "server", "platform"}
ROUTER_CORE = "router.core"
ROUTER_API = "router"

ALLOWED_IMPORTS: dict[str, frozenset[str]] = {
    "types": frozenset(),
    "levels": frozenset(),
    "errors": frozenset({"types"}),
    "config": frozenset({"types", "errors"}),
    "octets": frozenset(),
    "platform": frozenset(),
    "freezing": frozenset(),
    "reporting": frozenset({"types", "errors"}),
    "text_files": frozenset({"errors"}),
    "raft": BASE,
    "shards": BASE,
    "kv": BASE | {"shards"},
    "requests": KEYS,
    "learner": KEYS | {"raft"},
    "placement": KEYS | {"requests"},
    "admin": KEYS | {"requests", "placement"},
    "host": CORE - {"admin", "archive"},
    "archive": CORE,
    "wire": CORE | {"platform"},
    "storage": CORE | {"wire", "platform"},
    "access": KEYS | {"requests", "wire"},
    "tls": KEYS | {"requests", "wire", "access", "platform"},
    "tunnel": BASE | {"tls"},
    "transport": CORE | {"wire", "access", "tls", "tunnel", "platform"},
    "server": SERVER,
    "sim": CORE | {ROUTER_CORE},
    "gateway": KEYS | {"requests", "placement", "admin", "access", "tls", "tunnel", "platform", ROUTER_API},
    "benchmark": BASE | {ROUTER_API},
    "bulk": KEYS | {"requests", ROUTER_API, ROUTER_CORE},
    "local": SERVER | {ROUTER_API},
    "archiving": CORE | {"wire", "storage", "platform", ROUTER_API},
    "deploy": SERVER | {"gateway", "local", ROUTER_API},
    "cli": SERVER | {"sim", "archiving", "deploy", "gateway", "benchmark", "bulk", "local", ROUTER_API, ROUTER_CORE},
    "embedding": SERVER | {"local", ROUTER_API},
    "testing": SERVER | {"local", ROUTER_API},
    ROUTER_CORE: KEYS | {"requests"},
    ROUTER_API: KEYS | {"requests", "placement", "admin", ROUTER_CORE, "wire", "access", "tls", "tunnel", "platform"},
}
"""The packages that each package may import, besides itself and ``ALWAYS_IMPORTABLE``."""

ALWAYS_IMPORTABLE = frozenset(
    {"shardraft", "shardraft.__version__", "shardraft.build", "shardraft.why_plain", "shardraft._import_lazily"}
)
"""The names of the top-level package that every package may import."""

PURE = CORE | {"sim", ROUTER_CORE}
"""The packages that must use no clock, entropy, threads, logging or I/O."""

# fmt: off
IMPURE_MODULES = frozenset({
    "anyio", "asyncio", "capnp", "concurrent", "contextvars", "datetime", "fcntl", "io", "lmdb", "logging",
    "multiprocessing", "os", "pathlib", "queue", "sched", "secrets", "select", "selectors", "shutil", "signal",
    "socket", "sqlite3", "ssl", "subprocess", "sys", "tempfile", "threading", "time", "trio", "uuid", "warnings",
    "weakref",
})
# fmt: on
IMPURE_CALLS = frozenset({"open", "print", "input", "breakpoint"})
FILE_LINES_MAX = 700
FUNCTION_LINES_MAX = 60


@attrs.frozen(slots=True)
class Module:
    """One source file of the product, with its dotted module name and its text."""

    name: str
    text: str
    is_package: bool = False

    @property
    def tree(self) -> ast.Module:
        return _parse(self.text)

    @property
    def package(self) -> str:
        return package_of(self.name)


@lru_cache(maxsize=1)  # The trees of all files are millions of objects, which would slow each later garbage collection.
def _parse(text: str) -> ast.Module:
    return ast.parse(text)


def _children(node: ast.AST) -> list[ast.AST]:
    """Return the statements and clauses directly in ``node``. Most nodes are expressions, which contain none."""
    return [
        child for field in ("body", "handlers", "cases", "orelse", "finalbody") for child in getattr(node, field, ())
    ]


def _statements(node: ast.AST) -> Iterator[ast.AST]:
    for child in _children(node):
        yield child
        yield from _statements(child)


def package_of(name: str) -> str:
    """Return the key in ``ALLOWED_IMPORTS`` for one of our dotted module names, or "" for ``shardraft`` itself."""
    parts = name.split(".")
    if parts[0] == "shardraft_router":
        return ROUTER_CORE if parts[1:2] == ["core"] else ROUTER_API
    return parts[1] if len(parts) > 1 else ""


def product() -> list[Module]:
    """Return every module of ``shardraft`` and ``shardraft_router``."""
    found = []
    for base, package in ((ROOT, "shardraft"), (ROOT / "router", "shardraft_router")):
        for path in sorted((base / package).rglob("*.py")):
            parts = list(path.relative_to(base).with_suffix("").parts)
            is_package = parts[-1] == "__init__"
            found.append(Module(".".join(parts[: -1 if is_package else None]), path.read_text(), is_package))
    return found


def imports_of(module: Module) -> Iterator[tuple[int, str]]:
    """Yield the line and dotted name of everything that ``module`` imports, including imports inside functions."""
    for node in _statements(module.tree):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            origin = node.module or ""
            if node.level:
                package = module.name.split(".")
                keep = len(package) - node.level + (1 if module.is_package else 0)
                origin = ".".join([*package[:keep], *([origin] if origin else [])])
            if origin != "datetime":  # Only some of its names read the clock.
                yield node.lineno, origin
            yield from ((node.lineno, f"{origin}.{alias.name}") for alias in node.names)


def upward_imports(module: Module) -> list[str]:
    """Return the imports of ``module`` that violate the layering (docs/internals/architecture.md, "Packages")."""
    if module.name in ("shardraft.__main__", "shardraft"):
        return []
    allowed = ALLOWED_IMPORTS[module.package] | {module.package}
    problems = []
    for line, name in imports_of(module):
        ours = name.split(".")[0] in ("shardraft", "shardraft_router")
        if ours and name not in ALWAYS_IMPORTABLE and package_of(name) not in allowed:
            problems.append(f"{module.name}:{line} imports {name}: {module.package} may not know {package_of(name)}")
    return problems


def impurities(module: Module) -> list[str]:
    """Return each use of a clock, entropy, threads, logging, I/O or async code, which a pure package must not have."""
    problems = []
    imports = [node for node in _statements(module.tree) if isinstance(node, ast.Import)]
    has_random = any(alias.name == "random" for node in imports for alias in node.names)
    for line, name in imports_of(module):
        top, _, rest = name.partition(".")
        if (top in IMPURE_MODULES and name != "datetime.timedelta") or (top == "random" and rest not in ("", "Random")):
            problems.append(f"{module.name}:{line} imports {name}")
    for node in ast.walk(module.tree):
        if isinstance(node, ast.AsyncFunctionDef | ast.Await | ast.AsyncFor | ast.AsyncWith):
            problems.append(f"{module.name}:{node.lineno} is asynchronous")
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in IMPURE_CALLS:
            problems.append(f"{module.name}:{node.lineno} calls {node.func.id}")
        elif has_random and _is_global_random(node):
            problems.append(f"{module.name}:{node.lineno} draws from the global random generator")
    return problems


def _is_global_random(node: ast.AST) -> bool:
    return (
        isinstance(node, ast.Attribute)
        and isinstance(node.value, ast.Name)
        and node.value.id == "random"
        and node.attr != "Random"
    )


def reachable(starts: list[str], modules: dict[str, Module]) -> dict[str, str]:
    """Map every module that importing ``starts`` loads to the module that imports it.

    Only the imports of the given ``modules`` are followed. Any other module is listed by its top-level name only.
    Imports under ``if TYPE_CHECKING`` load nothing and are left out.
    """
    found = dict.fromkeys(starts, "")
    waiting = list(starts)
    while waiting:
        module = modules.get(name := waiting.pop())
        if module is None:
            continue
        for target in _loaded_by(module):
            known = [".".join(target.split(".")[:end]) for end in range(1, target.count(".") + 2)]
            ours = [each for each in known if each in modules]
            for each in ours or known[:1]:
                if each not in found:
                    found[each] = name
                    waiting.append(each)
    return found


@cache
def _loaded_by(module: Module) -> list[str]:
    quiet = {
        inner
        for node in _statements(module.tree)
        if isinstance(node, ast.If) and ast.unparse(node.test).endswith("TYPE_CHECKING")
        for inner in range(node.body[0].lineno, (node.body[-1].end_lineno or 0) + 1)
    }
    return [target for line, target in imports_of(module) if line not in quiet]


def list_mismatches(package: Path) -> list[str]:
    """Return the differences between the directory ``package`` and the list of modules in its docstring.

    An item of that list starts with one or more names in double backquotes, and a colon follows them.
    """
    docstring = ast.get_docstring(_parse((package / "__init__.py").read_text())) or ""
    heads = re.findall(r"(?m)^- ((?:``[\w-]+``,\s+)*``[\w-]+``):", docstring)
    listed = {name for head in heads for name in re.findall(r"[\w-]+", head)}
    present = {path.stem for path in package.iterdir() if path.suffix in (".py", ".c")} - {"__init__"}
    present |= {path.parent.name for path in package.glob("*/__init__.py")}
    omitted = [f"{package}/__init__.py omits {name}" for name in sorted(present - listed)]
    return omitted + [f"{package}/__init__.py lists {name}, which does not exist" for name in sorted(listed - present)]


def too_long(name: str, text: str) -> list[tuple[str, int]]:
    """Return (name, lines of code) for the file and for each of its functions, if they exceed their length limit."""
    code = _code_lines(text)
    problems = [(name, len(code))] if len(code) > FILE_LINES_MAX else []
    for scope, node in _functions(_parse(text)):
        length = len(code.intersection(range(node.lineno, node.end_lineno + 1)))
        if length > FUNCTION_LINES_MAX:
            problems.append((f"{name}:{scope}", length))
    return problems


def _code_lines(text: str) -> set[int]:
    """The numbers of the lines that are not blank, a comment or part of a docstring."""
    lines = {number for number, line in enumerate(text.split("\n"), 1) if line.strip()[:1] not in ("", "#")}
    for node in _statements(_parse(text)):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str):
            lines.difference_update(range(node.lineno, node.end_lineno + 1))
    return lines


def _functions(tree: ast.AST, scope: str = "") -> Iterator[tuple[str, ast.FunctionDef | ast.AsyncFunctionDef]]:
    for node in _children(tree):
        inner = scope
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            inner = f"{scope}.{node.name}".lstrip(".")
            if not isinstance(node, ast.ClassDef):
                yield inner, node
        yield from _functions(node, inner)


def sleeps(name: str, text: str) -> list[str]:
    """Return the location of each ``sleep`` or ``sleep_until`` call.

    A test that sleeps wastes time on a fast machine, and fails on a slow one.
    """
    if "sleep" not in text:  # Walking every file's syntax tree would take seconds.
        return []
    return [
        f"{name}:{node.lineno}"
        for node in ast.walk(_parse(text))
        if isinstance(node, ast.Call)
        and (getattr(node.func, "attr", None) or getattr(node.func, "id", None)) in ("sleep", "sleep_until")
    ]
