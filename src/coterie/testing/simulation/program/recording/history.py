"""The history of a simulation: the operations of its clients and nodes, as input for the checkers.

Each value that is written to a map gets the number of its write. So no two writes are the same, and a read
shows which one it saw. The program never sees the numbers.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec

from coterie._core.codec import as_plain_data
from coterie._core.maps.deadlines import without_deadline
from coterie._core.ports.context import Principal
from coterie._core.ports.store import ABSENT, Check, Commit, Entry, Fence, Put
from coterie._core.ports.wire import Failure
from coterie.errors import CoterieError, Outcome

from ....history import Interval
from ....history.operations import show
from ...host.environment import Stretch
from ...loop.scope import SCOPE, ProcessScope, drop
from .entries import (
    FencedWrite,
    IdempotentCalls,
    LockAcquisition,
    ObservedCall,
    ObservedCommit,
    ObservedRate,
    ObservedRead,
    ObservedScan,
    ObservedStream,
    RateGrant,
    RateHistory,
    RecordedOperation,
    TickRun,
)

TAG_BYTES = 8
DELETED = 0
"""The write number that stands for a deletion. Writes of values are numbered from 1."""
_SHOWN = 40
"""How many characters of a value are shown."""


class _ReadSet(NamedTuple):
    """The reads of a transaction that is about to commit. `position` and `written` identify its commit."""

    position: int
    versions: dict[str, int]
    written: set[str]


class SimulationHistory:
    """Collects the operations that the recording ports and observers of one simulation report.

    `clock` returns simulated nanoseconds, without skew. After `limit` operations, `full` is set.
    """

    def __init__(self, app: str, clock: Callable[[], int], *, limit: int = 500_000) -> None:
        self.prefix: str = f"{app}/map/"
        self.operations: list[RecordedOperation] = []
        """The reads and writes of single keys in strong maps."""
        self.merged: list[RecordedOperation] = []
        """The reads and writes of eventual and causal maps."""
        self.reading: Callable[..., None] = lambda *_, **__: None
        """Called before each read of a map, so that `RecentWrites` learns the keys that a check reads."""
        self.sending: Callable[[str, Commit], None] = lambda *_: None
        """Called before each commit to a map, so that `RecentWrites` learns its host and source location."""
        self.commits: list[ObservedCommit] = []
        self.seen: list[ObservedRead] = []
        self.fenced: list[FencedWrite] = []
        self.fences: dict[Check, Fence] = {}
        """Maps the version check that a lock holder adds to its commits to the lock's fence."""
        self.scanned: list[ObservedScan] = []
        self.calls: list[ObservedCall] = []
        self.streams: list[ObservedStream] = []
        self.keyed: dict[tuple[str, str], IdempotentCalls] = {}
        """The executions and replies of idempotent calls, by method and idempotency key."""
        self.acquired: list[LockAcquisition] = []
        self.ran: list[TickRun] = []
        self.over: dict[tuple[str, float], int] = {}
        """By schedule and tick, the first Store revision at which the tick's run was marked finished."""
        self.rated: dict[tuple[str, str], RateHistory] = {}
        """The requests and grants of rate limits, by the limit's name and key."""
        self.clocks: Mapping[str, Sequence[Stretch]] = {}
        """How far the wall clocks of hosts were off. Set at the end of the universe."""
        self.labels: dict[int, str] = {DELETED: "deleted"}
        """A short description of each written value, by write number."""
        self.versions: dict[str, dict[int, int]] = {}
        """For each key, maps its known Store versions to the numbers of the writes that created them."""
        self.contradictions: list[str] = []
        self.repeated_steps: list[str] = []
        """The steps of executions that were committed more than once."""
        self.witness: tuple[Interval, ...] = ()
        """The operations that demonstrate a violated guarantee, which the diagram highlights."""
        self.full_at: int | None = None
        """The sequence number at which the history first dropped an entry for lack of room."""
        self.activity: int = 0
        """Rises whenever an operation of a client or a node begins or ends."""
        self._pending: Counter[ProcessScope] = Counter()
        self._clock = clock
        self._limit = limit
        self._position = 0
        self._writes = 0
        self._passes = 0
        self._found = 0
        self._read = _ReadSet(-1, {}, set())
        self._numbered_calls: list[ObservedCall] = []
        self._numbered_streams: list[ObservedStream] = []

    def share_numbers(self, other: SimulationHistory) -> None:
        """Number calls and streams together with another app's history, so that either finds them all."""
        self._numbered_calls = other._numbered_calls
        self._numbered_streams = other._numbered_streams

    @property
    def full(self) -> bool:
        """Whether the history has reached its size limit and dropped entries."""
        return self.full_at is not None

    def _mark_full(self) -> None:
        if self.full_at is None:
            self.full_at = self._position

    def _next_position(self) -> int:
        self._position += 1
        return self._position

    # Operations.

    def begin(self, host: str, f: str, key: str | None, argument: object = None) -> RecordedOperation:
        """Return a new operation of kind `f` that `host` starts now. `keep` or `add` stores it."""
        return RecordedOperation(host, f, key, argument, self._next_position(), self._clock())

    def ok(self, noted: RecordedOperation, result: object = None) -> None:
        """Record that an operation has succeeded."""
        noted.result = result
        noted.outcome = "ok"
        noted.end = self._next_position()
        noted.end_ns = self._clock()

    def error(self, noted: RecordedOperation, error: BaseException) -> None:
        """Record that an operation has failed, or has an unknown outcome."""
        certain = isinstance(error, (CoterieError, Failure)) and error.outcome is Outcome.NOT_APPLIED
        noted.outcome = "fail" if certain else "unknown"
        noted.end = self._next_position()
        noted.end_ns = self._clock()
        noted.error = error.code if isinstance(error, Failure) else type(error).__name__

    def keep(self, noted: RecordedOperation) -> bool:
        """Append a map operation to `operations`. Return False if the size limit has been reached."""
        if len(self.operations) >= self._limit:
            self._mark_full()
            return False
        self.operations.append(noted)
        return True

    def add[T](self, item: T, to: list[T]) -> None:
        """Append `item` to the list `to`, or mark the history as full if that list is at the size limit."""
        if len(to) < self._limit:
            to.append(item)
        else:
            self._mark_full()

    def other(self) -> Iterator[RecordedOperation]:
        """Yield operations of merged maps, locks, schedules, scans, streams and rate limits."""
        yield from self.merged
        yield from (each.noted for each in self.acquired)
        yield from (each.noted for each in self.ran)
        yield from (each.noted for each in self.scanned)
        yield from (each.noted for each in self.streams)
        yield from (each.noted for rated in self.rated.values() for each in rated.passed)

    def call(self, host: str, method: str, target: str, *, quiet: bool) -> ObservedCall:
        """Record that `host` calls `method` at `target`."""
        call = ObservedCall(
            host, "call", method, None, self._next_position(), self._clock(), target=target, quiet=quiet
        )
        call.number = len(self._numbered_calls) + 1
        self.add(call, self._numbered_calls)
        self.add(call, self.calls)
        return call

    def called(self, number: int) -> ObservedCall | None:
        """Return the call with this number."""
        return self._numbered_calls[number - 1] if 0 < number <= len(self._numbered_calls) else None

    def stream(self, host: str, method: str, target: str) -> ObservedStream:
        """Record that `host` asks `target` for a stream."""
        streamed = ObservedStream(self.begin(host, "stream", method), len(self._numbered_streams) + 1, target)
        self.add(streamed, self._numbered_streams)
        self.add(streamed, self.streams)
        return streamed

    def streamed(self, number: int) -> ObservedStream | None:
        """Return the request for a stream with this number."""
        return self._numbered_streams[number - 1] if 0 < number <= len(self._numbered_streams) else None

    def under(self, method: str, key: str, who: Principal | None = None) -> IdempotentCalls:
        """Return the executions and replies for an idempotency key. Each principal has its own keys."""
        if who is not None:
            key = f"{key} of {who}"
        return self.keyed.setdefault((method, key), IdempotentCalls())

    def record_tick_finished(self, schedule: str, due: float, revision: int) -> None:
        """Record the first Store revision at which the run of a schedule's tick is marked finished."""
        if (schedule, due) in self.over:
            return
        if len(self.over) < self._limit:
            self.over[schedule, due] = revision
        else:
            self._mark_full()

    def asked(self, limit: str, key: str, rate: ObservedRate, host: str, units: int) -> RateHistory:
        """Record that `host` requests units of a rate limit, and return the history of that limit's key."""
        rated = self.rated.get((limit, key))
        if rated is None:
            rated = RateHistory(rate)
            if len(self.rated) < self._limit:
                self.rated[limit, key] = rated
            else:
                self._mark_full()
        rated.hosts.add(host)
        rated.most = max(rated.most, units)
        return rated

    def let_through(self, rated: RateHistory, passed: RateGrant) -> None:
        """Record that a rate limit has allowed a request."""
        self._passes += 1
        if self._passes <= self._limit:
            rated.passed.append(passed)
        else:
            self._mark_full()

    def found(self, scan: ObservedScan, key: str, version: int) -> None:
        """Record one entry that a scan has returned."""
        self._found += 1
        if self._found <= self._limit:
            scan.found.append((key, version))
            scan.until = self._position
        else:
            self._mark_full()

    def scanned_all(self, scan: ObservedScan) -> None:
        """Record that a scan came to the end of the map."""
        scan.whole = True
        scan.until = self._position

    @property
    def busy(self) -> bool:
        """Whether an operation of the program is in flight, not counting operations of killed processes."""
        return any(count and scope.gate is not drop for scope, count in self._pending.items())

    def enter(self) -> None:
        """Count an operation of the current process as in flight."""
        self._pending[SCOPE.get()] += 1
        self.activity += 1

    def leave(self) -> None:
        """Stop counting an operation of the current process as in flight."""
        self._pending[SCOPE.get()] -= 1
        self.activity += 1

    def has_succeeded_since(self, host: str, since_ns: int) -> bool:
        """Return whether a map operation or a call by `host` has succeeded since `since_ns`."""
        return any(
            noted.host == host and noted.outcome == "ok" and (noted.end_ns or 0) >= since_ns
            for each in (self.operations, self.calls)
            for noted in reversed(each)
        )

    def has_read(self, reads: dict[str, int], written: set[str]) -> None:
        """Remember the read set of a transaction that is about to commit."""
        if written:  # A read-only transaction may send no commit, so its reads are checked singly.
            ours = {key: version for key, version in reads.items() if key.startswith(self.prefix)}
            self._read = _ReadSet(self._position, ours, written)

    def just_read(self, commit: Commit) -> dict[str, int]:
        """Return the read set that `has_read` stored for the transaction of `commit`, or an empty dict."""
        position, reads, written = self._read
        if position != self._position or written != {*(put.key for put in commit.puts), *commit.deletes}:
            return {}
        self._read = _ReadSet(-1, {}, set())
        return reads

    # Values and their numbers.

    def name(self, key: str) -> str:
        """Return a key of the store as the program knows it: `map/key`."""
        return key[len(self.prefix) :]

    def tagged(self, put: Put) -> tuple[Put, int]:
        """Append a unique write number to the value of `put`. Return the new `Put` and the number."""
        self._writes += 1
        number = self._writes
        self.labels[number] = f"{text_of(put.value)} (write {number})"
        return Put(put.key, put.value + number.to_bytes(TAG_BYTES, "big"), put.lease), number

    def learn(self, key: str, version: int, number: int) -> None:
        """Record which write created a version of `key`, or a contradiction if another one already did."""
        known = self.versions.setdefault(key, {})
        if known.setdefault(version, number) != number:
            one = self.labels[known[version]]
            other = self.labels.get(number, "something unknown")
            self.contradictions.append(
                f"version {version} of {show(self.name(key))} was {one} and then {other}"
            )

    def writes_of(self, key: str) -> dict[int, int]:
        """Return the write number of each known version of `key`, sorted by version."""
        return dict(sorted(self.versions[key].items()))

    def saw(self, entry: Entry) -> tuple[Entry, str]:
        """Record a read entry's write number. Return the entry without the number, and a description."""
        number = int.from_bytes(entry.value[-TAG_BYTES:], "big")
        self.learn(entry.key, entry.version, number)
        label = self.labels.get(number) or f"{text_of(entry.value)} (never written)"
        return Entry(entry.key, entry.value[:-TAG_BYTES], entry.version, entry.lease), label

    def label(self, key: str, version: int) -> str | None:
        """Describe the value of `key` at `version`. Return None if absent; raise `KeyError` if unknown."""
        if version == ABSENT:
            return None
        number = self.versions[key][version]
        return None if number == DELETED else self.labels[number]

    # Commits.

    def prepare(self, host: str, commit: Commit) -> tuple[Commit, list[RecordedOperation], ObservedCommit]:
        """Record that `host` begins a commit.

        Returns the commit with write numbers appended, its operations on single keys, and its history entry.
        """
        checks = {check.key: check.version for check in commit.checks if check.key.startswith(self.prefix)}
        puts: list[Put] = []
        written: list[tuple[str, int]] = []
        parts: list[RecordedOperation] = []
        for put in commit.puts:
            if not put.key.startswith(self.prefix):
                puts.append(put)
                continue
            tagged, number = self.tagged(put)
            puts.append(tagged)
            written.append((put.key, number))
            parts.append(self._write(host, put.key, self.labels[number], checks))
        for key in commit.deletes:
            if key.startswith(self.prefix):
                written.append((key, DELETED))
                parts.append(self._write(host, key, None, checks))
        changed = {key for key, _ in written}
        parts += [self.begin(host, "get", self.name(key)) for key in checks if key not in changed]
        whole = ObservedCommit(self.begin(host, "commit", None), list(checks.items()), written, parts)
        kept = [part for part in parts if self.keep(part)]
        if len(kept) == len(parts):
            self.commits.append(whole)
        return msgspec.structs.replace(commit, puts=tuple(puts)), kept, whole

    def _write(self, host: str, key: str, label: str | None, checks: dict[str, int]) -> RecordedOperation:
        name = self.name(key)
        if key in checks:
            try:
                return self.begin(host, "cas", name, [self.label(key, checks[key]), label])
            except KeyError:
                pass  # The program has the version from elsewhere: then it is a write like any other.
        if label is None:
            return self.begin(host, "delete", name)
        return self.begin(host, "put", name, label)

    def committed(self, parts: list[RecordedOperation], whole: ObservedCommit, revision: int) -> None:
        """Record that a commit has succeeded at `revision`."""
        for key, number in whole.writes:
            whole.versions[key] = revision
            self.learn(key, revision, number)
        versions = dict(whole.reads)
        for part in parts:
            if part.f == "get":
                key = self.prefix + (part.key or "")
                try:
                    self.ok(part, self.label(key, versions[key]))
                except KeyError:
                    part.outcome = "unknown"
            else:
                self.ok(part)
        self.ok(whole.noted)

    def not_committed(
        self, parts: list[RecordedOperation], whole: ObservedCommit, error: BaseException
    ) -> None:
        """Record that a commit has failed, or has an unknown outcome."""
        for part in parts:
            self.error(part, error)
        self.error(whole.noted, error)


def text_of(value: bytes) -> str:
    """Return a stored value in a few characters, for reports."""
    try:
        return show(as_plain_data(without_deadline(value)), _SHOWN)
    except msgspec.DecodeError, UnicodeDecodeError, ValueError:
        return show(repr(value), _SHOWN)
