"""All that uninterrupted runs of a program can leave. This knows nothing of Coterie, nor of journals.

It tries every order of the operations of the program's branches and of the other writer's steps.
"""

from collections.abc import Iterator
from functools import lru_cache
from typing import NamedTuple

from .programs import Call, Do, ForEach, Gather, If, Locked, Program, Repeat, Statement, Try

DECLINED = "Declined"
"""The result of a run that raises the declared error."""


class Data(NamedTuple):
    """What Coterie keeps. A cell that is absent is 0."""

    a: int = 1
    b: int = 2
    purse: int = 0
    published: tuple[int, ...] = ()
    """Sorted, as is `started`."""
    started: tuple[int, ...] = ()


class End(NamedTuple):
    data: Data
    result: int | str
    charged: frozenset[int]
    """The keys that a system outside has seen."""


class Allowed(NamedTuple):
    ends: set[End]
    stops: set[Data]
    """What is left if the program stops anywhere, and the other writer finishes."""


class _World(NamedTuple):
    data: Data
    charged: frozenset[int] = frozenset()
    shared: int = 0
    locked: bool = False


class _Branch(NamedTuple):
    todo: tuple[Statement, ...]
    x: int
    declined: bool = False
    """Whether the error is on its way up."""


# What a branch has to do is the rest of the program, and these.


class _Assign(Statement, frozen=True):
    x: int
    share: bool = False


class _Raise(Statement, frozen=True): ...


class _Catch(Statement, frozen=True):
    handler: tuple[Statement, ...]


class _Return(Statement, frozen=True):
    """The end of a call. If it raises, the caller still has its own `x`."""

    x: int


class _Release(Statement, frozen=True): ...


class _Join(Statement, frozen=True):
    left: _Branch
    right: _Branch


class _Halt(Statement, frozen=True):
    """The branch never goes on."""


@lru_cache(maxsize=16)
def allowed(program: Program) -> Allowed:
    """Return how uninterrupted runs can end, and where they can stop."""
    found = Allowed(set(), set())
    first = (_advance(_Branch(program.body, 0)), _World(Data()), program.other_writer)
    seen, unexplored = {first}, [first]
    while unexplored:
        main, world, others = unexplored.pop()
        following = [(*step, others) for step in _steps(main, world)]
        if not others:
            found.stops.add(world.data)
            if not main.todo:
                found.ends.add(End(world.data, DECLINED if main.declined else main.x, world.charged))
        elif not (others[0] == "locked" and world.locked):
            following.append((main, world._replace(data=_other_step(others[0], world.data)), others[1:]))
        for state in following:
            if state not in seen:
                seen.add(state)
                unexplored.append(state)
    return found


def _other_step(step: str, data: Data) -> Data:
    changes = {
        "a": {"a": data.a + 1},
        "b": {"b": data.b + 1},
        "copy": {"b": data.a},
        "deposit": {"purse": data.purse + 1},
        "locked": {"a": 7, "b": 7},
    }
    return data._replace(**changes[step])


def _steps(branch: _Branch, world: _World) -> Iterator[tuple[_Branch, _World]]:
    """Yield each way in which a branch, or a branch within it, can take one step that others may notice."""
    if not branch.todo:
        return
    statement, rest, x = branch.todo[0], branch.todo[1:], branch.x

    def then(*statements: Statement) -> _Branch:
        return _advance(branch._replace(todo=(*statements, *rest)))

    if _Release() in rest:  # An error from outside frees the lock, and leaves other branches running.
        running = (statement,) if isinstance(statement, _Join) else ()
        yield _Branch((*running, _Halt()), x), world._replace(locked=False)
    match statement:
        case Do(operation, cell, share):
            for answer, after in _answers(operation, cell, x, world):
                yield then(_Raise() if answer is None else _Assign(answer, share)), after
        case _Assign(value):
            yield then(_Assign(world.shared)), world._replace(shared=2 * world.shared + value + 1)
        case ForEach(body):
            found = filter(None, (world.data.a, world.data.b))
            yield then(*(each for value in found for each in (_Assign(value), *body))), world
        case Locked(body) if not world.locked:
            yield then(*body, _Release()), world._replace(locked=True)
        case _Release():
            yield then(), world._replace(locked=False)
        case _Join(left, right):
            yield from ((then(_Join(moved, right)), after) for moved, after in _steps(left, world))
            yield from ((then(_Join(left, moved)), after) for moved, after in _steps(right, world))


def _advance(branch: _Branch) -> _Branch:
    """Run a branch for as long as it needs nothing but its own variable."""
    while branch.todo and (moved := (_unwind if branch.declined else _local_step)(branch)):
        branch = moved
    return branch


def _local_step(branch: _Branch) -> _Branch | None:
    rest, x = branch.todo[1:], branch.x
    match branch.todo[0]:
        case _Assign(value, share=False):
            return _Branch(rest, value)
        case If(odd, even):
            return _Branch((odd if x % 2 else even) + rest, x)
        case Repeat(body):
            return _Branch(body * (1 + x % 2) + rest, x)
        case Try(body, handler, reraise=reraise):
            return _Branch((*body, _Catch(handler + (_Raise(),) * reraise), *rest), x)
        case Call(body):
            return _Branch((*body, _Return(x), *rest), x)
        case _Catch() | _Return():
            return _Branch(rest, x)
        case _Raise():
            return _Branch(rest, x, declined=True)
        case Gather(left, right):
            return _Branch((_Join(_advance(_Branch(left, x)), _advance(_Branch(right, x))), *rest), x)
        case _Join(left, right) if not left.todo and not right.todo:
            declined = left.declined or right.declined
            return _Branch(rest, x if declined else left.x + 2 * right.x, declined)
    return None


def _unwind(branch: _Branch) -> _Branch | None:
    rest = branch.todo[1:]
    match branch.todo[0]:
        case _Release() | _Halt():
            return None
        case _Catch(handler):
            return _Branch(handler + rest, branch.x)
        case _Return(x):
            return _Branch(rest, x, declined=True)
    return branch._replace(todo=rest)


def _answers(operation: str, cell: str, x: int, world: _World) -> list[tuple[int | None, _World]]:
    """Return each `x` that an operation can leave, or None if it is declined, with the world after it."""
    if operation in {"random", "clock"}:
        return [(0, world), (1, world)]
    if operation == "remember":
        return [(key, world._replace(charged=world.charged | {key})) for key in (0, 1)]
    data = world.data
    value = getattr(data, cell, 0)
    answer, changes = {
        "get": (value, {}),
        "total": (data.a + data.b, {}),
        "setting": (x, {}),
        "put": (x, {cell: x + 1}),
        "delete": (x, {cell: 0}),
        "add": (x, {cell: value + x + 1}),
        "count": (value + 1, {cell: value + 1}),
        "take": (value - 2, {cell: value - 2}) if value >= 2 else (None, {}),
        "move": (x, {"b": data.a + x}),
        "deposit": (x, {"purse": data.purse + x + 1}),
        "peek": (data.purse, {}),
        "claim": (1, {"purse": data.purse - 1}) if data.purse else (0, {}),
        "start": (x, {"started": tuple(sorted((*data.started, x)))}),
        "publish": (x, {"published": tuple(sorted((*data.published, x)))}),
    }[operation]
    return [(answer, world._replace(data=data._replace(**changes)))]
