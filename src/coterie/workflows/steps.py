"""What the body of a workflow can await. No I/O: the body only says what is to be done."""

from __future__ import annotations

import functools
import hashlib
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from types import coroutine
from typing import Any, TypeAlias, TypeVar, TypeVarTuple, cast, overload

import msgspec

from ..codec import UNENCODABLE, Codec, canonical, result_codec
from ..context import CURRENT
from ..errors import InvalidArgument, InvalidConfiguration
from ..resilience import Retry
from ..runtime import Execution, Journal, Record, SelfRecording, Step
from .signals import Signal

__all__ = [
    "Awaited",
    "Body",
    "ContinueCall",
    "Coro",
    "GatherCall",
    "SleepCall",
    "StepCall",
    "StepExecution",
    "WaitCall",
    "ask",
    "body_here",
    "gather",
    "now",
    "patched",
    "sleep",
    "step",
    "step_key",
    "wait_for",
]

A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
D = TypeVar("D")
R = TypeVar("R")
Ts = TypeVarTuple("Ts")
Coro: TypeAlias = Coroutine[Any, Any, R]
"""What type checkers report if nobody awaits it."""

_MOST_BRANCHES = 1000
_LONGEST_SLEEP_S = 100 * 366 * 86400.0


class Body:
    """What `step` and the like find in the context of a body: it numbers their calls.

    Each branch of a `gather` has its own numbers. So they do not depend on which branch is quicker.
    """

    def __init__(self, patches: Mapping[str, bool], now: float, parent: Body | None = None) -> None:
        self.patches: Mapping[str, bool] = patches
        """Whether the run began with each patch of the workflow."""
        self.now: float = now
        """When the last call ended that this body has awaited, in seconds since 1970."""
        self.names: set[str] = set() if parent is None else parent.names
        """The names that the program has given to steps of the run."""
        self.said: dict[str, bytes] = {} if parent is None else parent.said
        """What the run says of itself, by query."""
        self.pending: dict[str, str] = {}
        """The names of calls that were not awaited yet, by position."""
        self.prefix: str = ""
        """What the positions begin with; nothing outside of a `gather`."""
        self._calls = 0

    def branch(self, position: str, number: int) -> Body:
        """Return what one branch of the `gather` at `position` finds."""
        branch = Body(self.patches, self.now, self)
        branch.prefix = f"{position}.{number:04}."
        return branch

    def number(self, name: str) -> str:
        """Return the position of the call that is being made. Positions sort in the order of the calls."""
        self._calls += 1
        position = f"{self.prefix}{self._calls:06}"
        self.pending[position] = name
        return position


class StepCall(msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """A step that the body of a workflow has called."""

    body: Body
    position: str
    name: str
    function: Callable[..., Awaitable[Any]]
    arguments: tuple[Any, ...]
    digest: bytes
    """Of the arguments."""
    result: Codec[Any]
    undo: Callable[..., Awaitable[object]] | None
    retry: Retry | None
    timeout_s: float | None
    pivot: bool


class SleepCall(msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """A sleep that the body of a workflow has called."""

    body: Body
    position: str
    seconds: float
    name: str = "sleep"


class GatherCall(msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """Branches that are to run side by side."""

    body: Body
    position: str
    branches: tuple[Coro[Any], ...]
    result: type[Any]
    """Whether the body gets a list or a tuple."""


class WaitCall(msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """A signal that the body of a workflow waits for."""

    body: Body
    position: str
    name: str
    signal: Signal[Any]
    timeout_s: float | None


class ContinueCall(msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """A run that is to begin anew with these arguments. `workflow` is one of its versions."""

    body: Body
    position: str
    workflow: Any
    arguments: bytes
    name: str = "continue_as_new"


Awaited: TypeAlias = StepCall | SleepCall | GatherCall | WaitCall | ContinueCall


class StepExecution(Execution):
    """The execution of one step: what the function changes through handles happens once.

    With `own`, the first change is the step itself, and its commit writes that record.
    """

    def __init__(self, journal: Journal, key: str, step: str, own: Record | None = None) -> None:
        super().__init__(journal, f"{key}/", None if own is None else Step(journal, key, own))
        self._of = step  # The key of the step, also in its undo.

    @property
    def step_key(self) -> str:
        """The idempotency key of the step."""
        return hashlib.blake2b(self._of.encode(), digest_size=16).hexdigest()


def step(
    fn: Callable[[*Ts], Awaitable[R]],
    /,
    *args: *Ts,
    undo: Callable[[*Ts], Awaitable[object]] | None = None,
    retry: Retry | None = None,
    timeout_s: float | None = None,
    pivot: bool = False,
    name: str = "",
) -> Coro[R]:
    """Do `fn(*args)` once in a run, and return its result again whenever the body runs again.

    If `fn` is a transaction, it happens exactly once. Any other function happens at least once: its node may
    die before the result is recorded. Changes that it makes through handles happen once, and `step_key()` is
    the same each time.

    If the run fails or is cancelled later, `undo(*args)` runs. A transaction is undone only if it has
    happened. Any other step is undone as soon as it may have had an effect: so its `undo` must be right also
    if there was none. `retry` says how often a step that fails is tried, and `timeout_s` bounds each attempt.
    Errors that the app declares are answers, and are not tried again.

    After a `pivot`, there is only a way forward. Once it has begun, the run can no longer be cancelled, and
    nothing is undone, unless the pivot itself ends with an error that the app declares.

    A `name` of your own must be unique in the run.
    """
    body = body_here("step(...)")
    for function in (fn, undo):
        if function is not None and (misfit := _misfit(function, len(args))):
            raise InvalidArgument(f"{_name_of(function)} does not take the arguments of the step: {misfit}")
    if name in body.names:
        raise InvalidArgument(
            f"two steps of this run are called {name!r}", hint="give one of them another name"
        )
    if name:
        body.names.add(name)
    name = name or _name_of(fn)
    if timeout_s is not None and not 0 < timeout_s < _LONGEST_SLEEP_S:
        raise InvalidArgument(f"the timeout of the step {name!r} must be above 0 s, not {timeout_s!r}")
    if pivot and (undo is not None or body.prefix):
        raise InvalidArgument(
            f"the step {name!r} cannot be a pivot: it has an undo, or stands in a gather",
            hint="after a pivot, nothing is undone: let it be a step of its own",
        )
    call = StepCall(
        body=body,
        position=body.number(name),
        name=name,
        function=fn,
        arguments=args,
        digest=digest(name, args),
        result=_codec_of(fn),
        undo=undo,
        retry=retry,
        timeout_s=timeout_s,
        pivot=pivot,
    )
    return cast("Coro[R]", ask(call))


def sleep(seconds: float) -> Coro[None]:
    """Let the run wait. It goes on in time also if its node dies, and a long sleep costs no memory."""
    body = body_here("sleep(...) of a workflow")
    if not 0 <= seconds <= _LONGEST_SLEEP_S:
        raise InvalidArgument(f"a workflow sleeps for 0 s to 100 years, not for {seconds!r} s")
    return cast("Coro[None]", ask(SleepCall(body=body, position=body.number("sleep"), seconds=seconds)))


@overload
def wait_for(signal: Signal[R]) -> Coro[R]: ...
@overload
def wait_for(signal: Signal[R], *, timeout_s: float) -> Coro[R | None]: ...
def wait_for(signal: Signal[Any], *, timeout_s: float | None = None) -> Coro[Any]:
    """Wait until somebody sends `signal` to the run, and return the value: None after `timeout_s`.

    Signals that came earlier count as well, in their order. A run that waits costs no memory.
    """
    body = body_here("wait_for(...)")
    if timeout_s is not None and not 0 <= timeout_s <= _LONGEST_SLEEP_S:
        raise InvalidArgument(f"a workflow waits for 0 s to 100 years, not for {timeout_s!r} s")
    name = f"signal {signal.name}"
    position = body.number(name)
    return ask(WaitCall(body=body, position=position, name=name, signal=signal, timeout_s=timeout_s))


@overload
def gather(first: Coro[A], second: Coro[B], /) -> Coro[tuple[A, B]]: ...
@overload
def gather(first: Coro[A], second: Coro[B], third: Coro[C], /) -> Coro[tuple[A, B, C]]: ...
@overload
def gather(
    first: Coro[A], second: Coro[B], third: Coro[C], fourth: Coro[D], /
) -> Coro[tuple[A, B, C, D]]: ...
@overload
def gather(many: Iterable[Coro[R]], /) -> Coro[list[R]]: ...
def gather(*branches: Any) -> Coro[Any]:
    """Run steps, or coroutines that call steps, side by side, and return all results in their order.

    Takes up to four of them, or an iterable of up to 1,000. Waits for all, also if one fails; then raises the
    error of the first one, by order, that has failed.
    """
    body = body_here("gather(...) of a workflow")
    several = len(branches) != 1 or inspect.isawaitable(branches[0])
    found = tuple(branches if several else branches[0])
    if len(found) > _MOST_BRANCHES or not all(hasattr(each, "send") for each in found):
        raise InvalidArgument(
            f"gather takes up to {_MOST_BRANCHES} steps or coroutines, not {len(found)}: {found!r:.100}",
            hint="for more, start a workflow for each",
        )
    result = tuple if several else list
    return ask(GatherCall(body=body, position=body.number("gather"), branches=found, result=result))


def patched(name: str) -> bool:
    """Return whether the run began in a program that declares the patch `name`: the same whenever it runs.

    @app.workflow(patches=("fraud",))
    async def checkout(order: Order) -> str:
        if patched("fraud"):
            await step(check_fraud, order)
    """
    patches = body_here("patched(...)").patches
    if name not in patches:
        raise InvalidArgument(
            f"the workflow has no patch {name!r}", hint=f"declare it: @app.workflow(patches=({name!r},))"
        )
    return patches[name]


def now() -> datetime:
    """Return the time at which the last step, sleep or wait ended: the same whenever the body runs again."""
    return datetime.fromtimestamp(body_here("now() of a workflow").now, UTC)


def step_key() -> str:
    """Return the idempotency key of the running step: the same at each attempt, and in its undo."""
    here = CURRENT.get(None)
    execution = None if here is None else here.execution
    if not isinstance(execution, StepExecution):
        raise InvalidArgument("step_key() is for a function that runs as a step of a workflow")
    return execution.step_key


@coroutine
def ask(call: Awaited) -> Generator[Any, Any, Any]:
    """Return what the body awaits to get the result of `call`."""
    return (yield call)


def body_here(what: str) -> Body:
    """Return the body that calls `what`; raise `InvalidArgument` outside of any."""
    here = CURRENT.get(None)
    body = None if here is None else here.execution
    if not isinstance(body, Body):
        raise InvalidArgument(
            f"{what} is for the body of a workflow",
            hint="declare the function with @app.workflow; within a step, call what you need directly",
        )
    return body


def _name_of(function: Any) -> str:
    name = getattr(function, "__qualname__", None)
    if not isinstance(name, str):
        raise InvalidArgument(f"the step {function!r} has no name", hint='give it one: step(..., name="...")')
    return name.rpartition("<locals>.")[2]


@functools.lru_cache(maxsize=4096)
def _misfit(function: Any, count: int) -> str:
    """Return why a function cannot be called with so many arguments, or nothing."""
    called: Any = function
    if isinstance(function, SelfRecording):
        called, count = called.__wrapped__, count + 1  # It gets its transaction as well.
    if inspect.isroutine(called):
        with suppress(ValueError):  # One of C may have no signature.
            try:
                inspect.signature(called, follow_wrapped=False).bind(*range(count))
            except TypeError as error:
                return str(error)
    return ""


@functools.lru_cache(maxsize=4096)
def _codec_of(function: Any) -> Codec[Any]:
    """Return how the results of a function are recorded: by its annotation."""
    try:
        return result_codec(function)
    except InvalidConfiguration as error:
        told = f"the result of the step {_name_of(function)!r}: {error.message}"
        raise InvalidConfiguration(told, hint=error.hint) from error


def digest(what: str, arguments: Any) -> bytes:
    """Return a digest of arguments; raise `InvalidArgument` if they cannot be encoded."""
    try:
        return hashlib.blake2b(canonical(arguments), digest_size=8).digest()
    except UNENCODABLE as error:
        raise InvalidArgument(
            f"an argument of {what} cannot be recognized when the body runs again: {error}",
            hint="pass plain values, and open files, connections and the like in the function itself",
        ) from error
