"""The loops around an instruction and where each has its item, judged by the source of the program."""

from __future__ import annotations

import ast
import dis
import linecache
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import islice, takewhile
from types import CodeType
from typing import NamedTuple, TypeAlias

from .attributes import called_by

__all__ = ["Loop", "loops_at"]

_LoopNode: TypeAlias = (
    ast.While | ast.For | ast.AsyncFor | ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp
)
_Use: TypeAlias = tuple[str, ast.expr | None]
"""A variable that is read, and the key or the attribute if only that is."""

_ASSIGNING = "STORE_FAST", "STORE_DEREF", "UNPACK_"
_TAKERS = {"anext", "fetchone", "get_nowait", "heappop", "next", "pop", "popitem", "popleft"}
"""The calls by which a `while` loop gets its next item, beside `await queue.get()`."""


class Loop(NamedTuple):
    """A `for`, a `while` or a comprehension."""

    names: dict[str, frozenset[str]]
    """The variables that hold its item, each with its `Variable.fields`."""
    has_items: bool
    """False if it only makes rounds, as a retry or a poll does."""
    counts: bool = False
    """Whether it is a `while`, or goes through numbers or futures. Then its body takes the items, if any."""
    indexed: tuple[tuple[str, str], ...] = ()
    """The two names in each `items[at]`."""
    passes: tuple[int, ...] = ()
    """The line of each call such as `await pay(todo.pop())`."""


class _Source(NamedTuple):
    loops: list[_LoopNode]
    """The outermost first."""
    functions: set[tuple[str, int]]
    """The name and the first line of each."""
    ends: set[tuple[int | None, int | None]]
    """Where a statement or an expression ends."""


@lru_cache(maxsize=4096)
def loops_at(code: CodeType, offset: int) -> list[Loop]:
    """Return the loops around an instruction, the innermost first."""
    if (around := _nodes_around(code, offset)) is not None:
        with suppress(RecursionError):
            return [_loop(node, around) for node in reversed(around)]
    return [*_compiled_loops(code, offset)][::-1]


def _nodes_around(code: CodeType, offset: int) -> list[_LoopNode] | None:
    """Return the loops around an instruction; None if its file is gone, or a deployment has changed it."""
    line, end_line, column, end_column = next(islice(code.co_positions(), max(offset, 0) // 2, None))
    source = _source_of(code.co_filename)
    is_defined = code.co_name.startswith("<") or (code.co_name, code.co_firstlineno) in source.functions
    if not is_defined or (end_line, end_column) not in source.ends:
        return None
    own = (node for node in source.loops if node.lineno >= code.co_firstlineno)
    return [node for node in own if _repeats(node, (line or 0, column or 0))]


@lru_cache(maxsize=64)
def _source_of(path: str) -> _Source:
    nodes: list[ast.AST] = []
    with suppress(Exception):  # A deployment may be replacing the file.
        nodes = [*ast.walk(ast.parse("".join(linecache.getlines(path))))]
    functions = (each for each in nodes if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef))
    return _Source(
        [each for each in nodes if isinstance(each, _LoopNode)],
        {(each.name, (each.decorator_list[0] if each.decorator_list else each).lineno) for each in functions},
        {(each.end_lineno, each.end_col_offset) for each in nodes if isinstance(each, ast.stmt | ast.expr)},
    )


def _compiled_loops(code: CodeType, offset: int) -> Iterator[Loop]:
    """Yield the plain `for` loops around an instruction, which show even without the source."""
    instructions = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
    for after, head in enumerate(instructions, 1):
        if head.opname == "FOR_ITER" and head.offset < offset < head.argval:
            names: list[str] = []
            for store in takewhile(lambda each: each.opname.startswith(_ASSIGNING), instructions[after:]):
                operands = store.argval if type(store.argval) is tuple else (store.argval,)
                names += operands[: store.opname.count("STORE")]  # Python 3.13 joins two instructions.
            yield Loop(dict.fromkeys(names, frozenset()), has_items=True)


def _body_of(loop: _LoopNode) -> list[ast.stmt] | list[ast.expr]:
    """Return what a loop does for each item. A comprehension may also do that in a clause that awaits."""
    if isinstance(loop, ast.While | ast.For | ast.AsyncFor):
        return loop.body
    _, *clauses = (part for each in loop.generators for part in (each.iter, *each.ifs))
    awaiting = [part for part in clauses if any(isinstance(each, ast.Await) for each in ast.walk(part))]
    return [loop.key, loop.value, *awaiting] if isinstance(loop, ast.DictComp) else [loop.elt, *awaiting]


def _repeats(loop: _LoopNode, position: tuple[int, int]) -> bool:
    """Return whether a loop repeats what is at a line and a column."""
    test = [loop.test] if isinstance(loop, ast.While) else []
    parts: list[ast.stmt | ast.expr] = [*test, *_body_of(loop)]
    return any(
        (part.lineno, part.col_offset) <= position < (part.end_lineno or 0, part.end_col_offset or 0)
        for part in parts
    )


def _loop(node: _LoopNode, around: list[_LoopNode]) -> Loop:
    """Describe one of the loops `around` a call. The item of an inner one stands for its source."""
    sources = [each.iter for each in around if isinstance(each, ast.For | ast.AsyncFor)]
    assigned = _names_in(_targets_of(node), ast.Store)
    uses = [use for part in _body_of(node) for use in _uses_in(part, sources)]
    names = {name: _fields_read(name, uses) for name in dict(uses) if name in assigned}
    if not _counts(node):
        if assigned.isdisjoint(_names_in(_body_of(node), ast.Load)):
            names = dict.fromkeys(sorted(assigned), frozenset())  # `zip` may join its results to the items.
        return Loop(names, has_items=not _only_numbers(node))
    starts = ((name, key.lower if isinstance(key, ast.Slice) else key) for name, key in uses)
    return Loop(
        names,
        has_items=bool(names) or any(map(_takes_an_item, ast.walk(node))),
        counts=True,
        indexed=tuple((name, at.id) for name, at in starts if isinstance(at, ast.Name)),
        passes=tuple(_passes_in(node)),
    )


def _names_in(nodes: Iterable[ast.AST], context: type[ast.expr_context]) -> set[str]:
    parts = (each for node in nodes for each in ast.walk(node))
    return {each.id for each in parts if isinstance(each, ast.Name) and type(each.ctx) is context}


def _targets_of(loop: _LoopNode) -> Iterable[ast.expr]:
    """Return what a loop assigns its item to."""
    match loop:
        case ast.While(ast.NamedExpr(item) | ast.Compare(ast.NamedExpr(item), [ast.IsNot()])):
            return [item]
        case ast.While():
            return _taken_in(loop)
        case ast.For() | ast.AsyncFor():
            return _taken_in(loop) if _counts(loop) else [_item_of(loop)]
        case _:
            return map(_item_of, loop.generators)


def _only_numbers(loop: _LoopNode) -> bool:
    """Return whether a comprehension goes through numbers, and takes no items by them."""
    if isinstance(loop, ast.While | ast.For | ast.AsyncFor):
        return False
    return all(map(_counts, loop.generators)) and not any(map(_takes_an_item, ast.walk(loop)))


def _counts(loop: ast.AST) -> bool:
    """Return whether a loop has no item in its own variable. A `range` that begins at a variable has."""
    match loop:
        case ast.For(iter=ast.Call() as numbers) | ast.comprehension(iter=ast.Call() as numbers):
            has_fixed_start = not numbers.args[1:] or isinstance(numbers.args[0], ast.Constant)
            return has_fixed_start and called_by(numbers) in {"as_completed", "count", "range"}
        case _:
            return isinstance(loop, ast.While)


def _item_of(loop: ast.For | ast.AsyncFor | ast.comprehension) -> ast.expr:
    """Return the target of a loop, without the number that `enumerate` adds."""
    if isinstance(loop.target, ast.Tuple) and called_by(loop.iter) == "enumerate":
        return loop.target.elts[-1]
    return loop.target


def _taken_in(loop: ast.stmt) -> Iterator[ast.expr]:
    """Yield the variables into which a loop takes its items, as in `item = todo.pop()` or `items[at]`."""
    ends_without = {*_needed_by(loop)}
    for node in ast.walk(loop):
        match node:
            case (
                ast.Assign([target, *_], value)
                | ast.NamedExpr(target, value)
                | ast.AnnAssign(target, value=ast.expr() as value)
            ):
                is_fetched = isinstance(value, ast.Call | ast.Await) and ast.unparse(target) in ends_without
                if is_fetched or _takes_an_item(value):
                    yield target
            case _:
                pass


def _passes_in(loop: ast.AST) -> Iterator[int]:
    for node in ast.walk(loop):
        match node:
            case ast.Await(ast.Call(args=arguments)) if any(map(_takes_an_item, arguments)):
                yield node.lineno
            case _:
                pass


def _needed_by(loop: ast.stmt) -> Iterator[str]:
    """Yield the variables without which a loop ends: `while item:`, or `if item is None: break`."""
    for node in (loop, *ast.iter_child_nodes(loop)):
        match node:
            case ast.While(ast.Name(name) | ast.Compare(ast.Name(name), [ast.IsNot()])):
                yield name
            case ast.If(
                ast.UnaryOp(ast.Not(), ast.Name(name)) | ast.Compare(ast.Name(name), [ast.Is()]),
                [*_, ast.Break() | ast.Return()],
            ):
                yield name
            case _:
                pass


def _takes_an_item(value: ast.AST) -> bool:
    match value:
        case ast.Await(awaited):
            return (
                isinstance(awaited, ast.Name) or _takes_an_item(awaited) or ".get()" in ast.unparse(awaited)
            )
        case ast.Subscript(slice=index):
            return not isinstance(index, ast.Constant)
        case _:
            return called_by(value) in _TAKERS


def _uses_in(node: ast.AST, skipped: Container[ast.AST]) -> Iterator[_Use]:
    """Yield what a node reads. The length of a pause is no item."""
    if node in skipped or called_by(node) == "sleep":
        return
    match node:
        case ast.Name(name, ast.Load()):
            yield name, None
        case ast.Call(ast.Attribute(ast.Name(name), "get"), [ast.Constant() as key]):
            yield name, key
        case ast.Attribute(ast.Name(name), attribute, ast.Load()):
            yield name, ast.Constant(attribute)
        case ast.Subscript(ast.Name(name), key, ast.Load()):
            yield from ((name, key), *_uses_in(key, skipped))
        case ast.UnaryOp(ast.Not(), ast.Name()) | ast.Compare(ast.Name(), [ast.Is()], [ast.Constant()]):
            pass  # This only asks whether there is one.
        case _:
            for child in ast.iter_child_nodes(node):
                yield from _uses_in(child, skipped)


def _fields_read(variable: str, uses: list[_Use]) -> frozenset[str]:
    keys = [key for name, key in uses if name == variable]
    fields = [str(key.value) for key in keys if isinstance(key, ast.Constant)]
    return frozenset(fields if len(fields) == len(keys) else ())
