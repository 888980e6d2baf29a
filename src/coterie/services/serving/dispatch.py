"""Answers calls: runs the method that a request names, and encodes its result."""

import asyncio
import math
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Mapping
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import astuple, replace

from coterie._core.codec.annotations import signature_of
from coterie._core.codec.hooks import UNREADABLE, Buffer
from coterie._core.concurrency.stepping import within
from coterie._core.concurrency.synchronous.plain import as_async
from coterie._core.effects.error_registry import ErrorRegistry, mark_confidential
from coterie._core.effects.execution import Execution
from coterie._core.effects.outages import OUTAGES, is_cancelled, is_panic
from coterie._core.effects.outcomes import correct_outcome
from coterie._core.effects.steps import called_without_effects
from coterie._core.errors import most_similar
from coterie._core.kernel.operations import Operations
from coterie._core.kernel.remote_methods import method_in
from coterie._core.ports.bindings import Bindings
from coterie._core.ports.clock import Clock
from coterie._core.ports.context import CURRENT, Call, Metadata
from coterie._core.ports.wire import Failure, Handlers, Request
from coterie._core.telemetry.failures import Failures
from coterie._core.telemetry.logs import describe_error, logged_as
from coterie._core.telemetry.metrics import Family
from coterie._core.telemetry.secrets import conceal_inputs
from coterie._core.telemetry.tracing import is_tracing
from coterie.errors import (
    CoterieError,
    DeadlineExceeded,
    InvalidArgument,
    NotFound,
    Outcome,
    Overloaded,
    RemoteError,
    Unavailable,
)

from ..apps.transport import NEEDS_OPERATOR
from ..outcomes import (
    Redirect,
    StreamCutoff,
    count_outage,
    log_undeclared,
    too_late,
    unreachable,
)
from ..resilience import Limiter, Listener, Priority
from ..resilience.events import PolicyEvent, PolicyEventKind
from ..resilience.network_errors import is_network_error
from ..spec import Admission, MethodSpec, ServiceSpec, UnreadableResult
from ..telemetry.statistics import FAULTS, MethodStatistics, call_families
from ..telemetry.tracing import server_span, traced_answer, traced_items
from .replies import Replies
from .shedding import LoopTurn, Shedder

_RETRY_AFTER_S = 0.01
"""The `retry_after_s` of an `Overloaded` error. It is short, because another node may have capacity."""
_MAX_TARGETS = 10_000
"""The maximum number of cached argument decoders. Each method needs one per set of argument names."""
_TICK_S = 0.001
"""The resolution of uvloop's timers: a deadline may pass this much early."""
_DEADLINE_SLACK = 0.05
"""A call that is cancelled with less than this fraction of its time left counts as timed out.

The caller's timer starts before the request arrives, so the caller may cancel just before the local deadline.
"""


class Receiver(NamedTuple):
    """Another extension's handler for a method, as for actors. The handler deduplicates calls itself."""

    receive: Callable[..., Awaitable[bytes]]
    """Takes the arguments by position, and returns the encoded reply."""
    forward: Callable[[MethodSpec, tuple[object, ...], Call], Coroutine[Any, Any, object]]
    """Sends a call that came from the HTTP gateway to the node that is responsible for it."""


class HostedMethod:
    """A service method that this node hosts, with its limiters and statistics."""

    __slots__ = ("call", "encode", "limiters", "priority", "receives", "shedder", "spec", "statistics")

    def __init__(
        self,
        spec: MethodSpec,
        instance: object,
        receiver: Receiver | None,
        limiters: tuple[Limiter, ...],
        turn: LoopTurn,
    ) -> None:
        self.spec: MethodSpec = spec
        self.call: Callable[..., Any] = receiver.receive if receiver else _by_position(spec, instance)
        """Calls the method with its arguments by position."""
        self.encode: Callable[[Any], bytes] = bytes if receiver else spec.encode_result
        self.receives: bool = receiver is not None
        """Whether a `Receiver` handles the method, so that the dispatcher need not deduplicate calls."""
        self.limiters: tuple[Limiter, ...] = limiters
        """The concurrency limiters that a call must pass: first the method's, then the service's."""
        self.shedder: Shedder | None = None if limiters or receiver else Shedder(turn)
        """The default load shedder. None if limiters or a `Receiver` bound the method's load instead."""
        self.priority: Priority = spec.priority
        self.statistics: MethodStatistics = MethodStatistics()


Accepted = tuple[HostedMethod, Callable[[Buffer], tuple[object, ...]]]
"""A hosted method, and the function that decodes a request body into its arguments."""


class CallDispatcher:
    """Handles calls to the services that a node hosts: from the wire, the gateway or the node itself.

    Every unary call goes through `run`, and every stream through `iterate`.

    `instances` maps each service's name to its instance, and `receivers` override single methods. `bindings`
    become part of each call's context. Latencies are measured with `clock` if given, because uvloop's time
    has only millisecond resolution. Shed calls are reported to `listener`, and server errors to `failures`.
    """

    def __init__(
        self,
        node: str,
        specs: Mapping[str, ServiceSpec],
        instances: Mapping[str, object],
        *,
        bindings: Bindings,
        errors: ErrorRegistry,
        clock: Clock | None = None,
        replies: Replies | None = None,
        operations: Operations | None = None,
        admission: Admission | None = None,
        listener: Listener = lambda _event: None,
        receivers: Mapping[str, Receiver] | None = None,
        failures: Failures | None = None,
    ) -> None:
        self._node = node
        self._bindings = bindings
        self._errors = errors
        self._replies = replies
        self._failures = failures
        self._operations = operations or Operations()
        self._listener = listener
        self._loop_time = asyncio.get_running_loop().time
        self._time = self._loop_time if clock is None else clock.monotonic
        self._receivers = receivers or {}
        self._turn = LoopTurn()
        self.limiters: dict[str, Limiter] = {}
        self._methods: dict[str, HostedMethod] = {}
        for spec in specs.values():
            self._host(spec, instances[spec.name], spec.admission or admission)
        self._unary: dict[str, Accepted] = {}
        self._streams: dict[str, Accepted] = {}
        self.cutoff: StreamCutoff = StreamCutoff()

    def _host(self, spec: ServiceSpec, instance: object, admission: Admission | None) -> None:
        of_service = self._limiter(spec.name, admission)
        for method in spec.methods.values():
            # The method's limiter is first: a call that waits for it takes no room from the other methods.
            limiters = (*self._limiter(method.target, method.admission), *of_service)
            receiver = self._receivers.get(method.target)
            self._methods[method.target] = HostedMethod(method, instance, receiver, limiters, self._turn)

    def _limiter(self, name: str, admission: Admission | None) -> tuple[Limiter, ...]:
        if admission is None:
            return ()
        limiter = Limiter(admission.limit, admission.queue, name=f"{name} on {self._node}")
        self.limiters[name] = limiter
        return (limiter,)

    def handlers(self) -> Handlers:
        """Return the handlers for requests and streams that arrive over the wire."""
        return Handlers(request=self._request, stream=self._stream, failure=self._failure)

    @property
    def calls(self) -> int:
        """The number of calls that have started on this node, including those still in flight."""
        return sum(hosted.statistics.began for hosted in self._methods.values())

    @property
    def pending(self) -> int:
        """The number of calls in flight."""
        return sum(hosted.statistics.pending for hosted in self._methods.values())

    async def run[T](
        self,
        hosted: HostedMethod,
        arguments: tuple[object, ...],
        here: Call,
        finish: Callable[[Any], T],
        *,
        limited: bool = True,
    ) -> T:
        """Run a method in the call context `here`, and return `finish(result)`.

        The caller must enforce the deadline. Concurrency limits and load shedding apply only if `limited`,
        and reject a call with `Overloaded` or `DeadlineExceeded`, both with the outcome `not_applied`. Errors
        of the method and of `finish` propagate.
        """
        CURRENT.set(here)
        if hosted.limiters and limited:
            return await self._run_limited(hosted, arguments, here, finish)
        statistics = hosted.statistics
        time = self._time
        shedder = hosted.shedder
        began = time()
        in_progress = statistics.pending
        failed = False
        budget_s = math.inf if here.deadline is None else here.deadline - self._loop_time()
        if shedder is not None and limited and not shedder.admits(began, budget_s, in_progress):
            raise self._shed(hosted)
        statistics.began += 1
        try:
            sent = here.metadata
            if sent is not None and (sent.caller or sent.idempotency_key) and not hosted.receives:
                return finish(await self._run_once(hosted, arguments, here, sent))
            return finish(await hosted.call(*arguments))
        except Redirect:
            raise
        except Exception as error:
            failed = True
            conceal_inputs(error, partial(hosted.spec.named, arguments))
            if isinstance(error, NEEDS_OPERATOR):  # It is about the method's own call, not about this one.
                misconfigured = mark_confidential(Unavailable(str(error)), is_secret=True)
                self._failed(hosted, misconfigured, here)
                raise misconfigured from error
            correct_outcome(error, self._errors, here)
            log_undeclared(error, self._errors, hosted.spec.target, here)
            if hosted.spec.is_harmless and is_network_error(error) and self._errors.find(error) is None:
                outage = unreachable(hosted.spec.target, error)
                self._failed(hosted, outage, here)
                raise outage from error
            self._failed(hosted, error, here)
            raise
        except BaseException as error:
            failed = True
            if _is_stray(error):
                log_undeclared(error, self._errors, hosted.spec.target, here)
                raise self._as_failure(hosted, error, here) from error
            if self._is_late(here, time() - began):
                late = too_late(hosted.spec, Outcome.UNKNOWN)
                self._failed(hosted, late.with_traceback(error.__traceback__), here)
            raise
        finally:
            now = time()
            statistics.ended(now - began)
            if shedder is not None:
                shedder.ended(now, now - began, budget_s, in_progress, failed=failed)

    async def _run_limited[T](
        self, hosted: HostedMethod, arguments: tuple[object, ...], here: Call, finish: Callable[[Any], T]
    ) -> T:
        """Run a method as soon as its limiters admit the call."""
        try:
            await self._enter(hosted, here.deadline)
        except DeadlineExceeded as error:
            self._report(hosted, error, here)
            raise
        try:
            return await CallDispatcher.run(self, hosted, arguments, here, finish, limited=False)
        finally:
            for limiter in hosted.limiters:
                limiter.leave()

    def _shed(self, hosted: HostedMethod) -> Overloaded:
        """Count a call that the load shedder rejected, and return the error for its caller."""
        target = hosted.spec.target
        hosted.statistics.refused(Overloaded.code)
        self._listener(PolicyEvent(PolicyEventKind.SHED, target))
        message = f"{target} is overloaded on {self._node}: it has more calls than it can handle in time"
        return Overloaded(message, hint="try again later", retry_after_s=_RETRY_AFTER_S)

    def _is_late(self, here: Call, took_s: float) -> bool:
        """Return whether a call was cancelled because its deadline has passed."""
        early_s = max(_TICK_S, _DEADLINE_SLACK * took_s)
        return here.deadline is not None and self._loop_time() >= here.deadline - early_s

    def _failed(self, hosted: HostedMethod, error: BaseException, here: Call) -> None:
        """Count a method's error in the statistics, and report it to the doctor if it is a server error."""
        code = self._code(error)
        hosted.statistics.failed(code)
        if code in FAULTS:
            self._report(hosted, error, here)

    def _report(self, hosted: HostedMethod, error: BaseException, here: Call) -> None:
        """Record a server error, such as a bug or a timeout, for `coterie doctor`."""
        if self._failures is not None:
            target = hosted.spec.target
            outage = isinstance(error, OUTAGES)
            self._failures.add("method", target, hosted.statistics, describe_error(error), outage=outage)
            if outage:
                count_outage(error, target, here)

    def _as_failure(self, hosted: HostedMethod, stray: BaseException, here: Call) -> RemoteError:
        """Turn a method's panic or unrequested cancellation into a `RemoteError`, and count the failure."""
        name = type(stray).__name__
        what = f"raised {name}" if is_panic(stray) else "awaited a task or future that was cancelled"
        error = RemoteError(f"{hosted.spec.target} {what}", type_name=name)
        self._failed(hosted, error, here)
        return error

    async def iterate[T](
        self,
        hosted: HostedMethod,
        arguments: tuple[object, ...],
        here: Call,
        finish: Callable[[Any], T],
        *,
        until: float | None,
    ) -> AsyncGenerator[T]:
        """Run a streaming method in the call context `here`, and yield `finish(item)` for each item.

        Raises what the method raises, and `DeadlineExceeded` at `until`, a time of the loop's clock.
        """
        sent = here.metadata
        if sent is not None and sent.caller is not None:
            here.metadata = replace(sent, caller=None)
            here.execution = called_without_effects(hosted.spec.target)
        statistics = hosted.statistics
        began = self._time()
        statistics.began += 1
        try:
            # `inner` differs from `here` while the method yields within `acting_as` or the like.
            items = hosted.call(*arguments)
            inner = here
            try:
                while True:
                    # A generator runs in the context of the code that asks for the next item.
                    token = CURRENT.set(inner)
                    try:
                        item = finish(await self.cutoff.next(items, hosted.spec, until))
                    except StopAsyncIteration:
                        return
                    finally:
                        inner = CURRENT.get()
                        CURRENT.reset(token)
                    yield item
            finally:
                token = CURRENT.set(inner)  # The generator's cleanup runs as the same principal.
                try:
                    await items.aclose()
                finally:
                    CURRENT.reset(token)
        except Exception as error:
            correct_outcome(error, self._errors, here)
            log_undeclared(error, self._errors, hosted.spec.target, here)
            self._failed(hosted, error, here)
            raise
        except BaseException as error:
            if _is_stray(error):
                log_undeclared(error, self._errors, hosted.spec.target, here)
                raise self._as_failure(hosted, error, here) from error
            raise
        finally:
            statistics.ended(self._time() - began)

    async def invoke(
        self,
        method: MethodSpec,
        arguments: Any,
        *,
        timeout_s: float,
        metadata: Metadata | None,
    ) -> object:
        """Call a hosted method for the HTTP gateway. `arguments` is a Struct with a field per parameter.

        Raises what the method raises, and `DeadlineExceeded` after `timeout_s`.
        """
        until = self._loop_time() + timeout_s
        here = Call(self._node, self._bindings, until, metadata)
        receiver = self._receivers.get(method.target)
        if receiver is not None:
            work = receiver.forward(method, astuple(arguments), here)
        else:
            work = self.run(self._methods[method.target], astuple(arguments), here, _unchanged)
        return await within(work, until, partial(too_late, method, Outcome.UNKNOWN))

    def stream(
        self,
        method: MethodSpec,
        arguments: Any,
        *,
        timeout_s: float,
        metadata: Metadata | None,
    ) -> AsyncIterator[object]:
        """Call a hosted streaming method with typed arguments and iterate over its items."""
        until = self._loop_time() + timeout_s
        here = Call(self._node, self._bindings, until, metadata)
        return self.iterate(self._methods[method.target], astuple(arguments), here, _unchanged, until=until)

    # The wire runs `_request` and `_stream` in a fresh context for each request, and enforces the deadline.

    def _request(self, request: Request) -> Coroutine[Any, Any, bytes]:
        hosted, arguments = self.accept(request.target, request.body)
        here = Call(self._node, self._bindings, request.deadline, request.metadata)
        if is_tracing():
            return traced_answer(partial(self.run, hosted, arguments, here, hosted.encode), hosted.spec, here)
        return self.run(hosted, arguments, here, hosted.encode)

    def _stream(self, request: Request) -> AsyncGenerator[bytes]:
        hosted, arguments = self.accept(request.target, request.body, streaming=True)
        here = Call(self._node, self._bindings, request.deadline, request.metadata)
        items = self.iterate(hosted, arguments, here, hosted.encode, until=None)
        if is_tracing():
            items = traced_items(items, server_span(hosted.spec, here))
        return items

    def method(self, target: str) -> MethodSpec | None:
        """Return the hosted method with a name such as `Shop.buy`, if there is one."""
        hosted = self._methods.get(target)
        return None if hosted is None else hosted.spec

    def accept(
        self, target: str, body: bytes, *, streaming: bool = False
    ) -> tuple[HostedMethod, tuple[object, ...]]:
        """Decode a request into its method and arguments. Raises `Failure` if either is not understood."""
        known = self._streams if streaming else self._unary
        accepted = known.get(target) or self._resolve(target, streaming=streaming)
        if accepted is None:
            raise self._unknown(target, streaming=streaming)
        hosted, decode = accepted
        try:
            return hosted, decode(body)
        except (*UNREADABLE, NotFound) as error:
            raise self._unreadable(hosted, target, error) from error

    def _resolve(self, target: str, *, streaming: bool) -> Accepted | None:
        """Return and cache the method and the argument decoder for `target`. None for an unknown method."""
        hosted = self._methods.get(method_in(target))
        if hosted is None or hosted.spec.streaming != streaming:
            return None
        try:
            accepted = hosted, hosted.spec.decoder(target)
        except NotFound as error:
            hosted.statistics.refused(error.code)
            raise _refusal(error) from None
        known = self._streams if streaming else self._unary
        if len(known) < _MAX_TARGETS:
            known[target] = accepted
        return accepted

    def _failure(self, error: BaseException) -> Failure:
        """Convert `error` to its wire format, and log it if it is unexpected and not yet logged."""
        if logged_as(error) is None:
            log_undeclared(error, self._errors, "a request", Call(self._node, self._bindings))
        return self._errors.to_failure(error)

    @staticmethod
    def _unreadable(hosted: HostedMethod, target: str, error: BaseException) -> Failure:
        """Count and return the rejection of a call whose arguments this version cannot decode."""
        refused = error if isinstance(error, NotFound) else hosted.spec.bad_argument(target, str(error))
        hosted.statistics.refused(refused.code)
        return _refusal(refused)

    async def _enter(self, hosted: HostedMethod, deadline: float | None) -> None:
        """Acquire a slot in each of a method's limiters, or raise `Overloaded` or `DeadlineExceeded`."""
        entered: list[Limiter] = []
        try:
            for limiter in hosted.limiters:
                await limiter.enter(hosted.priority, deadline)
                entered.append(limiter)
        except BaseException as error:
            for limiter in entered:
                limiter.leave()
            if not isinstance(error, CoterieError):
                raise
            # The call did not begin. `retry_after_s` lets the caller go to another node.
            if isinstance(error, Overloaded) and error.retry_after_s is None:
                error.retry_after_s = _RETRY_AFTER_S
            hosted.statistics.refused(error.code)
            if isinstance(error, Overloaded):
                self._listener(PolicyEvent(PolicyEventKind.SHED, hosted.spec.target))
            raise

    async def _run_once(
        self, hosted: HostedMethod, arguments: tuple[object, ...], here: Call, sent: Metadata
    ) -> object:
        """Run a method without repeating its effects, using the caller's journal or a stored reply."""
        key = sent.idempotency_key
        caller = sent.caller
        replies = self._replies
        if caller is not None:
            here.metadata = replace(sent, caller=None)
        if caller is not None and not caller.prefix:
            here.execution = called_without_effects(hosted.spec.target)
            return await hosted.call(*arguments)
        if replies is not None and caller is not None and not hosted.spec.keeps_replies:
            if sent.retry:
                caller = replace(caller, resent=True)
            execution = here.execution = replies.execution_for(caller)
            return await execution.answer(partial(hosted.call, *arguments), replies.is_kept)
        if key is None or replies is None or not hosted.spec.honours_keys:
            return await hosted.call(*arguments)

        async def work(execution: Execution) -> bytes:
            here.execution = execution
            with self._operations.begin("execute", hosted.spec.target, key):
                reply = hosted.encode(
                    await execution.answer(partial(hosted.call, *arguments), replies.is_kept)
                )
            return replies.payload_hook.encode(reply)

        reply = await replies.run(hosted.spec, key, arguments, work, caller)
        try:
            return hosted.spec.decode_result(replies.payload_hook.decode_result(reply))
        except UnreadableResult as error:  # The call has succeeded, in another release.
            message = f"this node cannot read the stored reply: {error.message}"
            raise Unavailable(message, outcome=Outcome.UNKNOWN) from error

    def _unknown(self, target: str, *, streaming: bool) -> Failure:
        target = method_in(target)
        hosted = self._methods.get(target)
        if hosted is not None:
            kind = "one result" if streaming else "a stream"
            return _refusal(InvalidArgument(f"{target} returns {kind}; the caller expected otherwise"))
        near = most_similar(target, self._methods)
        hint = (
            f"did you mean {near}?"
            if near
            else f"its methods are: {', '.join(sorted(self._methods)) or 'none'}"
        )
        return _refusal(NotFound(f"the node {self._node!r} has no method {target!r}", hint=hint))

    def _code(self, error: BaseException) -> str:
        """Return the code under which an error is counted."""
        found = self._errors.find(error)
        if found is not None:
            return found[0]
        return error.code if isinstance(error, CoterieError) else "internal"

    @property
    def statistics(self) -> dict[str, MethodStatistics]:
        """The call statistics of each hosted method, keyed by `Service.method`."""
        return {name: hosted.statistics for name, hosted in self._methods.items()}

    def collect(self) -> Iterable[Family]:
        """Return the metrics for failed calls, calls in flight and concurrency limits."""
        return call_families(self.statistics, self.limiters)


def _by_position(method: MethodSpec, instance: object) -> Callable[..., Any]:
    """Return a method of `instance` as a function that takes all arguments by position."""
    function: Callable[..., Any] = as_async(getattr(instance, method.name))
    if all(each.kind is not each.KEYWORD_ONLY for each in signature_of(function).parameters.values()):
        return function
    names = [parameter.name for parameter in method.parameters]
    return lambda *arguments: function(**dict(zip(names, arguments, strict=True)))


def _refusal(error: CoterieError) -> Failure:
    """Convert `error` into a rejection that says no method ran, so the caller may try another node."""
    return Failure(
        error.code, error.message, hint=error.hint or "", outcome=Outcome.NOT_APPLIED, refused=True
    )


def _is_stray(error: BaseException) -> bool:
    """Return whether `error` is a panic such as `SystemExit`, or a cancellation that nobody requested."""
    return is_panic(error) or (isinstance(error, asyncio.CancelledError) and not is_cancelled())


def _unchanged(result: object) -> object:
    return result
