"""The entries of a `Notebook`: operations, and what is known about them."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Any, Protocol

from coterie._core.ports.store import Fence

from ...history import NEVER, Interval

__all__ = [
    "Acquired",
    "Committed",
    "FencedWrite",
    "Keyed",
    "Noted",
    "ObservedCall",
    "ObservedRate",
    "ObservedRead",
    "Passed",
    "Ran",
    "Rated",
    "Scanned",
    "Streamed",
]


@dataclass(slots=True, eq=False)
class Noted:
    """An operation of one host. `start` and `end` are positions in the order of all that is noted."""

    host: str
    f: str
    key: str | None
    argument: Any
    start: int
    start_ns: int
    result: Any = None
    outcome: str = "unknown"
    end: int = NEVER
    end_ns: int | None = None
    error: str | None = None

    def interval(self) -> Interval:
        """Return the operation as the checkers take it."""
        return Interval(
            self.host,
            self.f,
            self.key,
            self.argument,
            self.result,
            self.outcome,  # type: ignore[arg-type]  # one of the three
            self.start,
            NEVER if self.outcome == "unknown" else self.end,
            self.start_ns,
            self.end_ns,
            self.error,
        )


@dataclass(slots=True, eq=False)
class ObservedCall(Noted):
    """A request to a method of a service. `key` is the method, `handled` is where and when it ran."""

    number: int = 0
    target: str = ""
    """The host that it was sent to."""
    quiet: bool = False
    """Whether a check of a promise made it, and not the program."""
    refused: bool = False
    """Whether the caller got an error that says that no handler ran."""
    handled: list[Noted] = field(default_factory=list)


@dataclass(slots=True, eq=False)
class Streamed:
    """A request for a stream. The key of `noted` is the method."""

    noted: Noted
    number: int
    target: str
    """The host that it was sent to."""
    handled: list[Noted] = field(default_factory=list)
    under_way: deque[bytes] = field(default_factory=deque)
    """Items that were sent and have not arrived. The wire bounds them."""
    received: int = 0
    sent_all: bool = False
    """Whether the handler came to its end."""
    wrong: str = ""
    """The first thing that was wrong with the items, if anything."""

    def got(self, item: bytes) -> None:
        """Compare an item that has arrived with the next one that was sent."""
        self.received += 1
        if not self.under_way:
            self.wrong = self.wrong or f"item {self.received} came and was not sent"
        elif self.under_way.popleft() != item:
            self.wrong = self.wrong or f"item {self.received} was not the next that had been sent"

    def came_to_its_end(self) -> None:
        """Check at the end of the stream that all items have arrived."""
        if self.handled and (self.under_way or not self.sent_all):
            self.wrong = self.wrong or f"it ended after {self.received} items and was not sent to its end"


@dataclass(slots=True, eq=False)
class Committed:
    """A commit: the versions that it checked, and the numbers of its writes by key."""

    noted: Noted
    reads: list[tuple[str, int]]
    writes: list[tuple[str, int]]
    parts: list[Noted]
    """Its effects on single keys: first writes, in order, then reads."""
    versions: dict[str, int] = field(default_factory=dict)
    """The version of each write, once the commit is known to have happened."""

    def read(self, reads: dict[str, int]) -> None:
        """Add the reads of its transaction that the commit does not check."""
        known = dict(self.reads)
        self.reads += [(key, version) for key, version in reads.items() if key not in known]

    @property
    def several(self) -> bool:
        """Whether it has several keys."""
        return len({key for key, _ in (*self.reads, *self.writes)}) > 1


@dataclass(slots=True, eq=False)
class FencedWrite:
    """A write that was accepted with the token of a lease."""

    noted: Noted
    fence: Fence
    revision: int


@dataclass(slots=True, eq=False)
class ObservedRead:
    """A single read, and the version that it saw."""

    noted: Noted
    key: str
    version: int


@dataclass(slots=True, eq=False)
class Scanned:
    """A scan of a map, as far as it came."""

    noted: Noted
    prefix: str
    """What the keys that it looks for begin with in the Store."""
    found: list[tuple[str, int]] = field(default_factory=list)
    """The keys in the Store, and their versions."""
    until: int = 0
    """The position at which it found the last of them, or ended."""
    whole: bool = False
    """Whether it reached the end of the map."""

    def reached(self, key: str) -> bool:
        """Return whether the scan came past this key."""
        return self.whole or (bool(self.found) and key <= self.found[-1][0])


@dataclass(slots=True, eq=False)
class Keyed:
    """What happened under one idempotency key of one method."""

    runs: list[Noted] = field(default_factory=list)
    """When the method itself ran."""
    replies: list[tuple[ObservedCall, bytes]] = field(default_factory=list)
    """The replies that its callers got."""


@dataclass(slots=True, eq=False)
class Acquired:
    """A lease that a queue gave: of a lock, a semaphore or an election. The key of `noted` is the queue."""

    noted: Noted
    token: int
    shared: bool
    """Whether others may hold in the same mode."""
    places: int
    fence: str | None
    """The name that its fenced writes go by."""
    beside: tuple[Noted, ...] = ()
    """Other holders at that time, by the Store's own view, that should not have held it."""


@dataclass(slots=True, eq=False)
class Ran:
    """A run for a tick. The key of `noted` is the schedule."""

    noted: Noted
    due: float
    attempt: int
    token: int
    again: bool
    """Whether the tick may be run again when a node dies."""


@dataclass(slots=True, eq=False)
class Passed:
    """Units that a rate limit let through, at the end of `noted`."""

    noted: Noted
    units: int


class ObservedRate(Protocol):
    """The numbers of a rate limit."""

    @property
    def rate(self) -> float: ...
    @property
    def per(self) -> float: ...
    @property
    def burst(self) -> int: ...
    @property
    def interval_s(self) -> float: ...


@dataclass(slots=True, eq=False)
class Rated:
    """What happened under one key of a rate limit."""

    rate: ObservedRate
    hosts: set[str] = field(default_factory=set)
    """Who asked."""
    most: int = 1
    """How many units one call asked for at most."""
    passed: list[Passed] = field(default_factory=list)
    """In the order of time, without units that were granted while the Store was unreachable."""
