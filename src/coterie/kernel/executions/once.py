"""`once`: records a value from outside, so that code which runs again gets the same one (rule 6)."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any, TypeVar, overload
from uuid import UUID

import msgspec

from ...errors import InvalidArgument
from ...ports.annotations import type_of
from ...ports.codec import UNENCODABLE, Codec, codec_for
from ...ports.store import Commit
from .captures import Captured, words_of
from .execution import Execution
from .items import items_of
from .loops import variables_in
from .raised import preserve, revive
from .records import VALUE_OF, Ask, RecordKind, digest_of
from .replay import for_another_item
from .steps import OUTLIVED, RecordedStep, current_scope, recording, within_scope

__all__ = ["once"]

T = TypeVar("T")

_KNOWN = {each.__name__: each for each in (date, datetime, Decimal, UUID)}
"""The types that need no annotation although MessagePack does not know them: `once(uuid4)` has none."""
_SOURCES = {"datetime", "django.utils.timezone", "random", "secrets", "time", "uuid"}
"""The modules that tell the time or draw ids."""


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
    stacks = [] if _only_makes_up(function) else execution.branches.current().stacks()
    lasting = captured.held.lasting
    items = items_of(variables_in(stacks, lasting), lasting)
    ask, repeats = Ask(name, digest, keys, captured.held), execution.repeats
    call = name, ask.digest, repr(captured.held.variables)
    telling = repeats.note(call, items)
    ask.items = items._replace(telling=telling)
    # What the function is given may come from earlier reads, so those are final before it runs. And so is
    # the fact that it is repeated for another item: without that, no replay would compare the items.
    async with RecordedStep(execution, ask) as step:
        if step.record is None and (telling or not execution.pages.is_final):
            await step.commit(Commit(), commit)
        elif step.record is None:
            await step.saw(b"")
    async with RecordedStep(execution, Ask(VALUE_OF + name, digest, keys, captured.held, items)) as step:
        if places := repeats.mistaken(call, items):
            raise for_another_item(name, places)
        if step.record is not None:
            repeats.doubt(call, items, ask.other_items(step.record))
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


def _only_makes_up(value: Any, levels: int = 2) -> bool:
    """Return whether a function only tells the time or draws an id. Any item may have that value."""
    kind: type = type(value)
    if issubclass(kind, BuiltinFunctionType | MethodType):
        return _only_makes_up(value.__self__, 0)  # Its module, or its class or object.
    if issubclass(kind, ModuleType):
        return value.__name__ in _SOURCES
    if (value if issubclass(kind, FunctionType | type) else kind).__module__ in _SOURCES:
        return True
    if kind is not FunctionType or not levels or value.__closure__ or value.__defaults__:
        return False
    used = [value.__globals__[name] for name in value.__code__.co_names if name in value.__globals__]
    return bool(used) and all(_only_makes_up(each, levels - 1) for each in used)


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
