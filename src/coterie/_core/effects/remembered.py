"""Implements `remember`, which records a value from outside Coterie so that a retry gets the same value."""

import inspect
from collections.abc import Awaitable, Callable
from datetime import date, datetime
from decimal import Decimal
from typing import Any, overload
from uuid import UUID

import msgspec

from ..codec import UNENCODABLE, Codec, codec_for
from ..codec.annotations import type_of
from ..codec.foreign import unfrozen
from ..errors import InvalidArgument
from ..ports.store import Commit
from .execution import Execution
from .raised import deserialize_error, serialize_error
from .records import REMEMBER, OperationId, RecordKind, digest_of
from .steps import OUTLIVED, RecordedStep, current_scope, keep_reads, recording, within_scope

type Key = str | int | UUID | tuple[str | int | UUID, ...]
"""The types of key that can identify an item."""

_KNOWN = {(unfrozen(each) or each).__name__: each for each in (date, datetime, Decimal, UUID)}
"""Without a return annotation, the record of a value of these types names the type, and has no tag."""
_NAME_THE_ITEM = 'the key must name the item, as in f"charge/{invoice.id}"'


def digest_of_key(key: object, of: str) -> bytes:
    """Return the digest of a `Key`, or raise `InvalidArgument`.

    `of` names the caller in the error message.
    """
    parts = key if isinstance(key, tuple) and key else (key,)
    is_fit = all(isinstance(each, (str, int, UUID)) and not isinstance(each, bool) for each in parts)
    digest = digest_of(key) if is_fit and key != "" else b""
    if not digest:
        raise InvalidArgument(
            f"{of} requires a key, got {key!r:.60}: {_NAME_THE_ITEM}",
            hint="a key is a non-empty string, an integer, a UUID, or a tuple of those",
        )
    return digest


@overload
async def remember[T](key: Key, function: Callable[[], Awaitable[T]], /) -> T: ...
@overload
async def remember[T](key: Key, function: Callable[[], T], /) -> T: ...
async def remember(key: Key, function: Callable[[], object] | None = None, /) -> object:
    """Return the result of `function()`, and the same value for the same `key` in every later attempt.

    Use this for values from outside Coterie, such as the time, a random id or another system's response:

        for invoice in unpaid:
            token = await remember(f"token/{invoice.id}", uuid4)
            await bank.charge(invoice, idempotency_key=token)

    If the function raises, the next attempt calls it again. The exception is code that catches the error and
    then has an effect: in that case the next attempt gets a copy of the error.

    The function itself may run more than once, and its use of handles is not recorded, just like a call to
    another system. It may therefore catch an outage and return a fallback.

    Args:
        key: Identifies the item, not its position: a string, an integer, a `UUID` or a tuple of those. It is
            scoped to the running task, step or handler. A retry may use different keys, in any order.
        function: Computes the value, which is stored before it is returned. Its type is taken from the return
            annotation. Without one, it must consist of standard types, such as dates, `Decimal` and `UUID`.

    Raises:
        InvalidArgument: The value cannot be stored, or this attempt has already remembered a value for the
            key.
    """
    digest = digest_of_key(key, "remember(key, function)")
    if not callable(function):
        raise InvalidArgument(
            f"the second argument of remember must be a function, got {function!r:.60}",
            hint="write remember(key, lambda: ...), or remember(key, function)",
        )
    if current_scope() is OUTLIVED:  # Nothing is recorded any more, so a retry would get another value.
        raise OUTLIVED.refusal()
    if (execution := recording()) is None:
        return await _called(function)
    if digest in execution.remembered:
        raise InvalidArgument(
            f"remember got the key {key!r:.60} twice in one attempt: {_NAME_THE_ITEM}",
            hint="to use a value twice, keep it in a variable. To poll, add a counter to the key",
        )
    execution.remembered.add(digest)
    try:
        return await _recorded(OperationId(REMEMBER, digest, is_optional=True), function, execution)
    except BaseException:
        execution.remembered.discard(digest)  # The key has no value yet, so the code may try again.
        raise


async def _recorded(
    operation_id: OperationId, function: Callable[[], object], execution: Execution
) -> object:
    returns = type_of(function, "return")
    _codec(returns, "")  # Reject a type that cannot be stored now, before the function has had an effect.
    async with RecordedStep(execution, operation_id) as step:
        if step.record is not None and step.record.kind is RecordKind.EFFECT:
            return _decoded(returns, step.answer)
    if step.record is not None:
        raise deserialize_error(step.answer, execution)
    await keep_reads(execution)  # The function may act on earlier reads, so make those final first.
    try:
        with within_scope(None):
            encoded = _encoded(function, returns, await _called(function))
    except Exception as error:
        # Like any read, the error is final only if an effect follows.
        await step.record_read(serialize_error(error))
        raise
    async with step:
        await step.commit(Commit(), execution.pages.journal.store.commit, encoded)
    return _decoded(returns, encoded)


async def _called(function: Callable[[], object]) -> object:
    value = function()
    return await value if inspect.isawaitable(value) else value


def _codec(returns: object, type_name: str) -> Codec[Any]:
    return codec_for(_KNOWN.get(type_name, Any) if returns is Any else returns, is_strict=True)


def _encoded(function: Callable[[], object], returns: object, value: object) -> bytes:
    type_name = (unfrozen(type(value)) or type(value)).__name__
    try:
        return msgspec.msgpack.encode((type_name, _codec(returns, type_name).encode(value)))
    except UNENCODABLE as error:
        raise InvalidArgument(
            f"remember cannot store the {type_name} that {function!r} returned: {error}",
            hint="annotate the function's result. "
            "In place of a lambda, write functools.partial(function, ...)",
        ) from error


def _decoded(returns: object, answer: bytes) -> object:
    type_name, encoded = msgspec.msgpack.decode(answer, type=tuple[str, bytes])
    return _codec(returns, type_name).decode(encoded)
