"""`once`: records a value from outside, so that code which runs again gets the same one (rule 6)."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from typing import Any, TypeVar, overload
from uuid import UUID

import msgspec

from ...errors import InvalidArgument
from ...ports.annotations import type_of
from ...ports.codec import UNENCODABLE, Codec, codec_for
from ...ports.store import Commit
from .captures import Captured, words_of
from .execution import Execution
from .raised import preserve, revive
from .records import Ask, RecordKind, digest_of
from .steps import OUTLIVED, RecordedStep, current_scope, recording, within_scope

__all__ = ["once"]

T = TypeVar("T")

_KNOWN = {each.__name__: each for each in (date, datetime, Decimal, UUID)}
"""The types that need no annotation although MessagePack does not know them: `once(uuid4)` has none."""


@overload
async def once(function: Callable[[], Awaitable[T]], /) -> T: ...
@overload
async def once(function: Callable[[], T], /) -> T: ...
async def once(function: Callable[[], Any], /) -> Any:
    """Return what `function()` returns, and the same value whenever the running code is repeated.

    Use it for what comes from outside of Coterie, such as a time, a random id or another system's answer:

        key = await once(lambda: uuid4().hex)

    The value is stored before it is returned. Its type is what the function is annotated to return; without
    an annotation it must be a plain value, a date, a `Decimal` or a `UUID`, or else `InvalidArgument` is
    raised. If the function raises, the next attempt calls it again, unless the code has caught the error and
    had an effect: then it gets a copy of the error. The function itself may run more than once, and what it
    does through handles counts as outside. So it may catch an outage and return a fallback.
    """
    if not callable(function):
        raise InvalidArgument(
            f"once takes a function, not {function!r:.60}", hint="write once(lambda: ...), or once(function)"
        )
    if current_scope() is OUTLIVED:  # The next attempt would get another value.
        raise OUTLIVED.refusal()
    if (execution := recording()) is None:
        return await _called(function)
    with execution.running(function) as captured:
        return await _recorded(function, captured, execution)


async def _recorded(function: Callable[[], Any], captured: Captured, execution: Execution) -> Any:
    returns = type_of(function, "return")
    _codec(returns, "")  # If its type cannot be stored, that must show before it has had an effect.
    plain = getattr(function, "func", function)
    name = f"once {getattr(plain, '__name__', type(plain).__name__)}"
    commit, keys = execution.pages.journal.store.commit, execution.pages.journal.encrypt
    uses = words_of(plain.__code__) if name == "once <lambda>" else []  # In place of a name.
    digest = digest_of((uses, captured.digest))
    # What the function is given may come from earlier reads, so those are final before it runs.
    async with RecordedStep(execution, Ask(name, digest, keys, captured.held)) as step:
        if step.record is None and not execution.pages.is_final:
            await step.commit(Commit(), commit)
        elif step.record is None:
            await step.saw(b"")
    async with RecordedStep(execution, Ask(f"the value of {name}", digest, keys, captured.held)) as step:
        if step.record is not None and step.record.kind is RecordKind.EFFECT:
            return _decoded(returns, step.answer)
    if step.record is not None:
        raise revive(step.answer, execution)
    try:
        with within_scope(None):
            encoded = _encoded(function, returns, await _called(function))
    except Exception as error:
        await step.saw(preserve(error))  # Like any read, that is final only if an effect follows.
        raise
    async with step:
        await step.commit(Commit(), commit, encoded)
    return _decoded(returns, encoded)


async def _called(function: Callable[[], Any]) -> Any:
    value = function()
    return await value if inspect.isawaitable(value) else value


def _codec(returns: Any, type_name: str) -> Codec[Any]:
    return codec_for(_KNOWN.get(type_name, Any) if returns is Any else returns)


def _encoded(function: Callable[[], Any], returns: Any, value: object) -> bytes:
    type_name = type(value).__name__
    codec = _codec(returns, type_name)
    with suppress(*UNENCODABLE, InvalidArgument):
        copy = codec.decode(encoded := codec.encode(value))
        if codec.type is not Any or (type(copy) is type(value) and copy == value):
            return msgspec.msgpack.encode((type_name, encoded))
    raise InvalidArgument(
        f"once cannot store the {type_name} that {function!r} has returned, and return it again",
        hint="annotate the function's result, with a type that a map could hold. "
        "In place of a lambda, write functools.partial(function, ...)",
    )


def _decoded(returns: Any, answer: bytes) -> Any:
    type_name, encoded = msgspec.msgpack.decode(answer, type=tuple[str, bytes])
    return _codec(returns, type_name).decode(encoded)
