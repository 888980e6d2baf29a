"""What a workload is: a pure plan of actions, how a client carries them out, and promises to judge by."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from coterie.errors import CoterieError, Outcome
from coterie.testing.history import Interval, Recorder

from .target import Target

__all__ = ["Action", "Client", "Promise", "Workload", "distinct"]

_PER_CLIENT = 1_000_000


@dataclass(frozen=True, slots=True)
class Action:
    """What a client is to do next. `f`, `key` and `value` mostly go into the history as they are."""

    f: str
    key: str = ""
    value: Any = None


@dataclass(frozen=True, kw_only=True, slots=True)
class Promise:
    """A promise that a history is checked against, by a model of `coterie.testing.history`."""

    name: str
    model: str
    options: Mapping[str, Any] = field(default_factory=dict)
    never: str = ""
    """Why no engine makes this promise. It is checked all the same, to show what to expect."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Workload:
    """A kind of work, with all that is needed to do and to judge it."""

    name: str
    actions: Callable[[random.Random, int], Iterator[Action]]
    """Returns the endless plan of a client, from its own random numbers and its index. Pure."""

    closing: Callable[[Sequence[Action]], list[Action]]
    """Returns what each client does at the very end: reads of all that the given actions touched."""

    perform: Callable[[Client, Action, Target], Awaitable[None]]
    """Does and records one action. Errors of the system are recorded; none is raised."""

    promises: tuple[Promise, ...]
    """The strongest comes first: if it is kept, so are the ones after it."""

    evidence: Mapping[str, Callable[[Interval], bool]]
    """The kinds of operations that must have succeeded for there to be anything to judge. A system that
    accepted no write, or answered no read, has not shown that it loses nothing. After the faults each client
    must succeed in all of these again."""

    returning: Callable[[random.Random, int], Iterator[Action]] | None = None
    """Replaces `actions` after the faults, if other actions show sooner that a client works again."""

    marks: Callable[[int], list[Action]] = lambda _attempt: []
    """Returns what one client does before all read for the last time. Each attempt has other values."""


class Client:
    """One client of one workload. It does one action after the other."""

    def __init__(self, workload: str, index: int, recorder: Recorder) -> None:
        self.process: str = f"{workload}-{index}"
        self.index: int = index
        self.counts: Counter[str] = Counter()
        self.succeeded: list[Interval] = []
        """The operations of the latest action that succeeded."""
        self.seen: dict[str, Any] = {}
        """What the client remembers of each key, if its next operation depends on it."""
        self._recorder = recorder

    async def record(self, action: Action, operation: Callable[[], Awaitable[Any]]) -> bool:
        """Do and record an operation, and return whether it succeeded. `succeeded` then ends with it.

        If it is cancelled, its outcome is recorded as unknown.
        """
        try:
            with self._recorder.operation(
                self.process, action.f, key=action.key or None, value=action.value
            ) as running:
                running.result = await operation()
        except CoterieError as error:
            self.counts["failed" if error.outcome is Outcome.NOT_APPLIED else "unknown"] += 1
            return False
        self.counts["ok"] += 1
        self.succeeded.append(
            Interval(self.process, action.f, action.key, action.value, running.result, "ok", 0, 0)
        )
        return True


def distinct(client: int, number: int) -> int:
    """Return a value that no other client and no other action writes."""
    if number >= _PER_CLIENT:
        raise CoterieError(
            f"a client of verify did more than {_PER_CLIENT} actions", outcome=Outcome.NOT_APPLIED
        )
    return client * _PER_CLIENT + number
