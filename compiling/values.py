"""Rewrites attrs classes as plain classes, which mypyc can compile to native classes.

mypyc leaves a class as an ordinary Python class if it has an unknown decorator, such as ``attrs.frozen``. So this
module removes the decorator and generates the equivalent ``__init__``, ``__eq__``, ``__hash__`` and ``__repr__``.
Fields of frozen classes become ``Final``, and ``described`` rejects assignments to them, as attrs does.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator
from typing import Final

import attrs

KINDS: Final = {"attrs.frozen": True, "attrs.define": False}
"""The attrs decorators that are rewritten, and whether each makes a frozen class."""

HEAD: Final = "from __future__ import annotations"
IMPORTS: Final = (
    "from typing import Final; from shardraft._described import describe as _describe, represent as _represent"
)


class UnknownForm(Exception):
    """A class uses an attrs feature that this module cannot rewrite."""


@attrs.frozen(slots=True)
class Field:
    """One field of an attrs class. ``default`` and ``factory`` are source text, and at most one of them is set."""

    name: str
    annotation: str
    default: str | None
    factory: str | None
    init: bool
    eq: bool
    repr: bool
    kw_only: bool
    lines: tuple[int, int]

    @property
    def argument(self) -> str:
        return self.name.lstrip("_")

    def parameter(self) -> str:
        """Return this field's parameter in the signature of ``__init__``."""
        if self.factory is not None:
            return f"{self.argument}: {self.annotation} | None = None"
        return f"{self.argument}: {self.annotation}" + (f" = {self.default}" if self.default is not None else "")

    def assignment(self) -> str:
        """Return this field's assignment in the body of ``__init__``."""
        if self.factory is not None:
            return f"self.{self.name} = {self.argument} if {self.argument} is not None else {self.factory}()"
        return f"self.{self.name} = {self.argument}"

    def definition(self) -> str:
        """Return the source of an ``attrs.field`` call that is equivalent to this field."""
        options = {"type": repr(self.annotation), "default": self.default, "factory": self.factory}
        options |= {name: "False" for name in ("init", "eq", "repr") if not getattr(self, name)}
        options["kw_only"] = "True" if self.kw_only else None
        return f"attrs.field({', '.join(f'{name}={text}' for name, text in options.items() if text is not None)})"


@attrs.frozen(slots=True)
class AttrsClass:
    """One attrs class."""

    name: str
    doc: str | None
    is_frozen: bool
    has_eq: bool
    inherited: tuple[Field, ...]
    """The fields of its base classes."""
    fields: tuple[Field, ...]
    methods: frozenset[str]
    """The names of the methods that the class defines itself."""
    decorator_lines: tuple[int, int]
    last_line: int

    @property
    def all_fields(self) -> tuple[Field, ...]:
        return (*self.inherited, *self.fields)

    @property
    def has_own_init(self) -> bool:
        """Whether the class defines ``__init__``.

        As with attrs, the generated constructor is then ``__attrs_init__``.
        """
        return "__init__" in self.methods

    def declarations(self) -> Iterator[tuple[tuple[int, int], str]]:
        """Yield the line range of each field that is not inherited, with the declaration that replaces it."""
        for field in self.fields:
            # mypy does not allow Final for a field that is assigned outside __init__.
            kept = self.is_frozen and field.init and not self.has_own_init
            yield field.lines, f"    {field.name}: " + (f"Final[{field.annotation}]" if kept else field.annotation)

    def plain_methods(self) -> list[str]:
        """Return the source lines of the methods that attrs would generate."""
        lines = self._init()
        if self.has_eq and "__eq__" not in self.methods:
            lines += self._eq()
        if self.has_eq and "__hash__" not in self.methods:
            lines += self._hash()
        return lines if "__repr__" in self.methods else lines + self._repr()

    def description(self) -> str:
        """Return the source of this class's call of ``described.describe``."""
        fields = "{" + ", ".join(f"{field.name!r}: {field.definition()}" for field in self.all_fields) + "}"
        positional = " ".join(field.name for field in self.all_fields if field.init and not field.kw_only)
        frozen = " ".join(field.name for field in self.all_fields if field.init and self.is_frozen)
        return f"_describe({self.name}, {fields!r}, globals(), {positional!r}, {frozen!r}, {self.doc!r})"

    def _init(self) -> list[str]:
        taken = [field for field in self.all_fields if field.init]
        by_name = [field.parameter() for field in taken if field.kw_only]
        parameters = ["self", *(field.parameter() for field in taken if not field.kw_only)]
        parameters += ["*", *by_name] if by_name else []
        body = [field.assignment() for field in taken]
        body += ["self.__attrs_post_init__()"] if "__attrs_post_init__" in self.methods else []
        name = "__attrs_init__" if self.has_own_init else "__init__"
        return _method(f"{name}({', '.join(parameters)}) -> None", body or ["pass"])

    def _eq(self) -> list[str]:
        compared = [f"self.{field.name} == other.{field.name}" for field in self.all_fields if field.eq]
        body = [
            f"if type(other) is not {self.name}:",
            "    return False",
            f"assert isinstance(other, {self.name})",
            f"return {' and '.join(compared) or 'True'}",
        ]
        return _method("__eq__(self, other: object) -> bool", body)

    def _hash(self) -> list[str]:
        hashed = "".join(f"self.{field.name}, " for field in self.all_fields if field.eq)
        refused = f"raise TypeError(\"unhashable type: '{self.name}'\")"
        return _method("__hash__(self) -> int", [f"return hash(({hashed}))" if self.is_frozen else refused])

    def _repr(self) -> list[str]:
        shown = " ".join(field.name for field in self.all_fields if field.repr)
        return _method("__repr__(self) -> str", [f"return _represent(self, {shown!r})"])


def _method(signature: str, body: Iterable[str]) -> list[str]:
    return ["", f"    def {signature}:", *(f"        {line}" for line in body)]


class Plain:
    """Rewrites the attrs classes of one module after another. A base class must be rewritten before its subclasses."""

    def __init__(self) -> None:
        self._fields: dict[str, tuple[Field, ...]] = {}

    def plain(self, text: str) -> str:
        """Return the module's source with its attrs classes rewritten as plain classes. Raises ``UnknownForm``."""
        values = [value for node in ast.parse(text).body if (value := self._value(node))]
        if not values:
            return text
        lines = text.split("\n")
        for value in reversed(values):
            lines[value.last_line : value.last_line] = value.plain_methods()
            for (first, last), declaration in reversed(list(value.declarations())):
                lines[first - 1 : last] = [declaration]
            first, last = value.decorator_lines
            del lines[first - 1 : last]
        lines.insert(lines.index(HEAD) + 1, IMPORTS)
        return "\n".join([*lines, *(value.description() for value in values), ""])

    def _value(self, node: ast.stmt) -> AttrsClass | None:
        if not isinstance(node, ast.ClassDef):
            return None
        for decorator in node.decorator_list:
            call = _as_call(decorator)
            kind = ast.unparse(call.func)
            if kind in KINDS:
                options = {str(keyword.arg): ast.literal_eval(keyword.value) for keyword in call.keywords}
                return self._read(node, decorator, KINDS[kind], options)
        return None

    def _read(self, node: ast.ClassDef, decorator: ast.expr, is_frozen: bool, options: dict[str, bool]) -> AttrsClass:
        if len(node.decorator_list) > 1 or options.keys() - {"slots", "eq", "kw_only", "init"}:
            raise UnknownForm(f"{node.name}: {ast.unparse(decorator)}")
        value = AttrsClass(
            name=node.name,
            doc=ast.get_docstring(node),
            is_frozen=is_frozen,
            has_eq=options.get("eq", True),
            inherited=tuple(field for base in node.bases for field in self._fields.get(ast.unparse(base), ())),
            fields=tuple(_fields_of(node, options.get("kw_only", False))),
            methods=frozenset(part.name for part in node.body if isinstance(part, ast.FunctionDef)),
            decorator_lines=(decorator.lineno, _last_line(decorator)),
            last_line=_last_line(node),
        )
        self._fields[node.name] = value.all_fields
        return value


def is_attrs_class(node: ast.ClassDef) -> bool:
    """Returns whether ``Plain`` rewrites this class."""
    return any(ast.unparse(_as_call(decorator).func) in KINDS for decorator in node.decorator_list)


def _as_call(decorator: ast.expr) -> ast.Call:
    return decorator if isinstance(decorator, ast.Call) else ast.Call(decorator, [], [])


def _fields_of(node: ast.ClassDef, kw_only: bool) -> Iterator[Field]:
    for part in node.body:
        if isinstance(part, ast.AnnAssign) and isinstance(part.target, ast.Name):
            annotation = ast.unparse(part.annotation)
            if not annotation.startswith("ClassVar"):
                yield _field(part, part.target.id, annotation, kw_only)


def _field(part: ast.AnnAssign, name: str, annotation: str, kw_only: bool) -> Field:
    """Parse one annotated assignment, including the options of ``attrs.field``."""
    texts: dict[str, str] = {}
    switches = {"init": True, "eq": True, "repr": True, "kw_only": kw_only}
    if isinstance(part.value, ast.Call) and ast.unparse(part.value.func) == "attrs.field":
        for keyword in part.value.keywords:
            if keyword.arg in switches:
                switches[keyword.arg] = ast.literal_eval(keyword.value)
            elif keyword.arg in ("default", "factory"):
                texts[keyword.arg] = ast.unparse(keyword.value)
            else:
                raise UnknownForm(f"{name}: {ast.unparse(part.value)}")
    elif part.value is not None:
        texts["default"] = ast.unparse(part.value)
    lines = (part.lineno, _last_line(part))
    return Field(name, annotation, texts.get("default"), texts.get("factory"), **switches, lines=lines)


def _last_line(node: ast.stmt | ast.expr) -> int:
    assert node.end_lineno is not None, "a parsed node must have an end position"
    return node.end_lineno
