"""Concurrency tools for the body of a workflow beyond asyncio's own: `gather`, `first`, `uninterrupted`."""

import asyncio
import inspect
from collections.abc import Callable, Collection, Iterable, Sequence
from contextvars import Context, copy_context
from itertools import islice
from typing import Any, Literal, overload

from ..errors import InvalidArgument
from ..replay.body import UNDO_SCOPES, Body, body_here
from ..replay.commands import Coro

_MAX_BRANCHES = 1000
"""The most branches of one `gather` or `first` that run concurrently."""
_BRANCH = "a branch must be a coroutine, such as step(...), sleep(...) or receive(signal)"


@overload
def gather[A, B](a: Coro[A], b: Coro[B], /, *, limit: int = ...) -> Coro[tuple[A, B]]: ...
@overload
def gather[A, B, C](a: Coro[A], b: Coro[B], c: Coro[C], /, *, limit: int = ...) -> Coro[tuple[A, B, C]]: ...
@overload
def gather[A, B, C, D](
    a: Coro[A], b: Coro[B], c: Coro[C], d: Coro[D], /, *, limit: int = ...
) -> Coro[tuple[A, B, C, D]]: ...
@overload
def gather[R](many: Iterable[Coro[R]], /, *, limit: int = ...) -> Coro[list[R]]: ...
def gather(*branches: object, limit: int = _MAX_BRANCHES) -> Coro[object]:
    """Run steps, or coroutines that call steps, concurrently, and return their results in order.

    All branches run even if one fails, and then the first error in argument order is raised. `asyncio.gather`
    would raise immediately, while the other steps are still running.

    Args:
        *branches: Awaitables, or one iterable of them. Type checkers follow up to four separate ones.
        limit: How many branches run at a time, from 1 to 1,000. A generator is asked for its next branch only
            when there is room.
    """
    body = body_here("gather(...) of a workflow")
    if type(limit) is not int or not 1 <= limit <= _MAX_BRANCHES:
        raise InvalidArgument(f"the limit of gather must be from 1 to {_MAX_BRANCHES}, got {limit!r}")
    given = _branches_of(branches)
    return body.expect_await("gather", _gather(body, given, limit, tuple if given is branches else list))


async def _gather(
    body: Body, branches: Iterable[Coro[object]], limit: int, result: Callable[[Iterable[object]], object]
) -> object:
    tasks: list[asyncio.Task[object]] = []
    slots, failure = asyncio.Semaphore(limit), None
    try:
        try:
            await slots.acquire()
            for branch in branches:
                tasks.append(_start(body, branch, copy_context()))
                tasks[-1].add_done_callback(lambda _task: slots.release())
                await slots.acquire()
        except Exception as error:  # noqa: BLE001 - from the iterable; the branches that have begun end first
            failure = error
        if tasks:
            await asyncio.wait(tasks)
    except asyncio.CancelledError:
        await body.shield(_cancel(tasks))
        raise
    finally:  # Close the branches that never began, or Python warns that they were never awaited.
        for branch in islice(branches, len(tasks), None) if isinstance(branches, Collection) else ():
            if inspect.iscoroutine(branch):
                branch.close()
    outcomes = [task.exception() for task in tasks if not task.cancelled()]
    errors = [error for error in outcomes if error is not None]
    if errors:
        body.failures.add_together(errors)
    results = result(task.result() for task in tasks)
    if failure is not None:
        raise failure
    return results


@overload
def first[A, B](a: Coro[A], b: Coro[B], /) -> Coro[tuple[Literal[0], A] | tuple[Literal[1], B]]: ...
@overload
def first[A, B, C](
    a: Coro[A], b: Coro[B], c: Coro[C], /
) -> Coro[tuple[Literal[0], A] | tuple[Literal[1], B] | tuple[Literal[2], C]]: ...
@overload
def first[A, B, C, D](
    a: Coro[A], b: Coro[B], c: Coro[C], d: Coro[D], /
) -> Coro[tuple[Literal[0], A] | tuple[Literal[1], B] | tuple[Literal[2], C] | tuple[Literal[3], D]]: ...
@overload
def first[R](many: Iterable[Coro[R]], /) -> Coro[tuple[int, R]]: ...
def first(*branches: object) -> Coro[object]:
    """Run steps, waits, sleeps or coroutines concurrently; return the index and result of the first to end.

        match await first(receive(approved), sleep(86400)):
            case 0, answer: ...
            case 1, None: ...

    Takes up to four arguments, or one iterable of 1 to 1,000 branches. If the first branch to end fails, its
    error is raised.

    Before `first` returns, the losing branches are cancelled and have ended, and their steps that have an
    `undo` are undone. So `first` waits for a losing step unless that step is `interruptible`. A `receive`
    that loses consumes no signal, but a coroutine keeps any signals that it received before it lost. If
    `first` itself is cancelled, all branches lose.
    """
    body = body_here("first(...) of a workflow")
    given = tuple(islice(_branches_of(branches), _MAX_BRANCHES + 1))
    if not 1 <= len(given) <= _MAX_BRANCHES or not all(map(asyncio.iscoroutine, given)):
        raise InvalidArgument(f"first requires 1 to {_MAX_BRANCHES} steps or coroutines, got {given!r:.100}")
    return body.expect_await("first", _first(body, given))


async def _first(body: Body, branches: Sequence[Coro[object]]) -> tuple[int, object]:
    tasks: list[asyncio.Task[object]] = []
    steps: list[set[str]] = [set() for _ in branches]
    for branch, scope in zip(branches, steps, strict=True):
        context = copy_context()
        context.run(UNDO_SCOPES.set, (*UNDO_SCOPES.get(), scope))
        tasks.append(_start(body, branch, context))

    async def end_all_but(winner: int | None) -> None:
        await _cancel(tasks)
        lost = {position for index, scope in enumerate(steps) if index != winner for position in scope}
        for call in body.to_undo():
            if call.position in lost:
                await body.undo(call)

    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        winner = next(index for index, task in enumerate(tasks) if task.done())
        await body.shield(end_all_but(winner))
    except asyncio.CancelledError:  # The caller never learns of a winner, so all branches have lost.
        await body.shield(end_all_but(None))
        raise
    return winner, tasks[winner].result()


def uninterrupted[R](coroutine: Coro[R], /) -> Coro[R]:
    """Run a coroutine to completion, like a step: a cancellation waits, and then replaces the result.

    Use this for a cleanup that has several steps. Otherwise a cancellation during the first step would skip
    the rest:

        finally:
            await uninterrupted(stop_and_release(machine))
    """
    body = body_here("uninterrupted(...)")
    return body.expect_await("uninterrupted", body.shield(coroutine))


def _branches_of(arguments: tuple[Any, ...]) -> Iterable[Coro[object]]:
    """Return the branches of `gather` or `first`: the arguments, or the single iterable argument."""
    if len(arguments) != 1 or inspect.isawaitable(arguments[0]):
        return arguments
    if not isinstance(arguments[0], Iterable):
        raise InvalidArgument(f"{_BRANCH}, not {arguments[0]!r:.100}")
    return arguments[0]


def _start(body: Body, branch: object, context: Context) -> asyncio.Task[object]:
    """Run a branch in a task. A bug in the branch parks the run before other branches can react to it."""
    if not asyncio.iscoroutine(branch):
        branch = body.refuse(f"{_BRANCH}, not {branch!r:.100}")
    task = body.loop.create_task(branch, context=context)
    task.add_done_callback(lambda done: None if done.cancelled() else body.check_error(done.exception()))
    return task


async def _cancel(tasks: Sequence[asyncio.Task[object]]) -> None:
    """Cancel tasks, and wait until they have ended."""
    if running := [task for task in tasks if task.cancel()]:
        await asyncio.wait(running)
