"""The calls that the body of a workflow can wait for. A call only describes work; the run executes it."""

import sys
from collections.abc import Callable, Coroutine
from typing import Any, Protocol

import msgspec

from ..codec import UNENCODABLE, Codec, canonical_digest, is_immutable
from ..codec.shapes import check_shape
from ..effects import SelfRecording
from ..effects.retry import Retry
from ..errors import InvalidArgument, Outcome
from ..runs.causes import Cause
from .snapshots import Snapshot

type Coro[R] = Coroutine[Any, Any, R]
"""A coroutine. Type checkers report a coroutine that is never awaited, but not an `Awaitable`."""


class Arguments(msgspec.Struct, frozen=True):
    """The arguments for a step or for its undo."""

    positional: tuple[object, ...]
    keywords: dict[str, Any]
    clients: tuple[object, ...] = ()
    """The arguments bound by a `partial` that are not plain values. They cannot be copied or encoded."""

    def preserved(self) -> StepArguments:
        """Return the arguments as they are now, whatever happens to them later."""
        if all(map(is_immutable, (*self.positional, *self.keywords.values()))):
            return self
        snapshot, clients = Snapshot((self.positional, self.keywords), self.clients), self.clients
        return PreservedArguments(lambda: Arguments(*snapshot.copy(), clients))

    def isolated(self) -> Arguments:
        """Return a deep copy. A replay skips the step, so the body must not see changes that a step makes."""
        preserved = self.preserved()
        return self if preserved is self else preserved.isolated()

    def read(self) -> Arguments:
        """Return the arguments for code that does not change them."""
        return self


class PreservedArguments:
    """Arguments that `restore` builds anew from bytes. `unused` is a result of that which nobody else has."""

    __slots__ = ("_restore", "_unused")

    def __init__(self, restore: Callable[[], Arguments], unused: Arguments | None = None) -> None:
        self._restore = restore
        self._unused = unused

    def isolated(self) -> Arguments:
        """See `Arguments.isolated`."""
        unused, self._unused = self._unused, None
        return unused or self._restore()

    def read(self) -> Arguments:
        """See `Arguments.read`."""
        return self._unused or self._restore()


type StepArguments = Arguments | PreservedArguments


class ResultCodec(Protocol):
    """The part of a `Codec` that stores the result of a step."""

    @property
    def type(self) -> object: ...
    def encode(self, value: Any, /) -> bytes: ...
    def decode(self, encoded: bytes, /) -> object: ...


class StepCall(msgspec.Struct, kw_only=True, eq=False):
    """A step that the body of a workflow has called."""

    position: str = ""
    """The step's key in the journal, assigned when the body awaits the step. See `Positions`."""
    name: str
    function: Callable[..., object]
    arguments: StepArguments
    digests: tuple[bytes, ...]
    """Digests of the step's name, key and arguments. A replay must match the first or the last digest."""
    result: ResultCodec
    undo: Callable[..., object] | None = None
    undo_arguments: StepArguments
    retry: Retry | None
    timeout_s: float | None
    pivot: bool = False
    repeatable: bool
    interruptible: bool
    is_of_a_task: bool = False
    """Whether this is a task's only step, which needs no start record and always reports its last error."""
    is_on_the_loop: bool = True
    """False if `function` only passes the work on to a thread or another process."""
    is_cleanup: bool = False
    """Whether the body has called the step while it was handling a bug or a cancellation."""
    is_answer: bool = False
    """Whether the step answers an update. Its record then counts whatever the value of the answer is."""
    key_of_task: str = ""
    """If the step is a task, that task's idempotency key. It is set for the undo."""

    @property
    def is_transaction(self) -> bool:
        """Whether the step's own commit writes its record. Without a record, such a step had no effect."""
        return isinstance(self.function, SelfRecording)

    def may_have_acted(self, cause: Cause | None) -> bool:
        """Return whether the step may have had an effect, given its error (None if it succeeded)."""
        return (
            cause is None
            or cause.after_effect
            or (cause.outcome is Outcome.UNKNOWN and not self.is_transaction)
        )


class SleepCall(msgspec.Struct, frozen=True, eq=False):
    """A timer of the body's event loop, such as that of a sleep or of `asyncio.timeout`."""

    position: str
    seconds: float
    name: str = "sleep"
    until: float = 0
    """The time at which the timer is due, if the body has given a time and not a delay."""


class UndoCall(msgspec.Struct, frozen=True, eq=False):
    """The undo of a step that was cancelled or lost in `first`. It has the same position as the step."""

    position: str
    name: str
    step: StepCall


class SignalType(Protocol):
    """What a body needs to know about a `Signal`."""

    name: str
    _codec: Codec[Any]

    def _sender_of(self, value: Any, /) -> str:
        """Return the id under which the sender of a received value waits for an answer, if it does."""
        ...


class WaitCall(msgspec.Struct, frozen=True, eq=False):
    """A wait for a signal in the body of a workflow."""

    position: str
    name: str
    signal: SignalType
    timeout_s: float | None


type Recorded = StepCall | SleepCall | WaitCall | UndoCall
"""Any call that ends with a record in the journal."""


def check_digestible(what: str, arguments: object) -> None:
    """Raise `InvalidArgument` for arguments whose digest would take for ever."""
    try:
        check_shape(arguments, sys.getrecursionlimit())  # They are not stored, so they may be deeper.
    except ValueError as error:
        raise InvalidArgument(
            f"an argument of {what} cannot be compared when the body is replayed: {error}"
        ) from error


def digest(what: str, arguments: object) -> bytes:
    """Return a digest of arguments; raise `InvalidArgument` if they cannot be encoded."""
    try:
        return canonical_digest(arguments)
    except UNENCODABLE as error:
        raise InvalidArgument(
            f"an argument of {what} cannot be compared when the body is replayed: {error}",
            hint="pass plain values, and open files, connections and the like in the function itself",
        ) from error
