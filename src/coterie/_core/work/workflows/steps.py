"""What the body of a workflow can await. No I/O: the body only says what is to be done."""

from __future__ import annotations

import functools
import hashlib
import inspect
import sys
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Coroutine, Generator, Iterable, Mapping
from copy import deepcopy
from datetime import UTC, datetime
from itertools import islice
from types import CoroutineType, MethodType, coroutine
from typing import (
    Any,
    Literal,
    NamedTuple,
    NoReturn,
    ParamSpec,
    Protocol,
    TypeAlias,
    TypeVar,
    TypeVarTuple,
    cast,
    overload,
)

import msgspec

from ...errors import InvalidArgument, InvalidConfiguration, Outcome
from ...kernel import SelfRecording
from ...kernel.remote_methods import remote_method
from ...kernel.retry import Retry
from ...ports.annotations import signature_of
from ...ports.codec import (
    ENCODER,
    UNENCODABLE,
    Codec,
    canonical,
    canonical_digest,
    codec_for,
    result_codec,
    written_out,
)
from ...ports.context import CURRENT, RunInfo
from ..processes import WorkerStep
from .coroutines import Generators
from .records import FOREVER_S, UNDO, Cause, Head
from .signals import Signal

__all__ = [
    "BRANCHES",
    "Arguments",
    "Asked",
    "Body",
    "ContinueCall",
    "Coro",
    "GatherCall",
    "Race",
    "Recorded",
    "RecordedElsewhere",
    "RunningStep",
    "SleepCall",
    "StepCall",
    "UndoCall",
    "WaitCall",
    "ask",
    "body_here",
    "current_run",
    "encode_result",
    "first",
    "gather",
    "now",
    "patched",
    "running_step_key",
    "salted",
    "sleep",
    "step",
    "step_here",
    "step_key",
    "wait_for",
    "worker_step",
]

A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
D = TypeVar("D")
P = ParamSpec("P")
R = TypeVar("R")
Ts = TypeVarTuple("Ts")
Coro: TypeAlias = Coroutine[Any, Any, R]
"""Unlike with `Awaitable`, type checkers report one that nobody awaits."""

_MAX_BRANCHES = 1000
"""How many branches of one call run side by side."""
BRANCHES = "a coroutine, such as step(...), sleep(...) or wait_for(signal)"
_OPTIONS = ("undo", "retry", "timeout_s", "pivot", "repeatable", "name")
_OTHER_KEYS = "for a key elsewhere, take the id of the event, or `await remember(key, uuid4)`"
_APART = "give the function its argument by position, or with functools.partial"
_IMMUTABLE = frozenset({int, str, bool, float, bytes, type(None)})


class Body:
    """The context of a body, in which `step` and its siblings number their calls.

    Each branch of a `gather` counts separately, so positions do not depend on which branch is faster.
    """

    def __init__(
        self,
        function: Callable[..., object],
        patches: Mapping[str, bool],
        now: float,
        answers: dict[str, bytes],
    ) -> None:
        self.function: Callable[..., object] = function
        """The function of the workflow."""
        self.patches: Mapping[str, bool] = patches
        """Whether the run began with each patch of the workflow."""
        self.now: float = now
        """When the last call of any branch ended, in seconds since 1970."""
        self.answers: dict[str, bytes] = answers
        """The run's answers to queries, by name."""
        self.pending: dict[str, str] = {}
        """The names of calls that were not awaited yet, by position."""
        self.generators: Generators = Generators()
        self.prefix: str = ""
        """The prefix of positions; empty outside a `gather`."""
        self._calls = 0

    def branch(self, position: str, number: int) -> Body:
        """Return the context for one branch of the `gather` at `position`."""
        branch = Body(self.function, self.patches, self.now, self.answers)
        branch.prefix = f"{position}.{number:04}."
        branch.generators = self.generators
        return branch

    def scope(self) -> NoReturn:
        """Refuse what only a step may do, such as `remember`."""
        raise InvalidArgument("the body of a workflow cannot do this", hint="do it in a step")

    def forked(self, task: object) -> None:
        """Do nothing: a body cannot await a task."""

    def number(self, name: str) -> str:
        """Return the position of the call that is being made. Positions sort in the order of the calls."""
        self._calls += 1
        position = f"{self.prefix}{self._calls:06}"
        self.pending[position] = name
        return position


class Arguments(msgspec.Struct, frozen=True):
    """What a step or its undo is called with."""

    positional: tuple[Any, ...]
    keywords: dict[str, Any]
    clients: tuple[object, ...] = ()
    """Those that a `partial` has bound, and that are no plain values. They cannot be copied or encoded."""

    def isolated(self) -> Arguments:
        """Return a copy. A replay skips the step, so the body must not see what a step changes."""
        if _IMMUTABLE.issuperset(map(type, (*self.positional, *self.keywords.values()))):
            return self
        shared = {id(each): each for each in self.clients}
        return Arguments(*deepcopy((self.positional, self.keywords), shared), self.clients)

    def comparable(self) -> object:
        """Return what a replay must give again: all but the clients."""
        if not self.clients:
            return self if self.keywords else self.positional
        clients = {*map(id, self.clients)}
        positional = [each for each in self.positional if id(each) not in clients]
        return positional, {name: each for name, each in self.keywords.items() if id(each) not in clients}


class RecordedElsewhere(ABC):
    """A function that commits in another database, and keeps its own record there."""

    is_plain: bool
    """Whether it needs a thread."""

    @abstractmethod
    async def attempt(self, step: RunningStep, given: Arguments) -> Any:
        """Run it as `step`, or return the result of an earlier attempt that has committed."""

    @abstractmethod
    async def settle(self, step: RunningStep, cause: Cause) -> bool:
        """Return whether an attempt has committed. If not, none ever will: they raise `cause`."""


class StepCall(msgspec.Struct, frozen=True, eq=False):
    """A step that the body of a workflow has called."""

    body: Body
    position: str
    name: str
    function: Callable[..., Any]
    arguments: Arguments
    digests: tuple[bytes, ...]
    """Of the arguments."""
    result: Codec[Any]
    undo: Callable[..., object] | None
    undo_arguments: Arguments
    retry: Retry | None
    timeout_s: float | None
    pivot: bool
    repeatable: bool
    is_named: bool = False
    """Whether the program has given it its name, which no other such step may have."""
    is_of_a_task: bool = False
    """Whether the body is that of a task, which calls the same steps in every replay."""

    @property
    def is_transaction(self) -> bool:
        """Whether the step's own commit writes its record. Without a record, such a step had no effect."""
        return isinstance(self.function, SelfRecording)

    def may_have_acted(self, cause: Cause | None) -> bool:
        """Return whether the step may have had an effect, if it has ended with this error, or without one."""
        return (
            cause is None
            or cause.after_effect
            or (cause.outcome is Outcome.UNKNOWN and not self.is_transaction)
        )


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
    branches: Iterable[Coro[Any]]
    limit: int
    """How many of them run at a time."""
    result: type[Any]
    """Whether the body gets a list or a tuple of all their results, or a `Race`."""


class Race(msgspec.Struct, frozen=True):
    """What has become of the branches of `first`."""

    winner: int
    value: Any
    error: BaseException | None
    to_undo: list[StepCall]
    """The steps of the losers, the last one first."""


class UndoCall(msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """The undo of a step that has lost in `first`. It has the position of that step."""

    body: Body
    position: str
    name: str
    step: StepCall


class WaitCall(msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """A signal that the body of a workflow waits for."""

    body: Body
    position: str
    name: str
    signal: Signal[Any]
    timeout_s: float | None


class ContinueCall(msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """A call of `continue_as_new`. `workflow` is the version to continue with."""

    body: Body
    position: str
    workflow: Any
    arguments: bytes
    name: str = "continue_as_new"


Recorded: TypeAlias = StepCall | SleepCall | WaitCall | UndoCall
"""The calls that end with a record."""


class Asked(msgspec.Struct, frozen=True):
    """A call that the body awaits."""

    call: Recorded | GatherCall | ContinueCall
    handling: BaseException | None
    """The error of the `except` or `finally` that the body is in."""


class RunOfStep(Protocol):
    """What a step can ask of its run."""

    @property
    def head(self) -> Head:
        """Its state."""
        ...

    @property
    def is_leaving(self) -> bool:
        """Whether its node is shutting down. A step that raises an outage then continues on another."""
        ...

    async def report(self, key: str, query: str, answer: bytes) -> None:
        """Store the run's answer to a query, and note that the step with this key has given it."""
        ...

    async def reported(self, key: str, query: str) -> bytes | None:
        """Return the last answer that the step with this key has given to a query."""
        ...


class RunningStep(NamedTuple):
    """The step that the running code belongs to. `key` is that of its record."""

    key: str
    run: RunOfStep
    attempt: int = 1

    @property
    def run_info(self) -> RunInfo:
        """The run and the attempt, as the program sees them."""
        return self.run.head.info(self.attempt)

    @property
    def step_key(self) -> str:
        """The idempotency key of the step, also in its undo."""
        return salted(self.key, self.run.head)


def salted(key: str, head: Head) -> str:
    """Return an id for a step and its undo. A later run with the same id gets another."""
    return hashlib.blake2b(f"{key.removesuffix(UNDO)} {head.salt!r}".encode(), digest_size=16).hexdigest()


@overload
def step(
    fn: Callable[[*Ts], Awaitable[R]],
    /,
    *args: *Ts,
    undo: Callable[[*Ts], object] | None = None,
    retry: Retry | None = None,
    timeout_s: float | None = None,
    pivot: bool = False,
    repeatable: bool = False,
    name: str = "",
) -> Coro[R]: ...
@overload
def step(fn: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> Coro[R]: ...
@overload
def step(
    fn: Callable[[*Ts], R],
    /,
    *args: *Ts,
    undo: Callable[[*Ts], object] | None = None,
    retry: Retry | None = None,
    timeout_s: float | None = None,
    pivot: bool = False,
    repeatable: bool = False,
    name: str = "",
) -> Coro[R]: ...
@overload
def step(fn: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Coro[R]: ...
def step(  # type: ignore[misc] # it takes them all
    fn: Any,
    /,
    *args: Any,
    undo: Any = None,
    retry: Retry | None = None,
    timeout_s: float | None = None,
    pivot: bool = False,
    repeatable: bool = False,
    name: str = "",
    **kwargs: Any,
) -> Coro[Any]:
    """Call `fn(*args, **kwargs)` and record the result. A replay of the body returns the recorded result.

    A transaction takes effect exactly once. Any other function runs at least once, because its node may die
    before the result is recorded. Its changes through handles still happen once, and `step_key()` is the same
    on every attempt. `fn` and `undo` get copies of the arguments. A plain `def` runs on a thread, and no
    retry or undo begins before that has ended. A lambda is called on the event loop.

    If the run later fails or is cancelled, `undo` is called with the same arguments. A transaction is undone
    only if it committed. Any other step is undone if it may have had an effect, so its `undo` must also be
    correct if it had none.

    `retry` says how a failed step is retried: by default 10 attempts in about a minute. `timeout_s` limits
    each attempt. Errors that the app declares are raised at once, without retries. An outage is no attempt.
    A `repeatable` step is safe to run again from the top: it gets no journal, and never diverges.
    A workflow runs as a child, only once, and `timeout_s` limits its whole run.

    A `pivot` is a point of no return. Once it has started, the run cannot be cancelled and nothing is undone,
    unless the pivot itself raises a declared error or certainly had no effect.

    If you give the step a `name`, it must be unique within the run.

    `fn` and `undo` may be a `functools.partial`. Use that for keyword arguments beside options, so that type
    checkers see both, and for a parameter that has the name of an option.
    """
    body = body_here("step(...)")
    if type(fn) is CoroutineType:
        fn.close()
        raise InvalidArgument(
            f"step got the call {fn.__name__}(...), and not the function",
            hint=f"write step({fn.__name__}, ...), with the arguments after it",
        )
    fn, given = _unwrapped(fn, args, kwargs)
    undo, for_undo = (None, given) if undo is None else _unwrapped(undo, args, kwargs)
    default_name, result, unused, bound_to = _described(fn, len(given.positional), tuple(given.keywords))
    for option in unused:
        if (undo, retry, timeout_s, pivot, repeatable, name)[_OPTIONS.index(option)]:
            why = f"{option!r} is both an option of step and a parameter of {default_name}"
            raise InvalidArgument(why, hint=_APART)
    if undo is not None:
        _check_fit(undo, len(for_undo.positional), tuple(for_undo.keywords))
        for_undo = for_undo.isolated()  # The body may change them before the undo runs.
    is_named, name = bool(name), name or default_name
    if not name:
        raise InvalidArgument(f"the step {fn!r} has no name", hint='give it one: step(..., name="...")')
    if timeout_s is not None and not 0 < timeout_s < FOREVER_S:
        raise InvalidArgument(f"the timeout of the step {name!r} must be above 0 s, not {timeout_s!r}")
    if pivot and (undo is not None or body.prefix):
        raise InvalidArgument(
            f"the step {name!r} cannot be a pivot: it has an undo, or is inside gather or first",
            hint="after a pivot, nothing is undone: make it a step of its own",
        )
    known_by = given.comparable()
    recognized = _digests(name, (bound_to, known_by) if bound_to else known_by)
    given = given.isolated() if body.prefix else given  # Another branch may change them before the step runs.
    rest = retry, timeout_s, pivot, repeatable, is_named
    call = StepCall(body, body.number(name), name, fn, given, recognized, result, undo, for_undo, *rest)
    return ask(call)


def sleep(seconds: float) -> Coro[None]:
    """Pause the run. It wakes on time even if its node dies, and a long sleep uses no memory."""
    body = body_here("sleep(...) of a workflow")
    if not 0 <= seconds <= FOREVER_S:
        raise InvalidArgument(f"a workflow sleeps for 0 s to 100 years, not for {seconds!r} s")
    return cast("Coro[None]", ask(SleepCall(body=body, position=body.number("sleep"), seconds=seconds)))


@overload
def wait_for(signal: Signal[R]) -> Coro[R]: ...
@overload
def wait_for(signal: Signal[R], *, timeout_s: float) -> Coro[R | None]: ...
def wait_for(signal: Signal[Any], *, timeout_s: float | None = None) -> Coro[Any]:
    """Wait until the run receives `signal`, and return its value, or None after `timeout_s`.

    Signals that arrived earlier are returned first, in order. A long wait uses no memory.
    """
    body = body_here("wait_for(...)")
    if timeout_s is not None and not 0 <= timeout_s <= FOREVER_S:
        raise InvalidArgument(f"a workflow waits for 0 s to 100 years, not for {timeout_s!r} s")
    name = f"signal {signal.name}"
    position = body.number(name)
    return ask(WaitCall(body=body, position=position, name=name, signal=signal, timeout_s=timeout_s))


@overload
def gather(a: Coro[A], b: Coro[B], /, *, limit: int = ...) -> Coro[tuple[A, B]]: ...
@overload
def gather(a: Coro[A], b: Coro[B], c: Coro[C], /, *, limit: int = ...) -> Coro[tuple[A, B, C]]: ...
@overload
def gather(
    a: Coro[A], b: Coro[B], c: Coro[C], d: Coro[D], /, *, limit: int = ...
) -> Coro[tuple[A, B, C, D]]: ...
@overload
def gather(many: Iterable[Coro[R]], /, *, limit: int = ...) -> Coro[list[R]]: ...
def gather(*branches: Any, limit: int = _MAX_BRANCHES) -> Coro[Any]:
    """Run steps, or coroutines that call steps, concurrently, and return their results in order.

    Takes up to four arguments, or one iterable of any length. At most `limit` of them (1 to 1,000) run at a
    time, and a generator is asked for the next one only when there is room. Runs all of them even if one
    fails, and then raises the first error in argument order.
    """
    body = body_here("gather(...) of a workflow")
    if type(limit) is not int or not 1 <= limit <= _MAX_BRANCHES:
        raise InvalidArgument(f"the limit of gather must be from 1 to {_MAX_BRANCHES}, not {limit!r}")
    given = _given(branches)
    result = tuple if given is branches else list
    return _branch_out(
        GatherCall(body=body, position=body.number("gather"), branches=given, limit=limit, result=result)
    )


@overload
def first(a: Coro[A], b: Coro[B], /) -> Coro[tuple[Literal[0], A] | tuple[Literal[1], B]]: ...
@overload
def first(
    a: Coro[A], b: Coro[B], c: Coro[C], /
) -> Coro[tuple[Literal[0], A] | tuple[Literal[1], B] | tuple[Literal[2], C]]: ...
@overload
def first(
    a: Coro[A], b: Coro[B], c: Coro[C], d: Coro[D], /
) -> Coro[tuple[Literal[0], A] | tuple[Literal[1], B] | tuple[Literal[2], C] | tuple[Literal[3], D]]: ...
@overload
def first(many: Iterable[Coro[R]], /) -> Coro[tuple[int, R]]: ...
def first(*branches: Any) -> Coro[Any]:
    """Run steps, waits, sleeps or coroutines concurrently; return the index and result of the first to end.

        match await first(wait_for(approved), sleep(86400)):
            case 0, answer: ...
            case 1, None: ...

    Takes up to four arguments, or one iterable of 1 to 1,000. If the first to end fails, its error is raised.

    Before `first` returns, the others are cancelled as a whole run would be: steps are interrupted, children
    are cancelled, `finally` blocks run, and steps with an `undo` are undone. A wait that loses takes no
    signal. But a coroutine keeps the signals that it has received before it loses.
    """
    body = body_here("first(...) of a workflow")
    given = tuple(islice(_given(branches), _MAX_BRANCHES + 1))
    if not 1 <= len(given) <= _MAX_BRANCHES or not all(hasattr(each, "send") for each in given):
        raise InvalidArgument(f"first takes 1 to {_MAX_BRANCHES} steps or coroutines, not {given!r:.100}")
    position = body.number("first")
    return _race(GatherCall(body=body, position=position, branches=given, limit=len(given), result=Race))


def _given(arguments: tuple[Any, ...]) -> Iterable[Coro[Any]]:
    """Return the branches of `gather` or `first`: its arguments, or what the only one of them yields."""
    if len(arguments) != 1 or inspect.isawaitable(arguments[0]):
        return arguments
    if not isinstance(arguments[0], Iterable):
        raise InvalidArgument(f"a branch must be {BRANCHES}, not {arguments[0]!r:.100}")
    return arguments[0]


@coroutine
def _branch_out(call: GatherCall) -> Generator[Any, Any, Any]:
    try:
        return (yield from ask(call))
    finally:  # Otherwise Python warns of the branches that a cancel has kept from beginning.
        for branch in call.branches if isinstance(call.branches, Collection) else ():
            if inspect.iscoroutine(branch) and not branch.cr_suspended:
                branch.close()


@coroutine
def _race(call: GatherCall) -> Generator[Any, Any, tuple[int, Any]]:
    race: Race = yield from _branch_out(call)
    for lost in race.to_undo:
        yield from ask(UndoCall(body=call.body, position=lost.position, name=f"undo {lost.name}", step=lost))
    if race.error is not None:
        raise race.error
    return race.winner, race.value


def patched(name: str) -> bool:
    """Return whether the patch `name` was declared when the run started. Replays get the same answer.

    For example:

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
    """Return when the last step, sleep or wait of any branch ended, in UTC. Replays get the same answer."""
    return datetime.fromtimestamp(body_here("now() of a workflow").now, UTC)


def step_key() -> str:
    """Return the idempotency key of the running step: the same at each attempt, and in its undo."""
    return running_step_key() or step_here("step_key()").step_key


def current_run() -> RunInfo:
    """Return the name, the id and the attempt of the run that the calling task or step belongs to.

    `task.handle(current_run().id)` finds or cancels the run later. Raises `InvalidArgument` in other code,
    including the body of a workflow.
    """
    if (step := worker_step()) is None:
        raise InvalidArgument(
            "current_run() is for a task, or for a step of a workflow",
            hint="task.function(...) and task.local(...) start no run",
        )
    return step.run_info


def worker_step(key: str = "") -> WorkerStep | None:
    """Return what a worker process may know of the running step, if any. `key` replaces its `step_key`."""
    work = None if (here := CURRENT.get(None)) is None else here.work
    if isinstance(work, RunningStep | WorkerStep):
        return WorkerStep(key or work.step_key, work.run_info)
    return None


def running_step_key() -> str:
    """Return the key of the running step, or nothing."""
    return "" if (step := worker_step()) is None else step.step_key


def step_here(what: str) -> RunningStep:
    """Return the step that calls `what`; raise `InvalidArgument` outside a step."""
    here = CURRENT.get(None)
    running = None if here is None else here.work
    if not isinstance(running, RunningStep):
        raise InvalidArgument(f"{what} is for a function that runs as a step of a workflow", hint=_OTHER_KEYS)
    return running


@coroutine
def ask(call: Recorded | GatherCall | ContinueCall) -> Generator[Any, Any, Any]:
    """Return what the body awaits to get the result of `call`."""
    # An error is sent, not thrown: after a `throw`, Python hides what the outer coroutines are handling.
    # The two come as a list, since `anext(generator, default)` would take a tuple for two arguments.
    value, error = yield Asked(call, sys.exception())
    if error is not None:
        raise error
    return value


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


def encode_result(codec: Codec[Any], result: object) -> bytes:
    """Encode the result of a step. Raises `InvalidArgument` unless the body would get the same value."""
    copy = codec.decode(encoded := codec.encode(result))
    if codec.type is Any and _with_lists(result) != copy:
        kind = type(result).__name__
        raise InvalidArgument(f"its {kind} would come back changed. Annotate what the function returns")
    return encoded


def _with_lists(value: Any) -> Any:
    if type(value) in {list, tuple}:
        return [*map(_with_lists, value)]
    return {key: _with_lists(each) for key, each in value.items()} if type(value) is dict else value


def _name_of(function: Any) -> str:
    return str(getattr(function, "__qualname__", "")).rpartition("<locals>.")[2]


def _unwrapped(function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, Arguments]:
    """Return a function with all its arguments, including those of a `partial`."""
    if type(function) is not functools.partial:
        return _as_method(function), Arguments(args, kwargs)
    clients = tuple(each for each in (*function.args, *function.keywords.values()) if not _is_value(each))
    return _as_method(function.func), Arguments((*function.args, *args), function.keywords | kwargs, clients)


def _is_value(argument: object) -> bool:
    try:
        canonical(argument)
    except UNENCODABLE:
        return False
    return True


def _as_method(function: Any) -> Any:
    """Return the method `__call__` in place of a callable object: the method has a name, types and a hash."""
    if hasattr(function, "__qualname__") or hasattr(function, "__wrapped__") or _is_mock(function):
        return function
    return function.__call__ if callable(function) and type(function.__call__) is MethodType else function


def _is_mock(function: object) -> bool:
    return type(function).__module__ == "unittest.mock"


@functools.lru_cache(maxsize=4096)
def _check_fit(function: Any, count: int, keywords: tuple[str, ...]) -> frozenset[str]:
    """Check that a function takes these arguments; return its other parameters that are named as options."""
    called: Any = function
    if isinstance(function, SelfRecording):
        called, count = called.__wrapped__, count + 1  # It gets its transaction as well.
    elif hasattr(type(function), "continue_as_new"):  # A workflow.
        called = called.__wrapped__
    if inspect.isgeneratorfunction(called) or inspect.isasyncgenfunction(called):
        raise InvalidArgument(
            f"{_name_of(function)} yields, so calling it would do nothing", hint="return a list"
        )
    if not inspect.isroutine(called) and not issubclass(type(called), RecordedElsewhere):
        return frozenset()
    try:
        signature = signature_of(called, follow_wrapped=False)
        bound = signature.bind(*range(count), **dict.fromkeys(keywords))
    except ValueError:  # A C function may have no signature.
        return frozenset()
    except TypeError as error:
        raise InvalidArgument(
            f"{_name_of(function)} does not take the arguments of the step: {error}",
            hint=_APART if any(repr(option) in str(error) for option in _OPTIONS) else None,
        ) from None
    return frozenset(_OPTIONS) & (signature.parameters.keys() - bound.arguments.keys())


@functools.lru_cache(maxsize=4096)
def _described(
    function: Any, count: int, keywords: tuple[str, ...]
) -> tuple[str, Codec[Any], frozenset[str], tuple[object, ...]]:
    """Return a step's name, the codec of its result, what `_check_fit` returns, and its target."""
    if _is_mock(function):  # It has no name and no types, and any other attribute.
        return "mock", codec_for(Any), frozenset(), ()
    unused = _check_fit(function, count, keywords)
    if (method := remote_method(function)) is not None:
        return method.name, method.result, unused, method.leading
    handle = getattr(function, "__self__", None)
    if getattr(function, "__name__", "") == "local" and hasattr(handle, "continue_as_new"):  # Of a task.
        name, codec, unused, _ = _described(handle, count, keywords)
        return name, codec, unused, ()
    is_ours = type(handle).__module__.startswith("coterie.")
    target = (str(getattr(handle, "id", "")), str(getattr(handle, "name", ""))) if is_ours else ()
    try:
        return _name_of(function), result_codec(function), unused, target
    except InvalidConfiguration as error:
        why = f"the result of the step {_name_of(function)!r}: {error.message}"
        raise InvalidConfiguration(why, hint=error.hint) from error


def _digests(what: str, arguments: Any) -> tuple[bytes, ...]:
    """Return the digests of the arguments of a step. A replay must match one of them.

    The first still matches after a field with a default was added, the second after a default has changed.
    """
    first = digest(what, arguments)
    if type(arguments) is tuple and _IMMUTABLE.issuperset(map(type, arguments)):
        return (first,)
    return first, canonical_digest(ENCODER.encode(written_out(arguments)))


def digest(what: str, arguments: Any) -> bytes:
    """Return a digest of arguments; raise `InvalidArgument` if they cannot be encoded."""
    try:
        return canonical_digest(arguments)
    except UNENCODABLE as error:
        raise InvalidArgument(
            f"an argument of {what} cannot be compared when the body is replayed: {error}",
            hint="pass plain values, and open files, connections and the like in the function itself",
        ) from error
