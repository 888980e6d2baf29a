"""`remember`: records a value from outside, so that code which runs again gets the same one (rule 6)."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from typing import Any, TypeAlias, TypeVar, overload
from uuid import UUID

import msgspec

from ...errors import InvalidArgument
from ...ports.annotations import type_of
from ...ports.codec import UNENCODABLE, Codec, codec_for
from ...ports.store import Commit
from .execution import Execution
from .raised import preserve, revive
from .records import Ask, RecordKind, digest_of
from .steps import OUTLIVED, RecordedStep, current_scope, keep_reads, recording, within_scope

__all__ = ["Key", "digest_of_key", "remember"]

T = TypeVar("T")

Key: TypeAlias = str | int | UUID | tuple[str | int | UUID, ...]
"""What names an item."""

_KNOWN = {each.__name__: each for each in (date, datetime, Decimal, UUID)}
"""The types that need no annotation although MessagePack does not know them: `uuid4` has none."""
_NAME_THE_ITEM = 'the key must name the item, as in f"charge/{invoice.id}"'


def digest_of_key(key: object, of: str) -> bytes:
    """Return the digest of a `Key`; raise `InvalidArgument` for anything else. `of` says what takes it."""
    parts = key if isinstance(key, tuple) and key else (key,)
    is_fit = all(isinstance(each, str | int | UUID) and not isinstance(each, bool) for each in parts)
    if not is_fit or key == "" or not (digest := digest_of(key)):
        raise InvalidArgument(
            f"{of} needs a key, and got {key!r:.60}: {_NAME_THE_ITEM}",
            hint="a key is a non-empty string, an integer, a UUID, or a tuple of those",
        )
    return digest


@overload
async def remember(key: Key, function: Callable[[], Awaitable[T]], /) -> T: ...
@overload
async def remember(key: Key, function: Callable[[], T], /) -> T: ...
async def remember(key: Key, function: Callable[[], Any] | None = None, /) -> Any:
    """Return what `function()` returns, and the same value for the same `key` in every later attempt.

    Use it for what comes from outside of Coterie, such as a time, a random id or another system's answer:

        for invoice in unpaid:
            token = await remember(f"token/{invoice.id}", uuid4)
            await bank.charge(invoice, idempotency_key=token)

    The key must name the item, and not its position. It is a string, an integer, a `UUID` or a tuple of
    those, and belongs to the running task, step or handler. Using it twice in one attempt raises
    `InvalidArgument`, unless the first call has raised. A retry may use other keys, in any order.

    The value is stored before it is returned. Its type is what the function is annotated to return; without
    an annotation it must be a plain value, a date, a `Decimal` or a `UUID`, or else `InvalidArgument` is
    raised. If the function raises, the next attempt calls it again, unless the code has caught the error and
    had an effect: then it gets a copy of the error. The function itself may run more than once, and what it
    does through handles counts as outside. So it may catch an outage and return a fallback.
    """
    digest = digest_of_key(key, "remember(key, function)")
    if not callable(function):
        raise InvalidArgument(
            f"remember takes a function after its key, not {function!r:.60}",
            hint="write remember(key, lambda: ...), or remember(key, function)",
        )
    if current_scope() is OUTLIVED:  # The next attempt would get another value.
        raise OUTLIVED.refusal()
    if (execution := recording()) is None:
        return await _called(function)
    if digest in execution.remembered:
        raise InvalidArgument(
            f"remember got the key {key!r:.60} twice in one attempt: {_NAME_THE_ITEM}",
            hint="to use a value twice, keep it in a variable. To poll, add the round to the key",
        )
    execution.remembered.add(digest)
    try:
        return await _recorded(Ask("remember", digest, is_optional=True), function, execution)
    except BaseException:
        execution.remembered.discard(digest)  # The key has no value yet, so the code may try again.
        raise


async def _recorded(ask: Ask, function: Callable[[], Any], execution: Execution) -> Any:
    returns = type_of(function, "return")
    _codec(returns, "")  # If its type cannot be stored, that must show before it has had an effect.
    async with RecordedStep(execution, ask) as step:
        if step.record is not None and step.record.kind is RecordKind.EFFECT:
            return _decoded(returns, step.answer)
    if step.record is not None:
        raise revive(step.answer, execution)
    await keep_reads(execution)  # The function may act on earlier reads, so those are final before it runs.
    try:
        with within_scope(None):
            encoded = _encoded(function, returns, await _called(function))
    except Exception as error:
        await step.saw(preserve(error))  # Like any read, that is final only if an effect follows.
        raise
    async with step:
        await step.commit(Commit(), execution.pages.journal.store.commit, encoded)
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
        f"remember cannot store the {type_name} that {function!r} has returned, and return it again",
        hint="annotate the function's result, with a type that a map could hold. "
        "In place of a lambda, write functools.partial(function, ...)",
    )


def _decoded(returns: Any, answer: bytes) -> Any:
    type_name, encoded = msgspec.msgpack.decode(answer, type=tuple[str, bytes])
    return _codec(returns, type_name).decode(encoded)
