"""A call from an execution: it is recorded before it is sent, and its reply afterwards.

A stream and a call by a quorum have no single reply that a callee could keep. So they may only read.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import Any

import msgspec
from msgspec.structs import replace

from coterie._core.cluster.clock import ClusterClock
from coterie._core.effects.execution import Execution
from coterie._core.effects.outages import is_outage
from coterie._core.effects.records import Ask, digest_of
from coterie._core.effects.replay import diverged
from coterie._core.effects.steps import Intent, NoEffects, RecordedStep, current_scope, recorded, recording
from coterie._core.ports.context import Call, Caller, Metadata, current
from coterie._core.ports.wire import Failure
from coterie.errors import CoterieError, Diverged, Outcome, Parked

from .binding import ServiceBinding
from .settings import ServiceSettings
from .spec import MethodSpec

__all__ = ["Standby", "call_in_scope", "stream_in_scope"]


class Standby(msgspec.Struct, frozen=True):
    """Stands for the result of a call that falls back."""

    last_good: bytes | None
    """The encoded answer to use. Without one, the fallback's function gives it."""
    error: Exception | None = None
    """The outage. A replay has none."""


class _Reply(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    value: bytes | None
    """The result, or the detail of the error. None at the end of a stream."""
    error: tuple[str, str, str, Outcome] | None = None
    """Its code, message, hint and outcome."""
    is_standby: bool = False


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Reply).decode

_END = object()


async def call_in_scope(
    binding: ServiceBinding,
    method: MethodSpec,
    arguments: object,
    here: Call,
    send: Callable[[Call], Awaitable[Any]],
    *,
    by_quorum: bool = False,
) -> Any:
    """Make a call with `send`, as the scope of the running code requires. `send` may return a `Standby`."""
    scope = current_scope()
    if isinstance(scope, NoEffects):  # Only the callee knows whether it would act.
        if binding.is_foreign and not method.is_by_nature:
            raise scope.refusal()
        return await send(_with_caller(binding, here, Caller()))
    if not isinstance(scope, Execution):
        return await send(here)
    if scope.repeatable:
        result = await send(here)
        scope.has_written |= not isinstance(result, Standby) and not method.is_reentrant
        if isinstance(result, Standby) and result.error is not None and not method.is_harmless:
            raise result.error  # Nothing says whether an earlier attempt has made the call.
        return result
    return await _call_recorded(scope, binding, method, arguments, here, send=send, by_quorum=by_quorum)


async def _call_recorded(
    scope: Execution,
    binding: ServiceBinding,
    method: MethodSpec,
    arguments: object,
    here: Call,
    *,
    send: Callable[[Call], Awaitable[Any]],
    by_quorum: bool,
) -> Any:
    key = here.key if method.keeps_replies or binding.deduplicates else None
    ask = Ask(f"call {method.target}", digest_of((arguments, key)))
    # What another app has done cannot be seen from here. A kept reply may stand for an effect outside.
    is_effect = binding.is_foreign or key is not None or (method.keeps_replies and not binding.deduplicates)
    only_reads = method.is_reentrant or (by_quorum and not is_effect)
    # Such a callee knows the call only by its key, and forgets the key after a while.
    is_forgetful = (key is not None or binding.is_foreign) and not method.is_harmless
    began = await recorded(f"the time of a call of {method.target}", _now, float) if is_forgetful else None
    async with RecordedStep(scope, ask) if only_reads else Intent(scope, ask, is_effect=is_effect) as step:
        if step.record is not None:
            result = _replayed(binding, method, _decode(step.answer))
            if isinstance(result, Standby) and isinstance(step, Intent):
                step.withdraw()
            return result
        if isinstance(step, Intent) and step.resent and began is not None:
            await _check_remembered(method, began)
        if isinstance(step, Intent) and key is None:
            here = replace(_with_caller(binding, here, step.caller), key=step.key)
        elif by_quorum:
            here = _with_caller(binding, here, Caller())
        try:
            result = await send(here)
        except Exception as error:
            await _note_error(binding, step, error)
            raise
        if isinstance(result, Standby):
            await _note_standby(step, result, by_nature=method.is_by_nature)
        else:
            await step.replied(_encode(_Reply(method.result.encode(result))))
        return result


async def _now() -> float:
    return await current().bindings[ClusterClock].now()


async def _check_remembered(method: MethodSpec, began: float) -> None:
    """Raise `Diverged` if the callee may have forgotten a call that an earlier attempt has sent."""
    if await _now() - began > (kept_s := current().bindings[ServiceSettings].replies_s):
        raise Diverged(
            f"an earlier attempt has called {method.target} more than {kept_s:g} s ago, and got no final "
            "reply. Its idempotency key has expired since, so the call could take effect twice",
            hint="look at what it has done, and restart or end the work; or raise the setting replies_s",
        )


async def stream_in_scope(
    binding: ServiceBinding,
    method: MethodSpec,
    arguments: object,
    here: Call,
    stream: Callable[[Call], AsyncGenerator[Any, None]],
) -> AsyncGenerator[Any, None]:
    """Yield the items of `stream`, and record each one as a read.

    If a replay ends within the stream, it is opened again, and must begin with the items that were replayed.
    """
    execution = recording()
    if execution is not None or isinstance(current_scope(), NoEffects):
        here = _with_caller(binding, here, Caller())
    ask, replayed = Ask(f"an item of {method.target}", digest_of(arguments)), deque[bytes]()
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


async def _skip(items: AsyncGenerator[Any, None], replayed: deque[bytes], method: MethodSpec) -> None:
    """Read past the items that a replay has given to the code, and take their digests from `replayed`."""
    while replayed:
        item = await anext(items, _END)
        if item is _END or digest_of(item) != replayed.popleft():
            raise diverged(f"{method.target} no longer begins with the items that an earlier attempt has had")


async def _next_item(
    binding: ServiceBinding,
    method: MethodSpec,
    step: RecordedStep,
    items: AsyncGenerator[Any, None],
    replayed: deque[bytes],
) -> Any:
    try:
        await _skip(items, replayed, method)
        item = await anext(items, _END)
    except Exception as error:
        await _note_error(binding, step, error)
        raise
    await step.record_read(_encode(_Reply(None if item is _END else method.result.encode(item))))
    return item


def _with_caller(binding: ServiceBinding, here: Call, caller: Caller) -> Call:
    """Return `here` for a call that names its caller. Another app does not learn of it."""
    if binding.is_foreign:
        return here
    return replace(here, metadata=replace(here.metadata or Metadata(), caller=caller))


async def _note_standby(step: RecordedStep, standby: Standby, *, by_nature: bool) -> None:
    """Record that a call falls back. If any attempt may have had its effect, raise its outage instead."""
    if isinstance(step, Intent):
        if standby.error is not None and not step.had_no_effect(standby.error):
            pages = step.execution.pages
            await pages.survey()
            if not by_nature or step.is_effect or step.key in pages.changed:
                raise standby.error
        step.withdraw()
    await step.record_read(_encode(_Reply(standby.last_good, is_standby=True)))


async def _note_error(binding: ServiceBinding, step: RecordedStep, error: Exception) -> None:
    """Record an error as the reply, unless the callee has yet to end."""
    is_declared = binding.errors.find(error) is not None
    if not is_declared and isinstance(error, Diverged | Parked):
        step.execution.stop(error)
    elif is_declared or not is_outage(error):
        sent = binding.errors.to_failure(error)
        reply = _encode(_Reply(sent.detail, (sent.code, sent.message, sent.hint, sent.outcome)))
        # A method that has failed for another reason gets a further chance, and continues where it was.
        is_final = is_declared and not (
            isinstance(error, CoterieError) and error.outcome is Outcome.NOT_APPLIED
        )
        await (step.replied(reply) if is_final else step.record_read(reply))


def _replayed(binding: ServiceBinding, method: MethodSpec, reply: _Reply) -> Any:
    if reply.is_standby:
        return Standby(reply.value)
    if reply.error is None:
        return _END if reply.value is None else method.decode_result(reply.value)
    code, message, hint, outcome = reply.error
    failure = Failure(code, message, hint=hint, outcome=outcome, detail=reply.value or b"")
    raise binding.errors.from_failure(failure)
