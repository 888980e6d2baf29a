"""Finds racy writes to a strong map: unguarded read-modify-write, and ordering by wall clocks."""

import ast
from collections.abc import Iterator

from coterie._core.maps import StrongMap

from ..findings import DesignFinding
from ..program import ReviewedProgram, Use
from ..source import Code
from .clocks import is_wall_clock
from .locks import is_lock


def reads_before_writes(program: ReviewedProgram) -> Iterator[DesignFinding]:
    """Yield each `put` of a key whose old value the function has read, without a lock or a condition.

    Actors, leaders and schedules are left out, since only one of them runs at a time.
    """
    for part, put in program.uses("method", "task", "step", "handler"):
        if not _is_put(put) or any(each.arg in {"expect", "fence", "ttl_s"} for each in put.call.keywords):
            continue
        if any(is_lock(each.code, node) for each in put.chain() for node in each.around):
            continue
        key = ast.unparse(put.call.args[0])
        for get in (each for each in part.uses if each.code is put.code and each.handle is put.handle):
            is_same = get.method == "get" and get.call.args and ast.unparse(get.call.args[0]) == key
            if is_same and (get.call.lineno < put.call.lineno or get.call in ast.walk(put.call)):
                problem = f"{part} reads the key {key} and then writes it, so a write in between is lost"
                remedy = "use update(key, function), put(..., expect=version), or a transaction"
                yield DesignFinding("read-then-write", put.place, problem, remedy, (get.place,))


def writes_by_wall_clock(program: ReviewedProgram) -> Iterator[DesignFinding]:
    """Yield each `put` whose key is a time, or that stores a time and depends on a comparison with it."""
    for part, put in program.uses():
        if not _is_put(put) or len(put.call.args) < 2:
            continue
        code = put.code
        (key, value) = put.call.args[:2]
        tests = (each.test for each in put.around if isinstance(each, ast.If))
        sides: list[ast.expr] = []
        for test in tests:
            for node in ast.walk(test):
                if isinstance(node, ast.Compare):
                    sides += [node.left, *node.comparators]
        is_compared = any(_is_time(code, side) for side in sides)
        is_stored = any(_is_time(code, each) for each in ast.walk(value))
        if _has_a_time(code, key) or (is_compared and is_stored):
            problem = f"{part} orders writes by the wall clock, but the clocks of nodes differ"
            remedy = "order by the versions of a map, by the offsets of a topic, or with a Register"
            yield DesignFinding("wall-clock-order", put.place, problem, remedy)


def _is_put(use: Use) -> bool:
    return isinstance(use.handle, StrongMap) and use.method == "put" and bool(use.call.args)


def _is_time(code: Code, node: ast.AST) -> bool:
    """Return whether an expression reads the wall clock, or is a variable that holds such a reading."""
    value = code.only_value(node.id) if isinstance(node, ast.Name) else node
    return isinstance(value, ast.Call) and is_wall_clock(code.value_of(value.func))


def _has_a_time(code: Code, key: ast.expr) -> bool:
    """Recognise `str(now)`, `now.isoformat()` and an f-string that has the time itself as a part."""
    match key:
        case ast.Name(id=name):
            value = code.only_value(name)
            if value and value.lineno < key.lineno:
                return _has_a_time(code, value)
        case ast.JoinedStr(values=parts):
            # With a format such as %Y-%m, the time is a period that events are counted in.
            plain = (
                each
                for each in parts
                if isinstance(each, ast.FormattedValue) and "%" not in ast.unparse(each)
            )
            return any(_has_a_time(code, each.value) for each in plain)
        case (
            ast.Call(func=ast.Name(id="str"), args=[inner])
            | ast.Call(func=ast.Attribute(value=inner, attr="isoformat"))
        ):
            return _has_a_time(code, inner)
    return _is_time(code, key)
