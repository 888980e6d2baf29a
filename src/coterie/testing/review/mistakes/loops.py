"""Remote calls in a loop: one for each item of a collection of unknown size, and one after the other."""

import ast
from collections.abc import Iterable, Iterator
from enum import EnumType

from coterie._core.maps import StrongMap

from ..findings import DesignFinding
from ..program import ReviewedProgram, Use
from ..source import Code, names_in

_COLLECTIONS = (dict, frozendict, list, tuple, set, frozenset, range, str, EnumType)
_BATCHES = ((StrongMap, "get", "get_many"), (StrongMap, "put", "put_many"))


def calls_in_loops(program: ReviewedProgram) -> Iterator[DesignFinding]:
    """Yield each loop that waits for a call per item, unless the order of the calls seems to matter."""
    batches = (*_BATCHES, *(each for support in program.supports for each in support.batches))
    for part, use in program.uses():
        if use.function is not use.call.func:  # As in `step(prices.of, sku)`, which is meant to wait.
            continue
        if part.kind == "workflow":  # Its body may not make even one such call.
            continue
        batch = _batch_for(use, batches)
        if use.callee and not use.callee.method.streaming:
            what = use.callee.method.target
            remedy = (
                "make the calls concurrently, with asyncio.gather, or give the method all items in one call"
            )
        elif batch and not use.call.keywords:
            what = ast.unparse(use.function)
            remedy = f"use {batch}"
        else:
            continue
        for each in use.chain():
            is_plain_helper = each is not use and isinstance(each.code.node, ast.FunctionDef)
            if not (is_plain_helper or _is_waited_for(each)):
                break
            if _is_made_for_each_item(each):
                problem = f"{part} calls {what} for each item, and waits for one call after the other"
                yield DesignFinding("call-in-loop", each.place, problem, remedy, (use.place,))
                break


def _batch_for(use: Use, batches: Iterable[tuple[type, str, str]]) -> str:
    return next((many for cls, one, many in batches if type(use.handle) is cls and use.method == one), "")


def _is_waited_for(use: Use) -> bool:
    blocks = any(isinstance(each, ast.Attribute) and each.attr == "sync" for each in ast.walk(use.call.func))
    return blocks or isinstance(use.around[0], ast.Await)


def _is_made_for_each_item(use: Use) -> bool:
    given = names_in(use.call)
    for around in use.around:
        if isinstance(around, ast.Assign) and given & names_in(around, ast.Store):
            return False  # Each call needs the result of the last.
        loops = [around] if isinstance(around, ast.For) else getattr(around, "generators", [])
        for loop in loops:
            if use.call in ast.walk(loop.iter) or getattr(loop, "is_async", False):
                continue
            if any(_ends_or_pauses(use.code, each) for each in ast.walk(around)):
                return False
            if given & names_in(around, ast.Store) and not _is_fixed(use.code, loop.iter):
                return True
    return False


def _ends_or_pauses(code: Code, node: ast.AST) -> bool:
    is_pause = isinstance(node, ast.Call) and getattr(code.value_of(node.func), "__name__", "") == "sleep"
    return is_pause or isinstance(node, (ast.Break, ast.Return, ast.Yield))


def _is_fixed(code: Code, items: ast.expr) -> bool:
    """Return whether the source says how many items there are: `PRICES`, `range(3)`, `PRICES.items()`."""
    match items:
        case ast.Call(func=ast.Attribute(value=owner), args=[]):
            return _is_fixed(code, owner)
        case ast.Call(args=[_, *_] as given) if not isinstance(items.func, ast.Attribute):
            return all(_is_fixed(code, each) for each in given)
    value = code.value_of(items)
    return isinstance(value, int) or (isinstance(value, _COLLECTIONS) and len(value) > 0)
