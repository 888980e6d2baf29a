"""Journals the service calls of a durable execution, so that a replay gets the same replies.

The intent to call is recorded before the request is sent, and the reply afterwards. Streams and quorum calls
have no single reply that the callee could store, so within an execution they may only read.
"""

from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import aclosing, contextmanager

import msgspec
from msgspec.structs import replace

from coterie._core.cluster.clock import ClusterClock
from coterie._core.effects.execution import Execution
from coterie._core.effects.outages import is_outage, mark_call_timeout
from coterie._core.effects.records import OperationId, digest_of
from coterie._core.effects.replay import diverged
from coterie._core.effects.stalls import waiting_on
from coterie._core.effects.steps import (
    Intent,
    NoEffects,
    RecordedStep,
    current_scope,
    parked_if_durable,
    recorded,
    recording,
)
from coterie._core.errors import outcome_of
from coterie._core.ports.context import Call, Caller, Metadata, current
from coterie._core.ports.wire import Failure
from coterie.errors import DeadlineExceeded, Diverged, Outcome, Parked

from ..apps.transport import NEEDS_OPERATOR, NotSent
from ..settings import ServiceSettings
from ..spec import MethodSpec
from .binding import ServiceBinding


class UseFallback(msgspec.Struct, frozen=True):
    """Returned in place of a result when a call has failed and its fallback should be used."""

    last_good: bytes | None
    """The cached result to use, encoded. If None, the fallback function supplies the result."""
    error: Exception | None = None
    """The outage that caused the fallback, or None if the fallback is replayed from the journal."""


class _Reply(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    value: bytes | None
    """The encoded result, or the encoded detail of an error. None marks the end of a stream."""
    error: tuple[str, str, str, Outcome] | None = None
    """The code, message, hint and outcome of the error, if the call failed."""
    is_fallback: bool = False


class _ProviderIntent(Intent):
    """The intent to call another app."""

    def may_drop_key(self, error: BaseException) -> bool:
        # A proxy may resend a request that has a key. A refusal then says nothing about the first copy.
        return isinstance(error, NotSent) and super().may_drop_key(error)


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Reply).decode

_END = sentinel("_END")


async def call_in_scope(
    binding: ServiceBinding,
    method: MethodSpec,
    arguments: object,
    here: Call,
    send: Callable[[Call], Awaitable[object]],
    *,
    by_quorum: bool = False,
) -> object:
    """Make a call with `send`, and journal it if the calling code is a durable execution.

    If the calling code may have no side effects, the callee may have none either. `send` may return a
    `UseFallback`.
    """
    scope = current_scope()
    if isinstance(scope, NoEffects):  # Only the callee knows whether it has side effects.
        if not scope.may_call or (binding.is_foreign and not method.is_naturally_idempotent):
            raise scope.refusal()
        return await send(_with_caller(binding, here, Caller()))
    if not isinstance(scope, Execution):
        return await send(here)
    try:
        with _explaining_errors(binding, method):
            if scope.repeatable:
                return await _call_repeatably(scope, method, here, send)
            return await _call_recorded(
                scope, binding, method, arguments, here, send=send, by_quorum=by_quorum
            )
    except DeadlineExceeded as error:
        mark_call_timeout(error)
        raise


@contextmanager
def _explaining_errors(binding: ServiceBinding, method: MethodSpec) -> Generator[None]:
    """Park durable work that only an operator can help, and name the callee as the cause of an outage."""
    with waiting_on(f"the app {binding.provider!r}" if binding.provider else f"the service {method.service}"):
        try:
            yield
        except NEEDS_OPERATOR as error:
            raise parked_if_durable(error) from None


async def _call_repeatably(
    scope: Execution, method: MethodSpec, here: Call, send: Callable[[Call], Awaitable[object]]
) -> object:
    result = await send(here)
    if not isinstance(result, UseFallback) and not method.is_reentrant:
        scope.has_written = True
    if isinstance(result, UseFallback) and result.error is not None and not method.is_harmless:
        raise result.error  # Nothing says whether an earlier attempt has made the call.
    return result


async def _call_recorded(
    scope: Execution,
    binding: ServiceBinding,
    method: MethodSpec,
    arguments: object,
    here: Call,
    *,
    send: Callable[[Call], Awaitable[object]],
    by_quorum: bool,
) -> object:
    key = here.key if method.keeps_replies or binding.deduplicates or binding.is_foreign else None
    ask = OperationId(f"call {method.target}", digest_of((arguments, key)))
    # Another app's writes are invisible here, and a method that stores replies may have external effects.
    is_effect = binding.is_foreign or key is not None or (method.keeps_replies and not binding.deduplicates)
    only_reads = method.is_reentrant or (by_quorum and not is_effect)
    began = None
    if _needs_time(scope, binding, method, key):
        began = await recorded(_time_of(method), _now, float)
    intent = _ProviderIntent if binding.provider else Intent
    operation = RecordedStep(scope, ask) if only_reads else intent(scope, ask, is_effect=is_effect)
    async with operation as step:
        if step.record is not None:
            try:
                result = _replayed(binding, method, _decode(step.answer))
            except Exception as error:
                if _is_final_reply(binding, error):
                    _note_refusal(method, step, error)
                raise
            if isinstance(result, UseFallback) and isinstance(step, Intent):
                step.withdraw()
            return result
        if isinstance(step, Intent) and step.resent and began is not None:
            here = await _with_key_age(binding, method, here, began)
        if isinstance(step, Intent) and key is None:
            here = replace(_with_caller(binding, here, step.caller), key=step.key)
        elif by_quorum:
            here = _with_caller(binding, here, Caller())
        try:
            result = await send(here)
        except NEEDS_OPERATOR as error:  # Stop the attempt here, so that the error is not recorded.
            raise parked_if_durable(error) from None
        except Exception as error:
            await _record_error(binding, method, step, error)
            raise
        if isinstance(result, UseFallback):
            await _record_fallback(binding, method, step, result)
        else:
            await step.replied(_encode(_Reply(method.result.encode(result))))
        return result


def _needs_time(scope: Execution, binding: ServiceBinding, method: MethodSpec, key: str | None) -> bool:
    """Return whether the callee deduplicates a call only by its idempotency key, which expires."""
    if not method.is_harmless:
        return key is not None or binding.is_foreign
    # Older journals lack the time if the caller's copy of a foreign method said that it needs none.
    lacks_time = scope.will_replay(f"call {method.target}") and not scope.will_replay(_time_of(method))
    return bool(binding.provider) and not lacks_time


def _time_of(method: MethodSpec) -> str:
    return f"the time of a call of {method.target}"


async def _now() -> float:
    return await current().bindings[ClusterClock].now()


async def _with_key_age(binding: ServiceBinding, method: MethodSpec, here: Call, began: float) -> Call:
    """Return the context for resending a call. Raises `Diverged` if its idempotency key may have expired.

    Only a foreign callee knows how long it keeps keys, so that callee gets the age of the key, and decides.
    """
    elapsed_s = await _now() - began
    if binding.is_foreign:
        metadata = replace(here.metadata or Metadata(), key_age_s=max(elapsed_s, 0.0))
        return replace(here, metadata=metadata)
    kept_s = current().bindings[ServiceSettings].replies_s
    if elapsed_s > kept_s:
        raise Diverged(
            f"an earlier attempt called {method.target} more than {kept_s:g} s ago, and got no final reply. "
            "Its idempotency key has expired since, so the call could take effect twice",
            hint="check whether the call took effect, and restart or end the work; or raise the setting "
            "replies_s",
        )
    return here


async def stream_in_scope(
    binding: ServiceBinding,
    method: MethodSpec,
    arguments: object,
    here: Call,
    stream: Callable[[Call], AsyncGenerator[object]],
) -> AsyncGenerator[object]:
    """Yield the items of `stream`. Within a durable execution, record each item in the journal.

    If the journal ends partway through the stream, the stream is reopened, and must begin with the same
    items.
    """
    execution = recording()
    scope = current_scope()
    if isinstance(scope, NoEffects) and not scope.may_call:
        raise scope.refusal()
    if execution is not None or isinstance(scope, NoEffects):
        here = _with_caller(binding, here, Caller())
    ask = OperationId(f"an item of {method.target}", digest_of(arguments))
    replayed = deque[bytes]()
    with _explaining_errors(binding, method):
        async with aclosing(stream(here)) as items:
            while execution is not None and recording() is execution:
                async with RecordedStep(execution, ask) as step:
                    if step.record is None:
                        item = await _next_item(binding, method, step, items, replayed)
                    else:
                        item = _replayed(binding, method, _decode(step.answer))
                        replayed.append(digest_of(item))
                if item is _END:
                    return
                yield item
            await _skip(items, replayed, method)
            async for item in items:
                yield item


async def _skip(items: AsyncGenerator[object], replayed: deque[bytes], method: MethodSpec) -> None:
    """Skip the items of a reopened stream that were already replayed. Raises `Diverged` if they differ."""
    while replayed:
        item = await anext(items, _END)
        if item is _END or digest_of(item) != replayed.popleft():
            raise diverged(
                f"the stream {method.target} no longer begins with the items that an earlier attempt received"
            )


async def _next_item(
    binding: ServiceBinding,
    method: MethodSpec,
    step: RecordedStep,
    items: AsyncGenerator[object],
    replayed: deque[bytes],
) -> object:
    try:
        await _skip(items, replayed, method)
        item = await anext(items, _END)
    except NEEDS_OPERATOR as error:
        raise parked_if_durable(error) from None
    except Exception as error:
        await _record_error(binding, method, step, error)
        raise
    await step.record_read(_encode(_Reply(None if item is _END else method.result.encode(item))))
    return item


def _with_caller(binding: ServiceBinding, here: Call, caller: Caller) -> Call:
    """Return the call context with `caller` in its metadata. Other clusters cannot share its journal."""
    if binding.is_foreign and caller.prefix:
        return here
    return replace(here, metadata=replace(here.metadata or Metadata(), caller=caller))


async def _record_fallback(
    binding: ServiceBinding, method: MethodSpec, step: RecordedStep, fallback: UseFallback
) -> None:
    """Journal that a call falls back. If any attempt may have taken effect, raise the outage instead."""
    if isinstance(step, Intent):
        if fallback.error is not None and not step.had_no_effect(fallback.error):
            pages = step.execution.pages
            await pages.survey()
            has_written = (step.is_effect and not binding.provider) or step.key in pages.changed
            if not method.is_naturally_idempotent or has_written:
                raise fallback.error
        step.withdraw()
    await step.record_read(_encode(_Reply(fallback.last_good, is_fallback=True)))


async def _record_error(
    binding: ServiceBinding, method: MethodSpec, step: RecordedStep, error: Exception
) -> None:
    """Journal a call's error as its reply. Outages are not journaled, so that the call is sent again."""
    is_declared = binding.errors.find(error) is not None
    if not is_declared and isinstance(error, (Diverged, Parked)):
        step.execution.stop(error)
    elif is_declared or not is_outage(error):
        sent = binding.errors.to_failure(error)
        reply = _encode(_Reply(sent.detail, (sent.code, sent.message, sent.hint, sent.outcome)))
        if _is_final_reply(binding, error):
            _note_refusal(method, step, error)
            await step.replied(reply)
        else:  # A retry may call the method again, which resumes from its journal.
            await step.record_read(reply)


def _is_final_reply(binding: ServiceBinding, error: Exception) -> bool:
    return binding.errors.find(error) is not None and outcome_of(error) is not Outcome.NOT_APPLIED


def _note_refusal(method: MethodSpec, step: RecordedStep, error: Exception) -> None:
    if isinstance(step, Intent) and not method.is_harmless:  # Otherwise the callee stores no reply.
        step.note_refusal(error)


def _replayed(binding: ServiceBinding, method: MethodSpec, reply: _Reply) -> object:
    if reply.is_fallback:
        return UseFallback(reply.value)
    if reply.error is None:
        return _END if reply.value is None else method.decode_result(reply.value)
    code, message, hint, outcome = reply.error
    failure = Failure(code, message, hint=hint, outcome=outcome, detail=reply.value or b"")
    raise binding.errors.from_failure(failure)
