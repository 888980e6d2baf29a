"""The attempts that are in progress on a node. `node/hangs.py` looks at them, and decides which hang."""

import asyncio
import math
from abc import ABC, abstractmethod
from collections.abc import Iterator
from typing import Any, NamedTuple

from ..concurrency.stacks import Stack, stack_of_task, stack_of_thread
from ..concurrency.thread_slots import ThreadSlots
from ..concurrency.threads import AttemptThreads
from ..errors import Outcome, Overloaded
from ..ports.context import CURRENT
from .stalls import Stall, mark_waiting_on

_BARRED_S = 30.0
HAS_HUNG_THREADS = "hung_threads"
"""The key in `Member.announced` of a node on which hung attempts keep others from getting a thread."""


def function_title(name: str, *, is_task: bool) -> str:
    """Return the `AttemptName.function` of a task or a step."""
    return f"the {'task' if is_task else 'step'} {name!r}"


class AttemptName(NamedTuple):
    """What an attempt is at, for people."""

    function: str
    """Such as "the step 'charge'"."""
    work: str
    """Such as "the run checkout/7"."""
    command: tuple[str, ...]
    """The arguments of the `coterie` command that shows that work."""


class OtherProcess(ABC):
    """The part of an attempt that runs in another process."""

    has_begun: bool = True
    limit_s: float = math.inf
    """The time limit that the other process enforces."""

    @abstractmethod
    async def read_stack(self) -> Stack:
        """Return where the code is, within a second or so."""


class WatchedAttempt(ABC):
    """An attempt in progress. Times are on the clock of the event loop."""

    other_process: OtherProcess | None = None
    is_plain: bool = False
    """Whether room in the pool of threads is reserved for it. Async code may use threads without that."""
    takes_slot: bool = False
    """Whether that room is one of the `ThreadSlots`. A task has it through its claim."""
    holds_up: bool = False
    """Whether other work has waited for its thread."""
    is_abandoned: bool = False
    """Whether it has ended, but for a thread that cannot be stopped."""
    stall: Stall | None = None
    """Set while it counts as hung."""

    def __init__(self, task: asyncio.Task[Any] | None, threads: AttemptThreads, began: float) -> None:
        self.task = task
        self.threads = threads
        self.began = began
        self.quiet_since: float = began
        """When it last made progress, or waited for something that is shown elsewhere."""

    @property
    @abstractmethod
    def name(self) -> AttemptName:
        """What it is at."""

    @property
    @abstractmethod
    def deadline(self) -> float | None:
        """When its `timeout_s` is up, if it has one."""

    @property
    def needs_restart(self) -> bool:
        """See `Hang.needs_restart`."""
        has_ignored_it = self.task is not None and bool(self.task.cancelling())
        return has_ignored_it or bool(self.threads.identifiers)

    def note_progress(self) -> None:
        """Record that it is getting on."""
        self.quiet_since = asyncio.get_running_loop().time()

    def is_excused(self) -> bool:
        """Return whether it has made progress since the last call, or waits for something known."""
        return False

    def show(self, stall: Stall | None) -> None:
        """Record that it hangs, or no longer does."""
        self.stall = stall

    async def read_stack(self) -> Stack:
        """Return where its code is."""
        if self.other_process is not None:
            return await self.other_process.read_stack()
        if threads := self.threads.identifiers:
            return stack_of_thread(threads[0])
        return () if self.task is None or self.is_abandoned else stack_of_task(self.task)


class OpenAttempts:
    """The attempts of one node, the oldest first."""

    def __init__(self, slots: ThreadSlots) -> None:
        self.barred: frozenset[str] = frozenset()
        """The functions whose hung attempts hold so many threads that they get no more."""
        self._slots = slots
        self._open: dict[WatchedAttempt, None] = {}

    def __iter__(self) -> Iterator[WatchedAttempt]:
        return iter(self._open)

    def __contains__(self, attempt: WatchedAttempt) -> bool:
        return attempt in self._open

    def begin(self, attempt: WatchedAttempt) -> None:
        """Watch an attempt."""
        self._open[attempt] = None

    def check_not_barred(self, attempt: WatchedAttempt) -> None:
        """Raise an outage if the function of an attempt is `barred`."""
        if self.barred and (function := attempt.name.function) in self.barred:
            error = Overloaded(
                f"the threads that {function} may have are taken by attempts that do not return",
                outcome=Outcome.NOT_APPLIED,
                retry_after_s=_BARRED_S,
            )
            raise mark_waiting_on(error, f"the hung attempts of {function} to end")

    def end(self, attempt: WatchedAttempt, *, has_failed: bool) -> None:
        """Stop watching an attempt. A thread that it has left behind stays watched, and keeps its room."""
        if attempt.stall is not None:
            attempt.show(None)
        if has_failed and attempt.threads.identifiers and attempt in self._open:
            attempt.is_abandoned = True
            attempt.takes_slot = attempt.is_plain
            if attempt.takes_slot:
                self._slots.take()
        else:
            self._open.pop(attempt, None)

    def sweep(self) -> None:
        """Forget the abandoned attempts whose threads have ended."""
        for attempt in [each for each in self._open if each.is_abandoned and not each.threads.identifiers]:
            del self._open[attempt]
            if attempt.takes_slot:
                self._slots.release()


def current_attempt() -> WatchedAttempt | None:
    """Return the attempt of the running step or task, if there is one."""
    here = CURRENT.get(None)
    return None if here is None else getattr(here.work, "watched", None)
