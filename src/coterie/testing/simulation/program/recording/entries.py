"""The entries of a `SimulationHistory`: recorded reads, commits, calls, lock acquisitions and so on."""

from collections import deque
from dataclasses import dataclass, field
from typing import Any, Protocol

from coterie._core.ports.store import Fence

from ....history import NEVER, Interval


@dataclass(slots=True, eq=False)
class RecordedOperation:
    """One operation of one host. `start` and `end` are sequence numbers in the history of all hosts."""

    host: str
    f: str
    """The kind of operation, such as `get` or `put`. The field's name comes from Jepsen."""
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
        """Convert the operation to the `Interval` that the history checkers accept."""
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
class ObservedCall(RecordedOperation):
    """A request to a method of a service. `key` is the method, `handled` is where and when it ran."""

    number: int = 0
    target: str = ""
    """The host that the request was sent to."""
    quiet: bool = False
    """Whether the call was made to check an invariant, rather than by a workload."""
    refused: bool = False
    """Whether the caller got an error that says that no handler ran."""
    handled: list[RecordedOperation] = field(default_factory=list)


@dataclass(slots=True, eq=False)
class ObservedStream:
    """A call of a streaming method, with the items sent and received. `noted.key` is the method."""

    noted: RecordedOperation
    number: int
    target: str
    """The host that the request was sent to."""
    handled: list[RecordedOperation] = field(default_factory=list)
    under_way: deque[bytes] = field(default_factory=deque)
    """The items that were sent and have not arrived yet. Flow control limits their number."""
    received: int = 0
    sent_all: bool = False
    """Whether the handler finished the stream without an error."""
    wrong: str = ""
    """A description of the first lost, unexpected or reordered item, or "" if there was none."""

    def got(self, item: bytes) -> None:
        """Compare an item that has arrived with the next one that was sent."""
        self.received += 1
        if not self.under_way:
            self.wrong = self.wrong or f"item {self.received} was received but never sent"
        elif self.under_way.popleft() != item:
            self.wrong = self.wrong or f"item {self.received} was not the next that had been sent"

    def check_complete(self) -> None:
        """Check at the end of the stream that all items have arrived."""
        if self.handled and (self.under_way or not self.sent_all):
            self.wrong = self.wrong or f"it ended after {self.received} items, before the sender finished"


@dataclass(slots=True, eq=False)
class ObservedCommit:
    """An attempted commit. `reads` has (key, version) pairs, and `writes` has (key, write number) pairs."""

    noted: RecordedOperation
    reads: list[tuple[str, int]]
    writes: list[tuple[str, int]]
    parts: list[RecordedOperation]
    """The commit split into operations on single keys: first the writes, in order, and then the reads."""
    versions: dict[str, int] = field(default_factory=dict)
    """The version of each write, once the commit is known to have happened."""

    def read(self, reads: dict[str, int]) -> None:
        """Add the keys that the transaction read but whose versions the commit does not check."""
        known = dict(self.reads)
        self.reads += [(key, version) for key, version in reads.items() if key not in known]

    @property
    def several(self) -> bool:
        """Whether the commit reads or writes more than one key."""
        return len({key for key, _ in (*self.reads, *self.writes)}) > 1


@dataclass(slots=True, eq=False)
class FencedWrite:
    """A write that the Store accepted under a lease's fencing token."""

    noted: RecordedOperation
    fence: Fence
    revision: int


@dataclass(slots=True, eq=False)
class ObservedRead:
    """A single read, and the version that it saw."""

    noted: RecordedOperation
    key: str
    version: int


@dataclass(slots=True, eq=False)
class ObservedScan:
    """A complete or partial scan of a map, with the entries that it returned."""

    noted: RecordedOperation
    prefix: str
    """The scanned key prefix, including the map's own prefix in the Store."""
    found: list[tuple[str, int]] = field(default_factory=list)
    """The Store key and the version of each entry that the scan returned."""
    until: int = 0
    """The history's sequence number when the scan returned its latest entry, or finished."""
    whole: bool = False
    """Whether the scan reached the end of its key range."""

    def reached(self, key: str) -> bool:
        """Return whether the scan got at least as far as `key`."""
        return self.whole or (bool(self.found) and key <= self.found[-1][0])


@dataclass(slots=True, eq=False)
class IdempotentCalls:
    """The executions and replies of one method for one idempotency key."""

    runs: list[RecordedOperation] = field(default_factory=list)
    """The executions of the method's body with this idempotency key."""
    replies: list[tuple[ObservedCall, bytes]] = field(default_factory=list)
    """Each successful call with this idempotency key, and its reply."""


@dataclass(slots=True, eq=False)
class LockAcquisition:
    """An acquisition of a lock, a semaphore or a leadership, whose name is `noted.key`."""

    noted: RecordedOperation
    token: int
    shared: bool
    """Whether the lock was acquired in shared mode."""
    places: int
    """The number of permits, which is above 1 only for a semaphore."""
    fence: str | None
    """The name of the fence that protects the holder's writes, if there is one."""
    beside: tuple[RecordedOperation, ...] = ()
    """The conflicting holders that the Store still listed at this acquisition. Any entry is a violation."""


@dataclass(slots=True, eq=False)
class TickRun:
    """One execution of a schedule's tick. `noted.key` is the name of the schedule."""

    noted: RecordedOperation
    due: float
    attempt: int
    token: int
    again: bool
    """Whether the tick may be run again when a node dies."""


@dataclass(slots=True, eq=False)
class RateGrant:
    """A request that a rate limit allowed, with the number of units granted."""

    noted: RecordedOperation
    units: int


class ObservedRate(Protocol):
    """The parameters of a rate limit."""

    @property
    def rate(self) -> float: ...
    @property
    def per(self) -> float: ...
    @property
    def burst(self) -> int: ...
    @property
    def interval_s(self) -> float: ...


@dataclass(slots=True, eq=False)
class RateHistory:
    """The requests and grants for one key of a rate limit."""

    rate: ObservedRate
    hosts: set[str] = field(default_factory=set)
    """The hosts that requested units from the rate limit."""
    most: int = 1
    """The largest number of units that a single call requested."""
    passed: list[RateGrant] = field(default_factory=list)
    """The allowed requests in order of time, except those allowed while the Store was unreachable."""
