"""Gives each simulated process its own iteration order for sets, and its own `hash()` of strings.

Real processes differ in both, because Python salts the hashes of strings. Simulated hosts share one
interpreter, and so one salt. A host therefore rewrites the program's own modules as it compiles them, so that
every iteration goes through this module. The sets themselves are unchanged, so a library that iterates over a
set, or prints it, sees the same order on every host.
"""

import ast
import builtins
import dataclasses
import datetime as dt
import enum
import sys
from collections.abc import Callable
from functools import lru_cache, partial
from importlib.machinery import SourceFileLoader
from types import BuiltinMethodType, CodeType, ModuleType
from typing import Any

import msgspec

from ..errors import is_own
from .environment import Environment
from .patches import Patches, current_environment

_WALK = "__coterie_walk__"
_CALL = "__coterie_call__"
_WALKERS = {
    each.__name__: each for each in (list, tuple, iter, enumerate, zip, map, filter, sorted, min, max)
}
_METHODS = frozenset({"join", "extend", "pop"})
_SALTED = frozenset(each.__hash__ for each in (str, bytes, enum.Enum, dt.date, dt.datetime))


def compile_on_hosts(patches: Patches) -> None:
    """Make hosts rewrite the program's modules on import, so that set order differs between processes."""
    patches.simulate(SourceFileLoader, {"get_code": _get_code})


def patch(patches: Patches) -> None:
    """Add the helpers that rewritten modules call to `builtins`."""
    for name, function in ((_WALK, _walk), (_CALL, _call)):
        setattr(builtins, name, function)
        patches.on_close(delattr, builtins, name)


def compile_ahead() -> None:
    """Rewrite and cache the program's imported modules now, so that each forked simulation need not."""
    for module in list(sys.modules.values()):
        loader = vars(module).get("__loader__") if type(module) is ModuleType else None
        if type(loader) is SourceFileLoader and is_own(loader.path):
            _compiled(loader.get_data(loader.path), loader.path)


def _get_code(
    here: Environment,
    original: Callable[[SourceFileLoader, str], CodeType | None],
    loader: SourceFileLoader,
    name: str,
) -> CodeType | None:
    if here.files is None or not is_own(loader.path):  # The world's modules outlive the simulation.
        return original(loader, name)
    return _compiled(loader.get_data(loader.path), loader.path)


@lru_cache(maxsize=4096)
def _compiled(source: bytes, file: str) -> CodeType:
    return compile(_Rewriter().visit(ast.parse(source, file)), file, "exec", dont_inherit=True)


class _Rewriter(ast.NodeTransformer):
    """Wraps each iterated expression in `_walk`, and each function that may iterate or hash in `_call`."""

    def visit(self, node: ast.AST) -> Any:
        if isinstance(node, ast.FunctionDef) and node.name == "__hash__":
            return node  # It may have to agree with the hash of a string.
        self.generic_visit(node)
        match node:
            case ast.For() | ast.comprehension(is_async=0):
                node.iter = _around(_WALK, node.iter)
            case ast.ListComp(elt=ast.Starred() as item) | ast.GeneratorExp(elt=ast.Starred() as item):
                item.value = _around(_WALK, item.value)
            case ast.YieldFrom() | ast.Assign(targets=[ast.Tuple()]):
                node.value = _around(_WALK, node.value)
            case ast.Call() | ast.List(ctx=ast.Load()) | ast.Tuple(ctx=ast.Load()):
                for each in node.args if isinstance(node, ast.Call) else node.elts:
                    if isinstance(each, ast.Starred):
                        each.value = _around(_WALK, each.value)
        match node:
            case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)):
                if name in _WALKERS or name in _METHODS or name == "hash":
                    node.func = _around(_CALL, node.func)
        return node


def _around(helper: str, node: ast.expr) -> ast.expr:
    return ast.copy_location(
        ast.Call(ast.copy_location(ast.Name(helper, ast.Load()), node), [node], []), node
    )


def _walk(items: Any) -> object:
    """Return `items` unchanged, or for a set with salted hashes, an iterator in this process's order."""
    if type(items) not in {set, frozenset} or not any(map(_is_salted, items)):
        return items
    # Zipped with the set itself, which raises if it is changed meanwhile.
    return (item for _, item in zip(items, sorted(items, key=_salted_hash), strict=False))


def _call(function: Any) -> object:
    """Wrap a builtin so that it uses this process's set order and hashes. Return other functions as is."""
    name = getattr(function, "__name__", "") if type(function) in {type, BuiltinMethodType} else ""
    if function is hash:
        return lambda value: _salted_hash(value) if _is_salted(value) else hash(value)
    if name == "pop":
        if type(function.__self__) is set:
            return partial(_pop, function.__self__)
        return function
    if _WALKERS.get(name) is function or (name in _METHODS and type(function.__self__) in {str, bytes, list}):
        return partial(_walking, function)
    return function


def _walking(function: Callable[..., object], /, *args: object, **options: object) -> object:
    compares_arguments = function in (min, max) and len(args) > 1
    if compares_arguments:
        return function(*args, **options)
    return function(*map(_walk, args), **options)


def _pop(items: set[object]) -> object:
    if not any(map(_is_salted, items)):
        return items.pop()
    first = min(items, key=_salted_hash)
    items.remove(first)
    return first


def _is_salted(value: object) -> bool:
    """Return whether the hash of `value` differs between real processes, as the hash of a string does."""
    if isinstance(value, msgspec.Struct):
        value = msgspec.structs.astuple(value)
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        value = tuple(getattr(value, field.name) for field in dataclasses.fields(value) if field.compare)
    elif isinstance(value, frozendict):
        value = tuple(value.items())
    if isinstance(value, (tuple, frozenset)):
        return any(map(_is_salted, value))
    return type(value).__hash__ in _SALTED


def _salted_hash(value: object) -> int:
    here = current_environment()
    return hash(value if here is None else (here.fabric.tape.seed, here.pid, value))
