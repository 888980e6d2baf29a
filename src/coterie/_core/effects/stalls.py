"""Stalls: waits that use no attempt, and so have no end of their own. No I/O.

Code that raises an outage says what the work waits for with `waiting_on`. Code that blocks inside an attempt
says it with a `blockage`. Timers and waits for a signal are not stalls, because the program has asked for
them.
"""

from abc import ABC, abstractmethod
from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager
from typing import Self

import msgspec

from ..codec import UndecodablePayload
from ..concurrency.background import FailingTask
from ..errors import CoterieError, Overloaded, RateLimited
from ..ports.context import CURRENT
from ..telemetry.logs import redact
from .outages import is_outage

_WAITS_FOR = "_coterie_waits_for"
_MAX_ERROR = 400
_REWRITE_S = 60.0
"""How often a stall may change only because its error has, whose text can differ at every attempt."""


class Hang(msgspec.Struct, frozen=True, gc=False):
    """What is known of an attempt that does not return. `node/hangs.py` has the rules."""

    node: str
    stack: str
    """Files, lines and functions, the innermost last. Empty if the stack could not be read."""
    needs_restart: bool
    """Whether nothing else can end it, because it is on a thread or has ignored its cancellation."""
    is_overdue: bool
    """Whether it is past its time. Otherwise it counts only because it `holds_up` other work."""
    holds_up: bool


class Stall(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """What a piece of work waits for. Times are in seconds since 1970."""

    waits_for: str
    """The cause, such as "the app 'bank'". Stalls are grouped by it, so it names no key and no run."""
    since: float
    """When the work last made progress. A change of the cause does not reset this."""
    error: str
    """The last error, or the details of a wait that has none."""
    updated: float
    hang: Hang | None = None


class StalledWork(msgspec.Struct, frozen=True, gc=False):
    """Work of one kind that waits for the same thing."""

    name: str
    """Names the work that has waited longest, for people: "the run checkout/order-7"."""
    stall: Stall
    command: tuple[str, ...]
    """The arguments of the `coterie` command that shows that work."""
    others: int = 0


def continued(earlier: Stall | None, waits_for: str, error: str, now: float) -> Stall:
    """Return the stall of work that still waits. That is `earlier` itself unless it should be rewritten."""
    error = redact(error, _MAX_ERROR)
    if earlier is None:
        return Stall(waits_for, now, error, now)
    is_current = error == earlier.error or now - earlier.updated < _REWRITE_S
    if waits_for == earlier.waits_for and is_current:
        return earlier
    return Stall(waits_for, earlier.since, error, now)


def stall_after(earlier: Stall | None, error: BaseException, now: float) -> Stall:
    """Like `continued`, for work that `error` has stopped."""
    text = str(error) if isinstance(error, CoterieError) else f"{type(error).__name__}: {error}"
    return continued(earlier, waits_for_after(error), text, now)


def waits_for_after(error: BaseException) -> str:
    """Return what work waits for after `error` has stopped it."""
    marked: str = getattr(error, _WAITS_FOR, "")
    if marked:
        return marked
    if isinstance(error, RateLimited):
        return "a rate limit"
    if isinstance(error, Overloaded):
        return "the end of an overload"
    if isinstance(error, UndecodablePayload):
        return "a key of the payload codec"
    if is_outage(error):
        return "the end of an outage"
    return "the fix of an error"


def mark_waiting_on[E: BaseException](error: E, waits_for: str) -> E:
    """Record what work waits for if `error` stalls it, unless that is already known. Return `error`."""
    vars(error).setdefault(_WAITS_FOR, waits_for)
    return error


@contextmanager
def waiting_on(waits_for: str) -> Generator[None]:
    """Apply `mark_waiting_on` to the errors of the `with` block."""
    try:
        yield
    except CoterieError as error:
        mark_waiting_on(error, waits_for)
        raise


class Blockage:
    """Says what blocks an attempt, until its `with` block ends. This base class shows it nowhere."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, exc_type: type[BaseException] | None, *_: object) -> None:
        """Call `clear`. After an error, such as a timeout, the next attempt continues the stall."""

    def set(self, waits_for: str, detail: str) -> Self:
        """Begin the stall, or change its cause. It is shown only if it lasts."""
        return self

    def clear(self) -> None:
        """End the stall, if there is one."""


class MayStall(ABC):
    """A `Call.work` whose attempts need not have a time limit, and which therefore shows what blocks them."""

    @abstractmethod
    def blockage(self) -> Blockage:
        """Return a new `Blockage` of the current attempt."""


def blockage() -> Blockage:
    """Return a new `Blockage` of the running code. Only a task or a step shows it."""
    here = CURRENT.get(None)
    if here is None or not isinstance(here.work, MayStall):
        return Blockage()
    return here.work.blockage()


def stalled_tasks(failing: Iterable[FailingTask], now: float, *command: str) -> Iterator[StalledWork]:
    """Describe background tasks that keep failing."""
    for task in failing:
        stall = stall_after(None, task.error, now)
        since = now - task.failing_s
        yield StalledWork(task.name, msgspec.structs.replace(stall, since=since), command)
