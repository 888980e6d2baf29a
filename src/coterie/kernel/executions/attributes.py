"""Which attributes of an object were given to it, and which its class makes up, judged by the class's code.

What an object was given says which one it is: the address of a mail, or the URL of a client. What it makes
up, such as a token, a time or a counter, differs from one attempt to the next.
"""

from __future__ import annotations

import ast
import dis
import inspect
import linecache
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from types import CodeType, FunctionType

__all__ = ["Attributes", "attributes_of"]

_PURE_FUNCTIONS = {
    "Decimal",
    "Path",
    "UUID",
    "abs",
    "chr",
    "float",
    "int",
    "max",
    "min",
    "ord",
    "round",
    "str",
}
_PURE_ATTRIBUTES = {"decode", "encode", "format", "join", "lower", "replace", "strip", "upper", "id", "pk"}
"""Any other attribute of a parameter may be the state of a client."""


@dataclass(slots=True)
class Attributes:
    """The names of the attributes of a class, by where their values come from."""

    parameters: set[str] = field(default_factory=set)
    """Those of the constructor."""
    takes_any: bool = False
    """Whether it takes any keyword, as that of an ORM does."""
    given: set[str] = field(default_factory=set)
    """The constructor computes them from its parameters alone."""
    made_up: set[str] = field(default_factory=set)
    """The constructor takes them from elsewhere."""
    reassigned: set[str] = field(default_factory=set)
    """A method assigns them."""


@lru_cache(maxsize=1024)
def attributes_of(kind: type) -> Attributes:
    """Return what the code of a class and of its bases does with attributes."""
    found = Attributes()
    with suppress(TypeError, ValueError):
        parameters = inspect.signature(kind).parameters
        found.parameters.update(parameters)
        found.takes_any = any(each.kind is each.VAR_KEYWORD for each in parameters.values())
    for owner in kind.__mro__:
        for name, member in tuple(vars(owner).items()):
            with suppress(Exception):  # A descriptor may be a proxy for something that is not there.
                if hasattr(type(member), "__get__") and hasattr(member, "func"):  # A cached property.
                    found.reassigned.add(name)
                for function in _functions_of(member):
                    if name == "__init__":
                        _read_constructor(function, owner, found)
                    elif name != "__setstate__":
                        found.reassigned.update(_stored_by(function.__code__))
    # Django calls a function for the default of a field, such as `uuid4`.
    columns = getattr(getattr(kind, "_meta", None), "concrete_fields", ())
    found.made_up.update(each.attname for each in columns if each.has_default() and callable(each.default))
    return found


def _functions_of(member: object) -> list[FunctionType]:
    parts = [member.fget, member.fset] if isinstance(member, property) else [member]
    unwrapped = (inspect.unwrap(each) for each in parts if isinstance(each, FunctionType))
    return [each for each in unwrapped if isinstance(each, FunctionType)]


def _stored_by(code: CodeType) -> Iterator[str]:
    yield from (each.argval for each in dis.get_instructions(code) if each.opname == "STORE_ATTR")
    for inner in filter(inspect.iscode, code.co_consts):
        yield from _stored_by(inner)


def _read_constructor(function: FunctionType, owner: type, found: Attributes) -> None:
    code = function.__code__
    # Not by its line alone: a deployment may have changed the file since it was imported.
    candidates = _constructors_in(code.co_filename).get(owner.__name__, [])
    if not candidates:  # It is generated, as in a dataclass, or its source is not there.
        found.made_up.update(_stored_by(code))
        return
    tree = min(candidates, key=lambda each: abs(each.lineno - code.co_firstlineno))
    this, *parameters = inspect.signature(function).parameters
    is_given = dict.fromkeys(parameters, True)
    for target, value in _assignments(tree):
        is_derived = _is_derived(value, is_given)
        if isinstance(target, ast.Name):
            is_given[target.id] = is_given.get(target.id, True) and is_derived
        elif isinstance(target, ast.Attribute) and ast.unparse(target.value) == this:
            name = f"_{owner.__name__.lstrip('_')}{target.attr}" if target.attr[:2] == "__" else target.attr
            (found.given if is_derived else found.made_up).add(name)


@lru_cache(maxsize=256)
def _constructors_in(path: str) -> dict[str, list[ast.FunctionDef]]:
    """Return the constructors in a file, by the name of their class."""
    found: dict[str, list[ast.FunctionDef]] = {}
    with suppress(SyntaxError):
        for node in ast.walk(ast.parse("".join(linecache.getlines(path)))):
            if isinstance(node, ast.ClassDef):
                methods = (each for each in node.body if isinstance(each, ast.FunctionDef))
                found.setdefault(node.name, []).extend(each for each in methods if each.name == "__init__")
    return found


def _assignments(tree: ast.AST) -> Iterator[tuple[ast.expr, ast.expr]]:
    """Yield each target with its value, in the order of the source."""
    nodes = (each for each in ast.walk(tree) if isinstance(each, ast.Assign | ast.AnnAssign | ast.AugAssign))
    for node in sorted(nodes, key=lambda each: (each.lineno, each.col_offset)):
        if (value := node.value) is None:
            continue
        for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
            targets = target.elts if isinstance(target, ast.Tuple) else [target]
            if isinstance(value, ast.Tuple) and len(value.elts) == len(targets) > 1:
                yield from zip(targets, value.elts, strict=True)
            else:
                yield from ((each, value) for each in targets)


def _is_derived(value: ast.expr, is_given: Mapping[str, bool]) -> bool:
    """Return whether an expression uses what was given, and nothing that could make up a value."""
    nodes = [*ast.walk(value)]
    used = {each.id for each in nodes if isinstance(each, ast.Name)} - _PURE_FUNCTIONS
    return bool(used) and all(map(is_given.get, used)) and all(map(_is_pure, nodes))


def _is_pure(node: ast.AST) -> bool:
    match node:
        case ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(value=str(name))):
            return name in _PURE_ATTRIBUTES
        case ast.Call(func=ast.Name(id=name)):
            return name in _PURE_FUNCTIONS
    return not isinstance(node, ast.List | ast.Dict | ast.Set)  # More may be put into it.
