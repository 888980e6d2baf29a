"""`once`: records a value from outside, so that code which runs again gets the same one (rule 6)."""

from __future__ import annotations

import dis
import inspect
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from functools import partial
from types import FunctionType, MethodType
from typing import Any, TypeVar, overload
from uuid import UUID

import msgspec

from ...errors import InvalidArgument
from ...ports.codec import UNENCODABLE, Codec, codec_for, result_codec
from ...ports.codec.immutable import is_immutable
from ...ports.store import Commit
from .records import Ask, digest_of
from .steps import RecordedStep, recording, within_scope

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
    raised. If the function raises, nothing is stored. The function itself may run more than once, and what it
    does through handles counts as outside. So it may catch an outage and return a fallback.
    """
    if (execution := recording()) is None:
        return await _called(function)
    plain = getattr(function, "func", function)
    name = f"once {getattr(plain, '__name__', type(plain).__name__)}"
    commit, keys = execution.pages.journal.store.commit, execution.pages.journal.encrypt
    digest = digest_of(_given(function, in_branch=execution.branches.current().parent is not None))
    # What the function is given may come from earlier reads, so those are final before it runs.
    async with RecordedStep(execution, Ask(name, digest, keys)) as step:
        if step.record is None and not execution.pages.is_final:
            await step.commit(Commit(), commit)
        elif step.record is None:
            await step.saw(b"")
    async with RecordedStep(execution, Ask(f"the value of {name}", digest, keys)) as step:
        if step.record is not None:
            return _decoded(function, step.answer)
    with within_scope(None):
        encoded = _encoded(function, await _called(function))
    async with step:
        await step.commit(Commit(), commit, encoded)
    return _decoded(function, encoded)


def _given(function: object, *, in_branch: bool) -> list[bytes]:
    """Return digests of what a function has captured, so that no item of a loop gets the value of another.

    What can change may be state that the function keeps, and not an item. Records and dicts count all the
    same `in_branch`, since tasks may come in another order each time.
    """
    values: list[object] = []
    if isinstance(function, partial):
        values, function = [*function.args, *function.keywords.values()], function.func
    if isinstance(function, MethodType):
        values, function = [*values, function.__self__], function.__func__
    if isinstance(function, FunctionType):
        values += function.__defaults__ or ()
        changed = {each.argval for each in dis.get_instructions(function) if each.opname == "STORE_DEREF"}
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # The variable has no value yet.
                values += [] if name in changed else [cell.cell_contents]
    return [
        digest_of(each)
        for each in values
        if _is_fixed(each) or (in_branch and not isinstance(each, list | set))
    ]


def _is_fixed(value: Any) -> bool:
    return all(map(_is_fixed, value)) if isinstance(value, tuple | frozenset) else is_immutable(type(value))


async def _called(function: Callable[[], Any]) -> Any:
    if not callable(function):
        raise InvalidArgument(
            f"once takes a function, not {function!r:.60}", hint="write once(lambda: ...), or once(function)"
        )
    value = function()
    return await value if inspect.isawaitable(value) else value


def _codec(function: Callable[[], Any], type_name: str) -> Codec[Any]:
    if "return" in getattr(function, "__annotations__", ()):
        return result_codec(function)
    return codec_for(_KNOWN.get(type_name, Any))


def _encoded(function: Callable[[], Any], value: object) -> bytes:
    type_name = type(value).__name__
    codec = _codec(function, type_name)
    with suppress(*UNENCODABLE, InvalidArgument):
        copy = codec.decode(encoded := codec.encode(value))
        if codec.type is not Any or (type(copy) is type(value) and copy == value):
            return msgspec.msgpack.encode((type_name, encoded))
    raise InvalidArgument(
        f"once cannot store the {type_name} that {function!r} has returned, and return it again",
        hint="annotate the function's result, with a type that a map could hold",
    )


def _decoded(function: Callable[[], Any], answer: bytes) -> Any:
    type_name, encoded = msgspec.msgpack.decode(answer, type=tuple[str, bytes])
    return _codec(function, type_name).decode(encoded)
