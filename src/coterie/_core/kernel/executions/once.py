"""`once`: records a value from outside, so that code which runs again gets the same one (rule 6)."""

from __future__ import annotations

import inspect
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from itertools import chain, takewhile
from types import FunctionType, MethodType
from typing import Any, TypeVar, overload
from uuid import UUID

import msgspec

from ...errors import InvalidArgument
from ...ports.annotations import type_of
from ...ports.codec import UNENCODABLE, Codec, codec_for
from ...ports.store import Commit
from .captures import Captured, words_of
from .execution import Execution
from .frames import Variable, arguments_in, loops_around
from .items import Items, items_of
from .raised import preserve, revive
from .records import VALUE_OF, Ask, RecordKind, digest_of
from .replay import for_another_item
from .steps import OUTLIVED, RecordedStep, current_scope, recording, within_scope

__all__ = ["once"]

T = TypeVar("T")

_KNOWN = {each.__name__: each for each in (date, datetime, Decimal, UUID)}
"""The types that need no annotation although MessagePack does not know them: `once(uuid4)` has none."""
_DRAWS = re.compile(
    r"uuid\d?|ulid|nanoid|u?random|secrets|token_(bytes|hex|urlsafe)|get_random_string", re.IGNORECASE
)
"""The modules and the functions that draw ids."""


@overload
async def once(function: Callable[[], Awaitable[T]], /) -> T: ...
@overload
async def once(function: Callable[[], T], /) -> T: ...
async def once(function: Callable[[], Any], /) -> Any:
    """Return what `function()` returns, and the same value whenever the running code is repeated.

    Use it for what comes from outside of Coterie, such as a time, a random id or another system's answer:

        batch = await once(uuid4)
        for customer in customers:
            await bank.charge(customer, key=f"{batch}/{customer}")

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
    commit = execution.pages.journal.store.commit
    uses = words_of(plain.__code__) if name == "once <lambda>" else []  # In place of a name.
    digest = digest_of((uses, captured.digest))
    variables, items = _surroundings(plain, captured, execution)
    ask, repeats = Ask(name, digest, captured.held), execution.repeats
    call = name, ask.digest, repr(captured.held.variables)
    telling = repeats.note(call, items, lambda: _expected(variables, captured, execution))
    ask.items = items._replace(telling=telling)
    # What the function is given may come from earlier reads, so those are final before it runs. And so is
    # the fact that it is repeated for another item: without that, no replay would compare the items.
    async with RecordedStep(execution, ask) as step:
        if step.record is None and (telling or not execution.pages.is_final):
            await step.commit(Commit(), commit)
        elif step.record is None:
            await step.saw(b"")
    async with RecordedStep(execution, Ask(VALUE_OF + name, digest, captured.held, items)) as step:
        if places := repeats.mistaken(call, items):
            raise for_another_item(name, places)
        if step.record is not None:
            repeats.doubt(call, items, ask.other_items(step.record))
        if step.record is not None and step.record.kind is RecordKind.EFFECT:
            return _decoded(returns, step.answer)
    if step.record is not None:
        raise revive(step.answer, execution)
    variables += [Variable(name, "", seen.value) for seen in captured.used]
    try:
        with within_scope(None), repeats.watching(variables, captured.held.lasting):
            encoded = _encoded(function, returns, await _called(function))
    except Exception as error:
        await step.saw(preserve(error))  # Like any read, that is final only if an effect follows.
        raise
    async with step:
        await step.commit(Commit(), commit, encoded)
    return _decoded(returns, encoded)


def _surroundings(function: object, captured: Captured, execution: Execution) -> tuple[list[Variable], Items]:
    """Return the variables that may hold the item of a call, and what is in them."""
    stacks, lasting = execution.branches.current().stacks(), captured.held.lasting
    loops = [*loops_around(chain(*stacks))]
    variables = [*chain(*loops, *(arguments_in(frames, lasting) for frames in stacks))]
    items = items_of(variables, lasting, execution.repeats.changed)
    if not execution.is_replaying:
        return variables, items
    if not _draws_an_id(function):  # What such a function has of an item may only be a prefix.
        loops = [*takewhile(lambda loop: not any(captured.shows(each.value) for each in loop), loops)]
    return variables, items._replace(binding=items_of(chain(*loops), lasting).digests)


def _expected(variables: list[Variable], captured: Captured, execution: Execution) -> Items:
    """Return the items with which the next task will make an equal call, if it will."""
    others = {(each.function, each.name): each for each in execution.branches.next_arguments()}
    own = (each.value for each in variables if others.get(each[:2], each).value is not each.value)
    return Items() if any(map(captured.shows, own)) else items_of(others.values(), captured.held.lasting)


def _draws_an_id(function: object, levels: int = 2) -> bool:
    """Return whether a function names a source of ids, or a global function that does."""
    function = function.__func__ if type(function) is MethodType else function
    if type(function) is not FunctionType or not levels:
        return False
    names = function.__code__.co_names
    called = map(function.__globals__.get, names)
    return any(map(_DRAWS.fullmatch, names)) or any(_draws_an_id(each, levels - 1) for each in called)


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
