"""Finds services that keep state in memory, where each node has its own copy and loses it on a restart.

Two patterns are exempt: a cache, which its readers also fill, and entries that a call adds and removes again.
"""

import ast
from collections import defaultdict, deque
from collections.abc import Iterator
from typing import Literal, NamedTuple, get_args

from ..findings import DesignFinding
from ..program import Part, Place, ReviewedProgram, place_of
from ..source import Code, SelfPlaceholder

_AccessKind = Literal["reads", "sets", "adds", "subtracts", "removes"]
_METHODS: dict[str, _AccessKind] = {
    **dict.fromkeys(("add", "append", "appendleft", "extend", "insert"), "adds"),
    **dict.fromkeys(("setdefault", "update"), "sets"),
    **dict.fromkeys(("clear", "discard", "pop", "popitem", "popleft", "remove"), "removes"),
}


class _Access(NamedTuple):
    part: Part
    how: _AccessKind
    place: Place
    name: str


def state_in_memory(program: ReviewedProgram) -> Iterator[DesignFinding]:
    """Yield each attribute of a service, and each global, that one call changes and a later one reads."""
    variables: dict[object, list[_Access]] = defaultdict(list)
    for part in program.parts:
        for code in part.codes:
            for node in code.nodes:
                found = _variable(part, code, node)
                if found is not None:
                    variable, is_container = found
                    how = _access_kind(code, node, is_container=is_container)
                    variables[variable].append(_Access(part, how, place_of(code, node), ast.unparse(node)))
    for accesses in variables.values():
        parts = {how: {each.part for each in accesses if each.how == how} for how in get_args(_AccessKind)}
        tidy = parts["removes"] | (parts["adds"] & parts["subtracts"])
        writes = [each for each in accesses if each.how != "reads" and each.part not in tidy]
        reader = next((a.part for a in accesses if a.how == "reads" and a.part not in parts["sets"]), None)
        if writes and reader:
            yield DesignFinding(
                "state-in-memory",
                writes[0].place,
                f"{writes[0].part} keeps state in {writes[0].name}, and {reader} reads it; "
                "but each node has its own, and loses it when it restarts",
                "keep it in app.map, or in an actor",
                tuple(each.place for each in writes),
            )


def _variable(part: Part, code: Code, node: ast.AST) -> tuple[object, bool] | None:
    """Return a key for the attribute or global that an AST node names, and whether it holds a container."""
    match node:
        case ast.Attribute(value=ast.Name() as owner, attr=name) if part.kind == "method":
            instance = code.value_of(owner)
            if isinstance(instance, SelfPlaceholder):
                values = (instance.attribute(name), *instance.assigned(name))
                return (instance.cls, name), any(map(_is_container, values))
        case ast.Name(id=name) if not code.is_local(name):
            value = code.value_of(node)
            if _is_container(value):
                return id(value), True
            return (code.module, name), False
    return None


def _is_container(value: object) -> bool:
    return isinstance(value, (dict, list, set, deque))


def _access_kind(code: Code, node: ast.AST, *, is_container: bool) -> _AccessKind:
    """Classify an access to a variable. For `carts` in `carts[user].append(item)`, return "adds"."""
    name = ast.unparse(node)
    how: _AccessKind = "reads"
    for around in code.nodes[node]:
        match around:
            case ast.Subscript(value=inner) | ast.Call(func=inner) if inner is node and is_container:
                node = around
            case ast.Attribute(attr=method) if is_container:
                node = around
                how = _METHODS.get(method, how)
            case ast.AugAssign(target=target, op=operator) if target is node:
                return "subtracts" if isinstance(operator, ast.Sub) else "adds"
            case ast.Assign(value=value) | ast.AnnAssign(value=ast.expr() as value) if _is(node, ast.Store):
                is_sum = isinstance(value, (ast.BinOp, ast.List))
                if is_sum and name in map(ast.unparse, ast.walk(value)):
                    return "adds"
                return "sets"
            case _:
                break
    if _is(node, ast.Del):
        return "removes"
    return "sets" if _is(node, ast.Store) else how


def _is(node: ast.AST, context: type[ast.expr_context]) -> bool:
    return isinstance(getattr(node, "ctx", None), context)
