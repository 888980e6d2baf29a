"""Finds strong maps that are only ever added to, and so pay for coordination that they do not need.

Source: Hellerstein and Alvaro, "Keeping CALM: When Distributed Consistency Is Easy" (2020).
"""

import ast
import sys
import time
from collections.abc import Iterator

from coterie._core.maps import StrongMap

from ..findings import DesignFinding
from ..program import ReviewedProgram, Use
from ..source import Code, is_installed, names_in, tree_of
from .clocks import is_unique

_READS = {"get", "get_many", "get_item", "scan", "watch"}


def maps_that_only_grow(program: ReviewedProgram) -> Iterator[DesignFinding]:
    """Yield each map whose writes all add to a value, or all add a new key that nobody looks up."""
    for name, mapping in program.app.declared(StrongMap).items():
        uses = [use for _, use in program.uses() if use.handle is mapping]
        writes = [use for use in uses if use.method not in _READS]
        if not writes:
            continue
        if all(map(_adds_to_a_value, writes)):
            harmless = _READS
            problem = "writers of a key conflict with each other, although their order does not matter"
            remedy = "use a PNCounter or an AddWinsSet in a coterie.replicated.EventualMap"
        elif all(map(_adds_a_key, writes)):
            harmless = {"scan", "watch"}
            problem = "each write makes a new key, and none is ever looked up or deleted, so it grows forever"
            remedy = "publish to a topic, which has a retention, or put with ttl_s="
        else:
            continue
        does_more = any(use.method not in harmless for use in uses if use not in writes)
        if not does_more and not _has_other_uses(mapping, writes, harmless):
            places = tuple(each.place for each in writes)
            told = f"the strong map {name} is only ever added to: {problem}"
            yield DesignFinding("only-added-to", places[0], told, remedy, places)


def _adds_to_a_value(use: Use) -> bool:
    """Recognise `update(key, lambda n: n + 1)` and `lambda seen: seen | {x}`, if the result is dropped."""
    is_dropped = isinstance(next(each for each in use.around if not isinstance(each, ast.Await)), ast.Expr)
    if use.method != "update" or not is_dropped or any(each.arg != "default" for each in use.call.keywords):
        return False
    change = use.code.value_of(use.call.args[1]) if len(use.call.args) == 2 else None
    match change.node if isinstance(change, Code) else None:
        case ast.Lambda(args=ast.arguments(args=[old]), body=ast.BinOp(left=left, op=operator, right=right)):
            kept = left.values[0] if isinstance(left, ast.BoolOp) else left  # As in `(n or 0) + 1`.
            is_sum = isinstance(operator, ast.Add) and getattr(use.handle, "type", None) is int
            is_union = isinstance(operator, ast.BitOr) and isinstance(right, ast.Set)
            return (is_sum or is_union) and ast.unparse(kept) == old.arg and old.arg not in names_in(right)
    return False


def _adds_a_key(use: Use) -> bool:
    """Recognise `put(key, value)` with a key that contains a new UUID, a token, or the exact time."""
    is_plain_put = use.method == "put" and not use.call.keywords
    return is_plain_put and any(_is_new(use.code, each) for each in use.call.args[:1])


def _is_new(code: Code, key: ast.expr) -> bool:
    match key:
        case ast.Name(id=name):
            value = code.only_value(name)
            return value is not None and value.lineno < key.lineno and _is_new(code, value)
        case ast.JoinedStr(values=values) | ast.Call(func=ast.Name(id="str"), args=values):
            return any(_is_new(code, each) for each in values)
        case ast.FormattedValue(value=inner) | ast.Attribute(value=inner, attr="hex"):
            return _is_new(code, inner)
        case ast.Call(func=function):
            maker = code.value_of(function)
            return is_unique(maker) or maker is time.time or maker is time.time_ns
    return False


def _has_other_uses(mapping: object, writes: list[Use], harmless: set[str]) -> bool:
    """Return whether other code, such as a web view, may use a map beyond `writes` and `harmless` reads."""
    packages = {each.code.module.partition(".")[0] for each in writes}
    names = [name for name in [*sys.modules] if name.partition(".")[0] in packages or not is_installed(name)]
    modules = [vars(sys.modules[name]) for name in names if hasattr(sys.modules[name], "__dict__")]
    known = {name for each in modules for name, value in each.items() if value is mapping}
    users = [each for each in modules if any(v is mapping or _is_one_of(v, packages) for v in each.values())]
    explained = {node for each in writes for node in ast.walk(each.call.func)}
    for node in (node for each in users for node in ast.walk(tree_of(str(each.get("__file__"))))):
        match node:  # A node comes before its children.
            case ast.Attribute(attr=method) if method in harmless:
                explained.update(ast.walk(node))
            case ast.Name(id=name, ctx=ast.Load()) | ast.Attribute(attr=name):
                if name in {*known, "maps"} and node not in explained:
                    return True
    return not known


def _is_one_of(value: object, packages: set[str]) -> bool:
    return type(value) is type(sys) and vars(value)["__name__"].partition(".")[0] in packages
