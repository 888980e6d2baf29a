"""Where a handle finds the node it runs on: the context variable `CURRENT`.

Module-level handles, such as tasks and maps, are declarations without state. At each use they ask `bound`
what the node of the running call has made of them. So several nodes can live in one process, in tests and in
simulation.
"""

from __future__ import annotations

import asyncio
import decimal
from collections.abc import Awaitable, Coroutine, Generator
from contextvars import Context, ContextVar, Token, copy_context
from functools import lru_cache
from typing import Any, Protocol, TypeAlias, TypeVar

import msgspec

from ..errors import NotRunning, Outcome, outcome_of
from .bindings import Bindings
from .store import Check, Fence

__all__ = [
    "CURRENT",
    "Call",
    "Caller",
    "Carrier",
    "Isolated",
    "Metadata",
    "Principal",
    "RunInfo",
    "Scope",
    "acting",
    "bound",
    "context_of",
    "current",
    "enter",
    "leave",
    "own_context",
    "principal_in",
    "request_id_in",
    "trace_in",
]

T = TypeVar("T")

Carrier: TypeAlias = dict[str, str]
"""The context that work inherits from its cause: the trace, the principal and the request id.

Calls send it, and runs and outbox rows store it, without looking inside. The trace is in the headers that
an OpenTelemetry propagator writes. `context_of` makes a carrier.
"""

_PRINCIPAL = "coterie-principal"
_REQUEST_ID = "coterie-request-id"


class Principal(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Who a call is made for. The gateway finds that out from credentials, never from an argument."""

    kind: str
    """`user`, `service` (an API key), `cert`, `app` (another app), `anonymous`, or `node`."""
    name: str
    groups: tuple[str, ...] = ()
    """The groups that the identity provider names."""
    roles: tuple[str, ...] = ()
    """The roles that its credential carries, in addition to those that the app grants."""

    @property
    def identity(self) -> tuple[str, str]:
        """What tells it from all others, and stays the same when its groups or roles change."""
        return self.kind, self.name

    def __str__(self) -> str:
        return f"{self.kind}:{self.name}" if self.name else self.kind


def context_of(
    trace: Carrier | None, principal: Principal | None = None, request_id: str | None = None
) -> Carrier | None:
    """Return a carrier with these parts, or None if all are empty. Only the trace of `trace` is kept."""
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
    """Return who the work of a carrier is done for, or None for the app itself."""
    encoded = context.get(_PRINCIPAL) if context else None
    return None if encoded is None else _decode_principal(encoded)


def request_id_in(context: Carrier | None) -> str | None:
    """Return the `X-Request-Id` of the HTTP request that caused the work, if any."""
    return context.get(_REQUEST_ID) if context else None


_decode_principal = lru_cache(maxsize=1024)(msgspec.json.Decoder(Principal).decode)


class Caller(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The execution that makes a call.

    Without a `prefix`, the caller may have no effects, nor may the callee.
    """

    prefix: str = ""
    """Where the callee keeps its journal: within that of the caller, so that it lasts exactly as long."""
    checks: tuple[Check, ...] = ()
    fences: tuple[Fence, ...] = ()
    """The callee's commits must pass these, which only holds during the caller's present attempt."""
    lease: int = 0
    resent: bool = False
    """Whether an earlier attempt may have made the same call."""


class Metadata(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """What travels with a call besides its arguments and its deadline."""

    context: Carrier | None = None
    """The trace, the principal and the request id."""

    idempotency_key: str | None = None

    retry: int = 0
    """How many attempts were made before this one."""

    message: str | None = None
    """Identifies the call in all attempts to deliver it, for a receiver that deduplicates by itself."""

    callers: tuple[str, ...] = ()
    """The exclusive sections that wait for this call, outermost first. A receiver detects deadlocks by it."""

    caller: Caller | None = None
    """The execution that makes the call. It is not passed on."""

    @property
    def principal(self) -> Principal | None:
        """Who the call is made for; None for the app itself."""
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
    """The run of a task or a workflow that some code belongs to. See `coterie.current_run`."""

    name: str
    """The name of the task or the workflow, without its version."""
    id: str
    """The id of the run, as `handle(id)` takes it. For an input of a batch, this is the run of its chunk."""
    attempt: int
    """The number of the attempt at the task or the step, from 1. Outages and crashed nodes do not count."""


class Scope(Protocol):
    """What decides how the operations of some code are recorded. See `coterie._core.kernel.executions`."""

    def scope(self) -> object:
        """Return the execution that records the next step, or that step itself. None if nothing does."""
        ...

    def forked(self, task: asyncio.Future[Any]) -> None:
        """Note that the code has created a task."""
        ...


class Call(msgspec.Struct, eq=False):
    """The call that the running code serves, or the root call of a node or of a connection.

    `deadline` is an absolute time of the event loop's clock in seconds, or None for no deadline.
    """

    node: str
    bindings: Bindings
    deadline: float | None = None
    metadata: Metadata | None = None
    key: str | None = None
    """The idempotency key of the calls that the running code makes; that of its own is in `metadata`."""
    acted: bool = False
    """Whether the running code has changed something through a handle, or may have: then an error that it
    lets through does not say that the whole call had no effect."""
    execution: Scope | None = None
    """The scope of the running code, if its effects are to happen once, or not at all."""
    work: object = None
    """The unit of work that the running code belongs to, such as the step of a workflow."""
    changing: int = 0
    """How many of its changes are under way. They continue if another task of the running code fails."""

    @property
    def principal(self) -> Principal | None:
        """Who the call is made for; None for the app itself."""
        return None if self.metadata is None else self.metadata.principal

    def __repr__(self) -> str:
        return f"Call(node={self.node!r}, deadline={self.deadline!r}, metadata={self.metadata!r})"


CURRENT: ContextVar[Call] = ContextVar("coterie_call")


_NOWHERE = Call("", Bindings())


def enter(deadline: float | None = None, key: str | None = None) -> tuple[Call, Token[Call]]:
    """Begin a part of the running code that has another deadline or another key. `leave` ends it."""
    here = CURRENT.get(_NOWHERE)
    until = here.deadline if deadline is None else deadline
    inner = Call(
        here.node, here.bindings, until, here.metadata, key or here.key, False, here.execution, here.work
    )
    return inner, CURRENT.set(inner)


def leave(inner: Call, token: Token[Call]) -> None:
    """End what `enter` has begun. If the inner call has acted, so has the one around it."""
    CURRENT.reset(token)
    outer = CURRENT.get(None)
    if (inner.acted or inner.changing) and outer is not None:
        outer.acted = True


def current() -> Call:
    """Return the call that the running code serves; raise `NotRunning` outside of any node."""
    try:
        return CURRENT.get()
    except LookupError:
        raise NotRunning(
            "this handle was used outside of a running node",
            hint="call it from a task, or inside `async with app.connect():`. "
            "In code that is not async, use .sync, or `with app.sync:`",
        ) from None


def bound(kind: type[T], handle: object) -> T:
    """Return the `kind` that the running node has made of `handle`. Raises `NotRunning` if there is none."""
    return current().bindings[kind, handle]


def own_context() -> Context:
    """Return a copy of the current context, in which code can set variables without affecting other code."""
    context = copy_context()
    context.run(decimal.setcontext, decimal.getcontext().copy())  # Programs change this one in place.
    return context


class Isolated(Generator[Any, Any, T]):
    """Awaits the coroutine `work` in a context of its own, without making a task for it."""

    def __init__(self, work: Coroutine[Any, Any, T]) -> None:
        self.work: Coroutine[Any, Any, T] = work
        self._context = own_context()

    def __await__(self) -> Generator[Any, Any, T]:
        return self

    def __next__(self) -> object:
        # The inherited one would add a foreign frame to tracebacks, which `came_through_a_handle` reads.
        return self._context.run(self.work.send, None)

    def send(self, value: object, /) -> object:
        """Continue `work` until it waits or ends."""
        return self._context.run(self.work.send, value)

    def throw(self, *error: Any) -> object:
        """Raise an error in `work`, where it waits."""
        return self._context.run(self.work.throw, *error)


async def acting(change: Awaitable[T]) -> T:
    """Await a change, and note that the running code has acted, unless it has certainly done nothing."""
    call = current()
    call.changing += 1
    try:
        result = await change
    except BaseException as error:
        call.acted |= outcome_of(error) is not Outcome.NOT_APPLIED
        raise
    finally:
        call.changing -= 1
    call.acted = True
    return result
