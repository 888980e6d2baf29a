"""The parts of a workload: a generator of actions, a client that performs them, and properties to check."""

import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from coterie.errors import CoterieError, Outcome
from coterie.testing.history import Interval, Recorder

from .target import Target

_PER_CLIENT = 1_000_000


@dataclass(frozen=True, slots=True)
class Action:
    """A client's next operation. `f` is the operation's name, as in Jepsen's histories."""

    f: str
    key: str = ""
    value: Any = None


@dataclass(frozen=True, kw_only=True, slots=True)
class Promise:
    """A property, such as linearizability, that a model of `coterie.testing.history` checks in a history."""

    name: str
    model: str
    options: Mapping[str, object] = field(default_factory=dict)
    never: str = ""
    """If set, why no engine guarantees this property. It is still checked, to show what to expect."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Workload:
    """How to generate and perform one kind of operations, and which properties their history must have."""

    name: str
    actions: Callable[[random.Random, int], Iterator[Action]]
    """Generates a client's endless sequence of actions from its random generator and its index. No I/O."""

    final_reads: Callable[[Sequence[Action]], list[Action]]
    """Returns the reads that each client does at the end, of all keys that the given actions touched."""

    perform: Callable[[Client, Action, Target], Awaitable[None]]
    """Does and records one action. Errors of the system are recorded; none is raised."""

    promises: tuple[Promise, ...]
    """The properties to check, the strongest first. Each implies the later ones that have the same model."""

    evidence: Mapping[str, Callable[[Interval], bool]]
    """The kinds of operations that must have succeeded for there to be anything to judge. A system that
    accepted no write, or answered no read, has not shown that it loses nothing. After the faults each client
    must succeed in all of these again."""

    recovery_actions: Callable[[random.Random, int], Iterator[Action]] | None = None
    """Replaces `actions` after the faults, if other actions show sooner that a client works again."""

    end_markers: Callable[[int], list[Action]] = lambda _attempt: []
    """Returns the end markers that one client writes before the final reads, distinct for each attempt."""


class Client:
    """One client of one workload. It does one action after the other."""

    def __init__(self, workload: str, index: int, recorder: Recorder) -> None:
        self.process: str = f"{workload}-{index}"
        self.index: int = index
        self.counts: Counter[str] = Counter()
        self.succeeded: list[Interval] = []
        """The successful operations of the client's latest action."""
        self.seen: dict[str, Any] = {}
        """What the client remembers of each key, if its next operation depends on it."""
        self._recorder = recorder

    async def record(self, action: Action, operation: Callable[[], Awaitable[object]]) -> bool:
        """Perform and record an operation. If it succeeds, append it to `succeeded` and return True.

        If it is cancelled, its outcome is recorded as unknown.
        """
        try:
            with self._recorder.operation(
                self.process, action.f, key=action.key or None, value=action.value
            ) as running:
                running.result = await operation()
        except CoterieError as error:
            outcome = "failed" if error.outcome is Outcome.NOT_APPLIED else "unknown"
            self.counts[outcome] += 1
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
