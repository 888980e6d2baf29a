"""The context variable `CURRENT`, through which a handle finds the node that it runs on.

Module-level handles, such as tasks and maps, are stateless declarations. On each use, a handle calls `bound`
to get the object that the current node has built for it. This lets several nodes share one process, in tests
and in the simulator.
"""

import asyncio
import decimal
from collections.abc import Awaitable, Coroutine, Generator, Mapping
from contextlib import AbstractContextManager, contextmanager
from contextvars import Context, ContextVar, Token, copy_context
from functools import lru_cache
from typing import Any, Protocol, runtime_checkable

import msgspec

from ..errors import NotRunning, Outcome, outcome_of
from .bindings import Bindings
from .store import Check, Fence

type Carrier = dict[str, str]
"""The context that work inherits from the code that caused it: trace, principal and request id.

Calls send the carrier, and runs and outbox rows store it, without interpreting it. The trace consists of the
headers that an OpenTelemetry propagator writes. `context_of` builds a carrier.
"""

_PRINCIPAL = "coterie-principal"
_REQUEST_ID = "coterie-request-id"


class Principal(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The identity on whose behalf a call is made.

    The gateway derives the principal from credentials, never from an argument.
    """

    kind: str
    """`user`, `service` (an API key), `cert`, `app` (another app), `anonymous`, or `node`."""
    name: str
    groups: tuple[str, ...] = ()
    """The principal's groups, as reported by the identity provider."""
    roles: tuple[str, ...] = ()
    """The roles that the principal's credential carries, in addition to the roles that the app grants."""

    @property
    def identity(self) -> tuple[str, str]:
        """The kind and name, which identify the principal even when its groups or roles change."""
        return self.kind, self.name

    def __str__(self) -> str:
        return f"{self.kind}:{self.name}" if self.name else self.kind


def context_of(
    trace: Carrier | None, principal: Principal | None = None, request_id: str | None = None
) -> Carrier | None:
    """Build a carrier from these parts, or return None if all are empty.

    Only the trace headers of `trace` are used. Its principal and request id are dropped.
    """
    context = trace_in(trace) or {}
    if principal is not None:
        context[_PRINCIPAL] = msgspec.json.encode(principal).decode()
    if request_id:
        context[_REQUEST_ID] = request_id
    return context or None


def trace_in(context: Carrier | None) -> Carrier | None:
    """Return only the trace headers of a carrier. Unlike the principal, these may leave the app."""
    if not context:
        return None
    return {name: value for name, value in context.items() if name not in {_PRINCIPAL, _REQUEST_ID}} or None


def principal_in(context: Carrier | None) -> Principal | None:
    """Return the principal in a carrier, or None if the work is done for the app itself."""
    encoded = context.get(_PRINCIPAL) if context else None
    return None if encoded is None else _decode_principal(encoded)


def request_id_in(context: Carrier | None) -> str | None:
    """Return the `X-Request-Id` of the HTTP request that caused the work, if any."""
    return context.get(_REQUEST_ID) if context else None


_decode_principal = lru_cache(maxsize=1024)(msgspec.json.Decoder(Principal).decode)


class Caller(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The execution that makes a call, as described to the callee.

    If `prefix` is empty, neither the caller nor the callee may have effects.
    """

    prefix: str = ""
    """The key prefix of the callee's journal. It is inside the caller's, so both last equally long."""
    checks: tuple[Check, ...] = ()
    fences: tuple[Fence, ...] = ()
    """The callee's commits must pass `checks` and `fences`, which hold only in this attempt of the caller."""
    lease: int = 0
    resent: bool = False
    """Whether an earlier attempt may have made the same call."""


class Metadata(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """The data that is sent with a call in addition to its arguments and deadline."""

    context: Carrier | None = None
    """The trace, the principal and the request id."""

    idempotency_key: str | None = None

    retry: int = 0
    """How many attempts were made before this one."""

    message: str | None = None
    """An id that is the same in every delivery attempt, for a receiver that deduplicates calls itself."""

    callers: tuple[str, ...] = ()
    """The exclusive sections that are waiting for this call, outermost first. Used to detect deadlocks."""

    caller: Caller | None = None
    """The execution that makes the call. It is not propagated to further calls."""

    key_age_s: float | None = None
    """For a call to another app, how long ago an earlier attempt may have sent the same idempotency key."""

    @property
    def principal(self) -> Principal | None:
        """The principal on whose behalf the call is made, or None for the app itself."""
        return principal_in(self.context)

    def with_principal(self, principal: Principal | None) -> Metadata:
        """Return a copy that acts for `principal`."""
        context = context_of(self.context, principal, request_id_in(self.context))
        return msgspec.structs.replace(self, context=context)

    def with_trace(self, trace: Carrier | None) -> Metadata:
        """Return a copy that continues another trace, for the same principal and request."""
        context = context_of(trace, self.principal, request_id_in(self.context))
        return msgspec.structs.replace(self, context=context)


class RunInfo(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Describes the task or workflow run that the current code belongs to. See `coterie.current_run`."""

    name: str
    """The name of the task or the workflow, without its version."""
    id: str
    """The run's id, as accepted by `handle(id)`. For a batch input, the id of the run for its chunk."""
    attempt: int
    """The attempt number of the task or step, starting at 1. Outages and node crashes do not count."""
    attributes: Mapping[str, str] = {}
    """The run's attributes, from `options(attributes=...)`, `App.start_attributes` or the run's parent."""


class Scope(Protocol):
    """Decides how the current code's operations are recorded. See `coterie._core.effects`."""

    def scope(self) -> object:
        """Return the execution that records the next step, or the step itself. None if it is not recorded."""
        ...

    def forked(self, task: asyncio.Future[Any]) -> None:
        """Record that the code in this scope has created the asyncio task `task`."""
        ...


@runtime_checkable
class Attempt(Protocol):
    """What `Scope.scope` returns for code that may run again."""

    @property
    def is_going_on(self) -> bool:
        """Whether the code, or a job that it has submitted to a pool of threads, is still running."""
        ...


class AttemptTimer(Protocol):
    """Keeps the deadlines of an attempt's calls up to date. See `concurrency/deadlines.py`."""

    def follow(self, call: Call, outer: Call | None, deadline: float | None) -> None:
        """Add a call that is nested in `outer`, and may have a `deadline` of its own."""
        ...

    def forget(self, call: Call) -> None:
        """Remove a call that has ended."""
        ...

    def stopped(self) -> AbstractContextManager[None]:
        """Stop the clock of the attempt during a `with` block."""
        ...


class Call(msgspec.Struct, eq=False):
    """The call that the current code is serving, or the root call of a node or connection.

    `deadline` is an absolute time in seconds on the event loop's clock, or None for no deadline.
    """

    node: str
    bindings: Bindings
    deadline: float | None = None
    metadata: Metadata | None = None
    key: str | None = None
    """The idempotency key for outgoing calls. The key of this call itself is in `metadata`."""
    acted: bool = False
    """Whether the current code has, or may have, changed something through a handle.

    If so, an error that propagates out of the code does not prove that the whole call had no effect.
    """
    execution: Scope | None = None
    """The scope of the current code, if its effects must happen only once or are forbidden."""
    work: object = None
    """The unit of work that the current code belongs to, such as a workflow step."""
    changing: int = 0
    """How many changes by this call are in flight.

    They continue even if another of its asyncio tasks fails.
    """
    run: str = ""
    """The run that log records name, such as `checkout/order-7`."""
    timer: AttemptTimer | None = None
    """What moves `deadline`, if that comes from the `timeout_s` of a task or a step."""

    @property
    def principal(self) -> Principal | None:
        """The principal on whose behalf the call is made, or None for the app itself."""
        return None if self.metadata is None else self.metadata.principal

    def __repr__(self) -> str:
        return f"Call(node={self.node!r}, deadline={self.deadline!r}, metadata={self.metadata!r})"


CURRENT: ContextVar[Call] = ContextVar("coterie_call")


_NOWHERE = Call("", Bindings())


def is_detached(call: Call) -> bool:
    """Return whether `call` belongs to no node, and only holds a deadline, a principal or a key."""
    return call.bindings is _NOWHERE.bindings


def refuse_lost_context() -> None:
    """Refuse `acting_as` and `idempotency_key` around a connection, because its calls would ignore them."""
    here = CURRENT.get(None)
    if here is not None and is_detached(here) and (here.principal or here.key):
        raise NotRunning(
            "acting_as and idempotency_key do not apply to a node or a connection that is opened inside them",
            hint="put them inside the `async with` block of the node, the connection or the test's cluster",
        )


def enter(deadline: float | None = None, key: str | None = None) -> tuple[Call, Token[Call]]:
    """Enter a nested call with an earlier deadline or idempotency key. Pass the result to `leave`."""
    here = CURRENT.get(_NOWHERE)
    until = here.deadline
    if deadline is not None and (until is None or deadline < until):
        until = deadline
    inner = Call(
        here.node, here.bindings, until, here.metadata, key or here.key, False, here.execution, here.work
    )
    inner.run = here.run
    if here.timer is not None:
        here.timer.follow(inner, here, deadline)
    return inner, CURRENT.set(inner)


def leave(inner: Call, token: Token[Call]) -> None:
    """Leave a nested call from `enter`. If it may have had an effect, mark the outer call as `acted`."""
    CURRENT.reset(token)
    if inner.timer is not None:
        inner.timer.forget(inner)
    outer = CURRENT.get(None)
    if (inner.acted or inner.changing) and outer is not None:
        outer.acted = True


def current() -> Call:
    """Return the call that the current code is serving. Raises `NotRunning` outside a node."""
    try:
        return CURRENT.get()
    except LookupError:
        raise NotRunning(
            "this handle was used outside of a running node",
            hint="call it from a task, or inside `async with app.connect():`. "
            "In code that is not async, use .sync, or `with app.sync:`",
        ) from None


def bound[T](kind: type[T], handle: object) -> T:
    """Return the object of type `kind` that the current node has built for `handle`.

    Raises `NotRunning` if there is none.
    """
    return current().bindings[kind, handle]


def own_context() -> Context:
    """Return a copy of the current context, in which code can set variables without affecting other code."""
    context = copy_context()
    # User code mutates the decimal context in place, so that context needs a copy of its own.
    context.run(decimal.setcontext, decimal.getcontext().copy())
    return context


class Isolated[T](Generator[Any, Any, T]):
    """Awaits the coroutine `work` in a copy of the current context, without creating a task."""

    def __init__(self, work: Coroutine[Any, Any, T]) -> None:
        self.work: Coroutine[Any, Any, T] = work
        self._context = own_context()

    def __await__(self) -> Generator[Any, Any, T]:
        return self

    def __next__(self) -> object:
        # The inherited `__next__` would add a frame from outside Coterie to tracebacks, which would mislead
        # `came_through_a_handle`.
        return self._context.run(self.work.send, None)

    def send(self, value: object, /) -> object:
        """Resume `work` until it suspends or finishes."""
        return self._context.run(self.work.send, value)

    def throw(self, *error: Any) -> object:
        """Raise an exception inside `work`, at the point where it is suspended."""
        return self._context.run(self.work.throw, *error)


async def acting[T](change: Awaitable[T]) -> T:
    """Await `change` and mark the current call as `acted`, unless the change certainly had no effect."""
    call = current()
    call.changing += 1
    try:
        with marking_acted(call):
            return await change
    finally:
        call.changing -= 1


@contextmanager
def marking_acted(call: Call) -> Generator[None]:
    """Mark `call` as `acted` after the `with` block, unless the block certainly had no effect."""
    try:
        yield
    except BaseException as error:
        if outcome_of(error) is not Outcome.NOT_APPLIED:
            call.acted = True
        raise
    call.acted = True
