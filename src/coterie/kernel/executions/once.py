"""`once`: records a value from outside, so that code which runs again gets the same one (rule 6)."""

from __future__ import annotations

import dis
import inspect
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from functools import lru_cache, partial
from itertools import dropwhile, takewhile
from traceback import walk_stack
from types import CodeType, FrameType, FunctionType, MethodType
from typing import Any, NoReturn, TypeVar, overload
from uuid import UUID

import msgspec

from ...errors import CoterieError, Diverged, InvalidArgument, Outcome
from ...ports.codec import UNENCODABLE, Codec, codec_for, result_codec
from ...ports.codec.immutable import is_immutable
from ...ports.store import Commit
from .execution import Execution
from .records import Ask, RecordKind, classes_in, digest_of
from .replay import diverged
from .steps import OUTLIVED, RecordedStep, current_scope, make_final, recording, within_scope

__all__ = ["captured_by", "once"]

T = TypeVar("T")

_MAX_TEXT = 4000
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
    uses = sorted(plain.__code__.co_names) if name == "once <lambda>" else []  # In place of a name.
    digest = digest_of((uses, captured_by(function, in_task=execution.branches.in_task)))
    await make_final(execution, Ask(name, digest, keys))  # What the function is given may come from reads.
    async with RecordedStep(execution, Ask(f"the value of {name}", digest, keys)) as step:
        if step.record is not None and step.record.kind is RecordKind.EFFECT:
            return _decoded(function, step.answer)
    if step.record is not None:
        raise _revived(step.answer, execution)
    try:
        with within_scope(None):
            encoded = _encoded(function, await _called(function))
    except Exception as error:
        await step.saw(_preserved(error))  # Like any read, that is final only if an effect follows.
        raise
    async with step:
        await step.commit(Commit(), commit, encoded)
    return _decoded(function, encoded)


def captured_by(function: object, *, in_task: bool = False) -> list[bytes]:
    """Return digests of what a function has captured, so that no item of a loop is taken for another.

    What can change counts if it was given as an argument, or is a variable of the running code. Anything else
    may be state that outlives an attempt. `in_task`, records and dicts count all the same: they may be
    variables of its creator.
    """
    items: list[object] = []
    others: list[object] = []
    if isinstance(function, partial):
        items, function = [*function.args, *function.keywords.values()], function.func
    if isinstance(function, MethodType):
        others, function = [function.__self__], function.__func__
    if isinstance(function, FunctionType):
        items += function.__defaults__ or ()
        changed, own = _assigned_by(function.__code__), _own_variables()
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            if name not in changed:
                with suppress(ValueError):  # The variable has no value yet.
                    (items if name in own else others).append(cell.cell_contents)
    items += [
        each
        for each in others
        if not isinstance(each, bool | list | set | None) and (in_task or _is_fixed(each))
    ]
    return [digest_of((classes_in(each), each)) or digest_of(_fields_of(each)) for each in items]


def _fields_of(value: object) -> dict[str, object]:
    """Return what tells an object that cannot be encoded from others of its kind, such as a row of an ORM."""
    fields = {} if callable(value) or inspect.ismodule(value) else getattr(value, "__dict__", {})
    return {name: each for name, each in fields.items() if not name.startswith("_") and _is_fixed(each)}


def _own_variables() -> set[str]:
    """Return the names of the variables that the running code shares with its inner functions."""
    frames = dropwhile(_is_ours, (frame for frame, _ in walk_stack(inspect.currentframe())))
    codes = (frame.f_code for frame in takewhile(lambda frame: not _is_ours(frame), frames))
    return {name for code in codes if code.co_flags & inspect.CO_COROUTINE for name in code.co_cellvars}


def _is_ours(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith("coterie.")


@lru_cache(maxsize=1024)
def _assigned_by(code: CodeType) -> set[str]:
    return {each.argval for each in dis.get_instructions(code) if each.opname == "STORE_DEREF"}


def _is_fixed(value: Any) -> bool:
    return all(map(_is_fixed, value)) if isinstance(value, tuple | frozenset) else is_immutable(type(value))


class _NotKept:
    """Stands for a part of a replayed error that could not be stored. To use it is to diverge."""

    def __init__(self, text: str, execution: Execution) -> None:
        self._text = text
        self._execution = execution

    def __repr__(self) -> str:
        return self._text

    def _diverge(self, *_: object) -> NoReturn:
        error = Diverged(
            f"the code uses {self._text:.60}, a part of an error from `once` that could not be stored",
            hint="catch the error inside of the function, and return a value",
        )
        self._execution.stop(error)
        raise error

    __getattr__ = __getitem__ = __iter__ = __len__ = __eq__ = __hash__ = _diverge


def _preserved(error: Exception) -> bytes:
    """Return the class of an error, its arguments and its attributes. Each part says whether it is whole."""

    def part(value: object) -> tuple[bool, object]:
        with suppress(*UNENCODABLE):
            if repr(msgspec.msgpack.decode(msgspec.msgpack.encode(value))) == repr(value):
                return True, value
        return False, str(value)[:_MAX_TEXT]

    attributes = {name: part(each) for name, each in vars(error).items()}
    return msgspec.msgpack.encode((_name_of(type(error)), [*map(part, error.args)], attributes))


def _revived(preserved: bytes, execution: Execution) -> Exception:
    def value(part: tuple[bool, Any]) -> Any:
        return part[1] if part[0] else _NotKept(part[1], execution)

    name, parts, attributes = msgspec.msgpack.decode(preserved)
    kinds: list[type[Exception]] = [Exception]
    while kinds:
        if _name_of(kind := kinds.pop()) == name:
            error = kind.__new__(kind, *(each for _, each in parts))  # Its `__init__` may take anything.
            error.args = tuple(map(value, parts))
            vars(error).update({name: value(each) for name, each in attributes.items()})
            if isinstance(error, CoterieError):
                error.outcome = Outcome(str(error.outcome))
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
    plain = function.func if isinstance(function, partial) else function
    if "return" in getattr(plain, "__annotations__", ()):
        return result_codec(plain)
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
        hint="annotate the function's result, with a type that a map could hold. "
        "In place of a lambda, write functools.partial(function, ...)",
    )


def _decoded(function: Callable[[], Any], answer: bytes) -> Any:
    type_name, encoded = msgspec.msgpack.decode(answer, type=tuple[str, bytes])
    return _codec(function, type_name).decode(encoded)
