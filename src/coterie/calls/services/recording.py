"""A call from an execution: it is recorded before it is sent, and its reply afterwards (rule 4)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
from msgspec.structs import replace

from ...errors import CoterieError, Diverged, Outcome, Parked
from ...kernel.executions import (
    Ask,
    Execution,
    Intent,
    NoEffects,
    RecordedStep,
    current_scope,
    digest_of,
    is_outage,
)
from ...ports.context import Call, Caller, Metadata
from ...ports.wire import Failure
from .binding import ServiceBinding
from .spec import MethodSpec

__all__ = ["call_in_scope"]


class _Reply(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    value: bytes
    """The result, or the detail of the error."""
    error: tuple[str, str, str, Outcome] | None = None
    """Its code, message, hint and outcome."""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Reply).decode


async def call_in_scope(
    binding: ServiceBinding,
    method: MethodSpec,
    arguments: object,
    here: Call,
    send: Callable[[Call], Awaitable[Any]],
) -> Any:
    """Make a call with `send`, as the scope of the running code requires."""
    scope = current_scope()
    if isinstance(scope, NoEffects):  # Only the callee knows whether it would act.
        if binding.is_foreign and not method.is_by_nature:
            raise scope.refusal()
        return await send(_with_caller(here, None if binding.is_foreign else Caller()))
    if not isinstance(scope, Execution) or scope.repeatable:
        return await send(here)
    key = here.key if method.keeps_replies or binding.deduplicates else None
    ask = Ask(f"call {method.target}", digest_of((arguments, key)), method.encrypt)
    # What another app has done cannot be seen from here. A kept reply may stand for an effect outside.
    is_effect = binding.is_foreign or key is not None or (method.keeps_replies and not binding.deduplicates)
    async with (
        RecordedStep(scope, ask) if method.is_reentrant else Intent(scope, ask, is_effect=is_effect) as step
    ):
        if step.record is not None:
            return _replayed(binding, method, _decode(step.answer))
        if isinstance(step, Intent) and key is None:
            here = replace(_with_caller(here, None if binding.is_foreign else step.caller), key=step.key)
        try:
            result = await send(here)
        except Exception as error:
            await _note_error(binding, step, error)
            raise
        await step.replied(_encode(_Reply(method.result.encode(result))))
        return result


def _with_caller(here: Call, caller: Caller | None) -> Call:
    return replace(here, metadata=replace(here.metadata or Metadata(), caller=caller))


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
        await (step.replied(reply) if is_final else step.saw(reply))


def _replayed(binding: ServiceBinding, method: MethodSpec, reply: _Reply) -> Any:
    if reply.error is None:
        return method.decode_result(reply.value)
    code, message, hint, outcome = reply.error
    raise binding.errors.from_failure(Failure(code, message, hint=hint, outcome=outcome, detail=reply.value))
