"""Which attributes of an object were given to it, and which its class makes up, judged by the class's code.

What an object was given says which one it is: the address of a mail, or the URL of a client. What it makes
up, such as a token, a time or a counter, differs from one attempt to the next.
"""

from __future__ import annotations

import ast
import dis
import inspect
import linecache
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import chain, repeat
from types import CodeType, FunctionType, MemberDescriptorType
from typing import NamedTuple, TypeAlias

__all__ = ["Attributes", "attributes_of", "called_by"]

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
_NOISE = re.compile(r"(monotonic|perf_counter|time)(_ns)?|(utc)?now|today|getpid|gethostname")
"""The functions that say when or where the code runs."""
_COLLECTIONS = re.compile(r"(Bytes|String)IO|Counter|bytearray|deque|(default|Ordered)?[dD]ict|list|set")
_FILLERS = {"add", "append", "appendleft", "extend", "insert", "setdefault", "update", "write"}

_Function: TypeAlias = ast.FunctionDef | ast.AsyncFunctionDef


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
    built: set[str] = field(default_factory=set)
    """They are all that is left of a parameter: `self.url = urljoin(BASE, path)`."""
    copied: set[str] = field(default_factory=set)
    """Those of the `built` ones that are only taken out of it: `self.name = row["name"]`."""
    filled: set[str] = field(default_factory=set)
    """A method puts something into them: `self.message["To"] = address`."""
    own: set[str] = field(default_factory=set)
    """The class computes them, and they cannot say anything new about what it was given."""
    constants: dict[str, object] = field(default_factory=dict)
    """The values that the constructor begins them with."""


class _Assignment(NamedTuple):
    name: str
    value: ast.expr
    parameters: set[str]
    """Those of its function that the value may come from."""
    is_derived: bool
    """Whether it comes from nothing else."""
    is_added: bool
    """Whether it is put into the attribute, as in `self.rows.append(row)`."""


@lru_cache(maxsize=1024)
def attributes_of(kind: type) -> Attributes:
    """Return what the code of a class and of its bases does with attributes."""
    found = Attributes()
    with suppress(TypeError, ValueError):
        parameters = inspect.signature(kind).parameters
        found.parameters.update(parameters)
        found.takes_any = any(each.kind is each.VAR_KEYWORD for each in parameters.values())
    at_first, later = list[_Assignment](), list[_Assignment]()
    for owner in kind.__mro__:
        for name, member in tuple(vars(owner).items()):
            with suppress(Exception):  # A descriptor may be a proxy for something that is not there.
                if hasattr(type(member), "__get__") and hasattr(member, "func"):  # A cached property.
                    found.reassigned.add(name)
                    found.own.add(name)
                elif type(member) is MemberDescriptorType and not hasattr(owner, "__slots__"):  # It is in C.
                    found.own.add(name)
                for function in _functions_of(member):
                    stored = _stored_by(function.__code__)
                    assignments = [*_assignments_of(function, owner)]
                    if name == "__init__":
                        at_first += assignments
                        found.made_up.update(() if assignments else stored)  # Its source is not there.
                    elif name != "__setstate__":
                        later += assignments
                        found.reassigned.update(stored)
    _classify(at_first, later, found)
    # Django calls a function for the default of a field, such as `uuid4`.
    columns = getattr(getattr(kind, "_meta", None), "concrete_fields", ())
    defaults = {each.attname for each in columns if each.has_default() and callable(each.default)}
    found.made_up |= defaults
    found.own |= defaults
    return found


def _classify(at_first: list[_Assignment], later: list[_Assignment], found: Attributes) -> None:
    kept = {name for each in at_first if each.is_derived and not _is_a_part(each) for name in each.parameters}
    for name, value, parameters, is_derived, is_added in at_first:
        if not is_added:
            (found.given if is_derived else found.made_up).add(name)
        if parameters - kept:
            found.built.add(name)
            if {*map(called_by, ast.walk(value))} <= {"", "get", *_PURE_FUNCTIONS, *_PURE_ATTRIBUTES}:
                found.copied.add(name)
        elif not is_derived and not _is_collection(value):
            try:
                found.constants.setdefault(name, ast.literal_eval(value))
            except (ValueError, TypeError):
                found.own.add(name)
    found.filled.update(each.name for each in later if each.is_added)
    found.own.update(each.name for each in later if each.is_added or not _is_blank(each.value))
    found.own -= found.given | found.built | {each.name for each in later if each.parameters}


def _is_a_part(assignment: _Assignment) -> bool:
    return assignment.is_added or isinstance(assignment.value, ast.Attribute | ast.Subscript)


def _functions_of(member: object) -> list[FunctionType]:
    parts = [member.fget, member.fset] if isinstance(member, property) else [member]
    unwrapped = (inspect.unwrap(each) for each in parts if isinstance(each, FunctionType))
    return [each for each in unwrapped if isinstance(each, FunctionType)]


def _stored_by(code: CodeType) -> Iterator[str]:
    yield from (each.argval for each in dis.get_instructions(code) if each.opname == "STORE_ATTR")
    for inner in filter(inspect.iscode, code.co_consts):
        yield from _stored_by(inner)


def _assignments_of(method: FunctionType, owner: type) -> Iterator[_Assignment]:
    """Yield what a method assigns to its object; nothing if it is generated, as in a dataclass."""
    code = method.__code__
    # Not by its line alone: a deployment may have changed the file since it was imported.
    if not (candidates := _methods_in(code.co_filename).get((owner.__name__, code.co_name))):
        return
    tree = min(candidates, key=lambda each: abs(each.lineno - code.co_firstlineno))
    this, *parameters = [*inspect.signature(method).parameters] or [""]
    is_given, sources = dict.fromkeys(parameters, True), {name: {name} for name in parameters}
    # The variable of a loop or of a `with` may come from any parameter.
    variables = {
        each.id for each in ast.walk(tree) if isinstance(each, ast.Name) and type(each.ctx) is ast.Store
    }
    for target, value, is_added in _assignments(tree):
        used = [ast.unparse(each) for each in ast.walk(value) if isinstance(each, ast.Name | ast.Attribute)]
        origins = {each for name in used for each in sources.get(name, parameters * (name in variables))}
        if not isinstance(value, ast.Dict) and any(map(_NOISE.fullmatch, map(called_by, ast.walk(value)))):
            origins.clear()
        is_derived, text = _is_derived(value, is_given), ast.unparse(target)
        sources[text] = sources.get(text, set()) | origins
        if isinstance(target, ast.Name):
            is_given[text] = is_given.get(text, True) and is_derived
        elif isinstance(target, ast.Attribute) and ast.unparse(target.value) == this:
            name = f"_{owner.__name__.lstrip('_')}{target.attr}" if target.attr[:2] == "__" else target.attr
            yield _Assignment(name, value, origins, is_derived, is_added)


@lru_cache(maxsize=32)
def _methods_in(path: str) -> dict[tuple[str, str], list[_Function]]:
    """Return the methods in a file, by the name of their class and their own."""
    found: dict[tuple[str, str], list[_Function]] = {}
    with suppress(SyntaxError):
        for node in ast.walk(ast.parse("".join(linecache.getlines(path)))):
            if isinstance(node, ast.ClassDef):
                for each in (each for each in node.body if isinstance(each, _Function)):
                    found.setdefault((node.name, each.name), []).append(each)
    return found


def called_by(node: ast.AST) -> str:
    """Return the last part of the name that an expression calls, if it is a call."""
    return ast.unparse(node.func).partition("[")[0].rpartition(".")[2] if isinstance(node, ast.Call) else ""


def _is_collection(value: ast.expr) -> bool:
    """Return whether an expression makes a collection, into which anything may be put."""
    return bool(_COLLECTIONS.fullmatch(called_by(value))) or ast.unparse(value) in {"[]", "{}"}


def _is_blank(value: ast.expr) -> bool:
    """Return whether an expression merely resets what it is assigned to."""
    return _is_collection(value) or ast.unparse(value) in {"None", "''"}


def _assignments(tree: ast.AST) -> Iterator[tuple[ast.expr, ast.expr, bool]]:
    """Yield each target with its value in the order of the source, and whether that is only put into it."""
    statements = (each for each in ast.walk(tree) if isinstance(each, ast.stmt))
    for node in sorted(statements, key=lambda each: (each.lineno, each.col_offset)):
        match node:
            case ast.Expr(ast.Call(ast.Attribute(target, method), values, named)) if method in _FILLERS:
                yield _holder_of(target), ast.Tuple([*values, *(each.value for each in named)]), True
            case ast.Assign(targets, value):
                yield from (each for target in targets for each in _unpacked(target, value))
            case ast.AnnAssign(target, value=ast.expr() as value) | ast.AugAssign(target, value=value):
                yield from _unpacked(target, value)


def _unpacked(target: ast.expr, value: ast.expr) -> Iterator[tuple[ast.expr, ast.expr, bool]]:
    if isinstance(target, ast.Tuple):
        values = value.elts if isinstance(value, ast.Tuple) else []
        pairs = map(_unpacked, target.elts, values if len(values) == len(target.elts) else repeat(value))
        yield from chain.from_iterable(pairs)
    elif isinstance(target, ast.Subscript):
        yield _holder_of(target), ast.Tuple([target.slice, value]), True
    else:
        yield _holder_of(target), value, _holder_of(target) is not target


def _holder_of(target: ast.expr) -> ast.expr:
    """Return the variable or the attribute in which a place is: `self.http` for `self.http.headers[name]`."""
    while isinstance(target, ast.Subscript | ast.Attribute):
        if isinstance(target, ast.Attribute) and isinstance(target.value, ast.Name):
            break
        target = target.value
    return target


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
