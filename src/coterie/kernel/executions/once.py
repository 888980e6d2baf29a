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

from ...errors import CoterieError, InvalidArgument
from ...ports.codec import UNENCODABLE, Codec, codec_for, result_codec
from ...ports.codec.immutable import is_immutable
from ...ports.store import Commit
from .records import Ask, RecordKind, digest_of
from .replay import diverged
from .steps import OUTLIVED, RecordedStep, current_scope, recording, within_scope

__all__ = ["captured_by", "once"]

T = TypeVar("T")

_PLAIN = (str, bytes, int, float, bool, type(None))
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
    if current_scope() is OUTLIVED:  # The next attempt would get another value.
        raise OUTLIVED.refusal()
    if (execution := recording()) is None:
        return await _called(function)
    plain = getattr(function, "func", function)
    name = f"once {getattr(plain, '__name__', type(plain).__name__)}"
    commit, keys = execution.pages.journal.store.commit, execution.pages.journal.encrypt
    digest = digest_of(captured_by(function, in_branch=execution.branches.current().parent is not None))
    # What the function is given may come from earlier reads, so those are final before it runs.
    async with RecordedStep(execution, Ask(name, digest, keys)) as step:
        if step.record is None and not execution.pages.is_final:
            await step.commit(Commit(), commit)
        elif step.record is None:
            await step.saw(b"")
    async with RecordedStep(execution, Ask(f"the value of {name}", digest, keys)) as step:
        if step.record is not None and step.record.kind is RecordKind.EFFECT:
            return _decoded(function, step.answer)
    if step.record is not None:
        raise _revived(step.answer)
    try:
        with within_scope(None):
            encoded = _encoded(function, await _called(function))
    except Exception as error:
        await step.saw(_preserved(error))  # Like any read, that is final only if an effect follows.
        raise
    async with step:
        await step.commit(Commit(), commit, encoded)
    return _decoded(function, encoded)


def captured_by(function: object, *, in_branch: bool) -> list[bytes]:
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
        if not isinstance(each, bool | list | set | None) and (in_branch or _is_fixed(each))
    ]


def _is_fixed(value: Any) -> bool:
    return all(map(_is_fixed, value)) if isinstance(value, tuple | frozenset) else is_immutable(type(value))


def _preserved(error: Exception) -> bytes:
    """Return the class of an error, its arguments and its attributes, as far as they are plain values."""
    arguments = [each if isinstance(each, _PLAIN) else str(each) for each in error.args]
    attributes = {name: each for name, each in vars(error).items() if type(each) in _PLAIN}
    return msgspec.msgpack.encode((_name_of(type(error)), arguments, attributes))


def _revived(preserved: bytes) -> Exception:
    name, arguments, attributes = msgspec.msgpack.decode(preserved)
    kinds: list[type[Exception]] = [Exception]
    while kinds:
        if _name_of(kind := kinds.pop()) == name:
            error = kind.__new__(kind, *arguments)  # Its `__init__` may take anything.
            if isinstance(error, CoterieError):
                CoterieError.__init__(error)
            error.args = tuple(arguments)
            vars(error).update(attributes)
            return error
        kinds += kind.__subclasses__()
    return diverged(f"a function has raised {name} in an earlier attempt, and there is no such error now")


def _name_of(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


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
