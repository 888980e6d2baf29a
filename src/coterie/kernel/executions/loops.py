"""The variables that may hold the item which the running code is at: those of loops, and arguments."""

from __future__ import annotations

import ast
import inspect
import linecache
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import dropwhile, islice, takewhile
from traceback import walk_stack
from types import CodeType, FrameType
from typing import NamedTuple, TypeAlias

from .attributes import called_by
from .fields import is_fixed

__all__ = [
    "Variable",
    "arguments_of",
    "loop_variables_in",
    "of_the_program",
    "program_frames",
    "variables_in",
]

_Position: TypeAlias = tuple[int, int]

_TAKERS = {"anext", "fetchone", "get_nowait", "heappop", "next", "pop", "popitem", "popleft"}
"""The calls by which a `while` loop gets its next item, beside `await queue.get()`."""
_RESUMABLE = inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR


class Variable(NamedTuple):
    """A local variable, as it is now."""

    function: str
    name: str
    value: object


class _Loop(NamedTuple):
    line: int
    counts: bool
    """Whether it is a `while`, or goes through numbers. Then its body takes the items, if there are any."""
    takes: bool
    """Whether its body does that anywhere."""
    begin: _Position
    end: _Position
    """Of what it repeats."""
    first_uses: dict[str, _Position]
    """Where the body first uses each variable that holds the item."""


def program_frames() -> list[FrameType]:
    """Return the frames of the program that has called Coterie, the innermost first."""
    return of_the_program(frame for frame, _ in walk_stack(inspect.currentframe()))


def of_the_program(frames: Iterable[FrameType]) -> list[FrameType]:
    """Return the program's frames that lie between two of Coterie, the innermost first."""
    frames = (frame for frame in frames if _package_of(frame) not in {"asyncio", "contextlib"})
    between = [*takewhile(lambda frame: not _is_ours(frame), dropwhile(_is_ours, frames))]
    while between and not between[-1].f_code.co_flags & _RESUMABLE:  # These run the event loop.
        between.pop()
    return between


def variables_in(stacks: list[list[FrameType]], lasting: Container[int]) -> Iterator[Variable]:
    """Yield the variables of the loops in some stacks, and then the arguments that may be an item."""
    for frames in stacks:
        yield from loop_variables_in(frames)
    for frames in stacks:
        for frame in reversed(frames):
            loops = _loops_at(frame.f_code, frame.f_lasti)
            if not any(loop.counts and names for loop, names in loops):  # A worker takes any item that comes.
                own = arguments_of(frame)
                yield from (each for each in own if id(each.value) not in lasting or is_fixed(each.value))
            if loops and not any(loop.counts and loop.takes and not names for loop, names in loops):
                break  # The loop has the item, or it polls. What else it passes on may differ each time.


def loop_variables_in(frames: Iterable[FrameType]) -> Iterator[Variable]:
    """Yield the variables of the loops that some frames are in, if they were used in this round.

    One that is only used further down cannot have reached the call that is being made.
    """
    for frame in frames:
        for _, names in _loops_at(frame.f_code, frame.f_lasti):
            yield from _variables(frame, names)


def arguments_of(frame: FrameType) -> list[Variable]:
    """Return the named parameters of a frame."""
    code = frame.f_code
    return _variables(frame, code.co_varnames[: code.co_argcount + code.co_kwonlyargcount])


def _variables(frame: FrameType, names: Iterable[str]) -> list[Variable]:
    values = frame.f_locals
    return [Variable(frame.f_code.co_name, name, values[name]) for name in names if name in values]


def _is_ours(frame: FrameType) -> bool:
    return _package_of(frame) == "coterie"


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


@lru_cache(maxsize=4096)
def _loops_at(code: CodeType, offset: int) -> list[tuple[_Loop, list[str]]]:
    line, end_line, column, end_column = next(islice(code.co_positions(), max(offset, 0) // 2, None))
    begin, end = (line or 0, column or 0), (end_line or 0, end_column or 0)
    return [
        (loop, [name for name, use in loop.first_uses.items() if use < end])
        for loop in _loops_in(code.co_filename)
        if loop.begin <= begin < loop.end and loop.line >= code.co_firstlineno
    ]


@lru_cache(maxsize=256)
def _loops_in(path: str) -> list[_Loop]:
    with suppress(Exception):  # A deployment may be replacing the file, or its syntax be too deep to walk.
        return [loop for node in ast.walk(ast.parse("".join(linecache.getlines(path)))) for loop in _of(node)]
    return []


def _of(node: ast.AST) -> Iterator[_Loop]:
    """Yield the loop that a node is, if any."""
    match node:
        case ast.While(ast.NamedExpr(item) | ast.Compare(ast.NamedExpr(item), [ast.IsNot()])):
            yield _loop(node, [item], node.body)
        case ast.While() | ast.For() if _counts(node):
            yield _loop(node, _taken_in(node), node.body)
        case ast.For() | ast.AsyncFor():
            yield _loop(node, [_item_of(node)], node.body)
        case ast.ListComp() | ast.SetComp() | ast.GeneratorExp():
            yield _loop(node, map(_item_of, node.generators), [node.elt])
        case ast.DictComp():
            yield _loop(node, map(_item_of, node.generators), [node.key, node.value])
        case _:
            pass


def _counts(loop: ast.AST) -> bool:
    """Return whether a loop only makes rounds. A `range` that begins at a variable goes through items."""
    match loop:
        case ast.For(iter=ast.Call(args=[] | [_] | [ast.Constant(), *_]) as numbers):
            return called_by(numbers) in {"count", "range"}
        case _:
            return isinstance(loop, ast.While)


def _item_of(loop: ast.For | ast.AsyncFor | ast.comprehension) -> ast.expr:
    """Return the target of a loop, without the number that `enumerate` adds."""
    if isinstance(loop.target, ast.Tuple) and called_by(loop.iter) == "enumerate":
        return loop.target.elts[-1]
    return loop.target


def _taken_in(loop: ast.While | ast.For) -> Iterator[ast.expr]:
    """Yield the variables into which a loop takes its items, as in `item = todo.pop()` or `items[at]`."""
    for node in ast.walk(loop):
        match node:
            case ast.Assign([target, *_], value) | ast.NamedExpr(target, value) if _takes_an_item(value):
                yield target
            case ast.AnnAssign(target, value=ast.expr() as value) if _takes_an_item(value):
                yield target
            case _:
                pass


def _takes_an_item(value: ast.AST) -> bool:
    match value:
        case ast.Await(awaited):
            return _takes_an_item(awaited) or ".get()" in ast.unparse(awaited)
        case ast.Subscript(slice=index):
            return not isinstance(index, ast.Constant)
        case _:
            return called_by(value) in _TAKERS


def _loop(
    node: ast.stmt | ast.expr, targets: Iterable[ast.expr], body: list[ast.stmt] | list[ast.expr]
) -> _Loop:
    names = {each.id for target in targets for each in _names_in(target) if type(each.ctx) is ast.Store}
    uses: dict[str, _Position] = {}
    for each in (each for part in body for each in _names_in(part)):
        if each.id in names and type(each.ctx) is ast.Load:
            here = each.lineno, each.col_offset
            uses[each.id] = min(here, uses.get(each.id, here))
    first = node.test if isinstance(node, ast.While) else body[0]
    begin = first.lineno, first.col_offset
    end = body[-1].end_lineno or 0, body[-1].end_col_offset or 0
    return _Loop(node.lineno, _counts(node), any(map(_takes_an_item, ast.walk(node))), begin, end, uses)


def _names_in(node: ast.AST) -> Iterator[ast.Name]:
    """Yield the names in a node. A pause is no item, and those of an inner loop stand for their source."""
    if isinstance(node, ast.Name):
        yield node
    elif called_by(node) != "sleep":
        for child in ast.iter_child_nodes(node):
            if not (isinstance(node, ast.For | ast.AsyncFor) and child is node.iter):
                yield from _names_in(child)
