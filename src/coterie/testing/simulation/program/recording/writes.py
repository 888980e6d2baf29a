"""Collects the last writes before a violation, which the failure report shows as an explanation.

Writes are kept only when a failed simulation is run again with recording on, so the search is not slowed.
"""

import inspect
import re
from collections import deque
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager
from typing import NamedTuple

from coterie._core.engines.memory.store import MemoryStore
from coterie._core.engines.memory.watches import MemoryWatch
from coterie._core.kernel.operations import Observer, Operation
from coterie._core.maps.draft import Draft
from coterie._core.ports.store import ChangeBatch, Commit

from ...errors import own_place
from ...host.environment import Environment
from ...host.patches import Patches
from ...universes.universe import Violation
from ...world import World
from .history import TAG_BYTES, SimulationHistory, text_of
from .ports import SERVED

_KEPT = 20_000
_SHOWN = 20
_FEW = 4
_LATE_S = 0.1
"""A write that took longer than this to reach the engine is reported as late, whatever its key."""
_SELECT = re.compile(r"(\[\d+\] )?[\s(]*select\b", re.IGNORECASE)
"""A query, after the number of its connection. Queries would crowd the writes out of a report."""
_END_OF_KEY = "\0"
"""A terminator for keys and table names, so that `startswith` can test both exact reads and scans."""


class Write(NamedTuple):
    """One write to a map, or one SQL statement."""

    time_s: float
    host: str
    subjects: frozenset[str]
    """The map keys or SQL tables that the write touches."""
    text: str
    place: str
    """The source location in the program that made the write, as `file:line in function`."""
    is_late: bool


class RecentWrites:
    """Keeps the latest writes in order, and the keys and tables that each invariant check has read."""

    def __init__(self, world: World, history: SimulationHistory) -> None:
        self.observers: list[Observer] = [_Updates(self, world, history)] if world.trace.recording else []
        self._world = world
        self._history = history
        self._kept: deque[Write] = deque(maxlen=_KEPT)
        self._marks: dict[str, tuple[float, set[str]]] = {}
        """For each invariant, the time of its last check and the keys and tables that the check read."""
        self._checking_host = ""
        self._read: set[str] = set()

    def add(
        self, host: str, subjects: frozenset[str], text: str, place: str, *, is_late: bool = False
    ) -> None:
        """Record a write or an SQL statement. One from the checking host counts as an invariant's read."""
        if host == self._checking_host:
            self._read.update(each + _END_OF_KEY for each in subjects)
        elif self._world.trace.recording and not _SELECT.match(text):
            self._kept.append(Write(self._world.time, host, subjects, text, place, is_late))

    def read(self, host: str, subject: str, *, is_prefix: bool = False) -> None:
        """Record a read of a key or prefix, if an invariant check made it directly or through a call."""
        if host == self._checking_host or ((call := SERVED.get()) is not None and call.quiet):
            self._read.add(subject if is_prefix else subject + _END_OF_KEY)

    @contextmanager
    def checking(self, host: str, promise: str) -> Generator[None]:
        """Attribute the reads of `host` within the block to the check of the invariant `promise`."""
        self._checking_host = host
        self._read = set()
        try:
            yield
        finally:
            self._marks[promise] = (self._world.time, self._read)
            self._read = set()

    def mark(self, promise: str) -> None:
        """Record the time of a failure that has no read set, such as an unexpected exception."""
        self._marks.setdefault(promise, (self._world.time, set()))

    @contextmanager
    def explaining(self, store: MemoryStore) -> Generator[None]:
        """Watch map writes within the block. If it raises `Violation`, add the relevant ones to the trace."""
        with closing(Patches()) as patches:
            if self._world.trace.recording:
                store.follow(_Commits(self, self._world, store, self._history, patches))
            try:
                yield
            except Violation as broken:
                for each in self._relevant_to(broken):
                    self._world.trace.note(each.time_s, each.host, "write", text=each.text, place=each.place)
                raise

    def _relevant_to(self, broken: Violation) -> list[Write]:
        """Return the last writes to the keys that a failed check read, or that its message mentions."""
        if broken.promise not in self._marks:
            return []  # A violation of Coterie's own guarantees already lists its operations.
        until_s, read = self._marks[broken.promise]
        before = dict(enumerate(each for each in self._kept if each.time_s <= until_s))
        prefixes = tuple(read)
        words = set(re.findall(r"\w[\w-]{2,}", broken.message.partition(": ")[2]))
        relevant = []
        named = []
        for number, write in before.items():
            if any((subject + _END_OF_KEY).startswith(prefixes) for subject in write.subjects):
                relevant.append(number)
            if any(words.intersection(subject.split("/")[1:]) for subject in write.subjects):
                named.append(number)
        if not relevant:
            relevant = [number for number, write in before.items() if write.place]
        late = [number for number, write in before.items() if write.is_late]
        relevant_count = _FEW if named else _SHOWN
        shown = {*named[-_SHOWN:], *relevant[-relevant_count:], *late[-_FEW:]}
        return [before[number] for number in sorted(shown)]


class _Origin(NamedTuple):
    """The host that sent a write, the time at which it did, and the source location."""

    host: str
    sent_s: float
    place: str


class _Commits(MemoryWatch):
    """Records writes to strong maps when the engine applies them, possibly long after they were sent."""

    def __init__(
        self,
        writes: RecentWrites,
        world: World,
        store: MemoryStore,
        history: SimulationHistory,
        patches: Patches,
    ) -> None:
        super().__init__(store, history.prefix)
        self._writes = writes
        self._world = world
        self._history = history
        self._drafted: dict[tuple[str, str, bytes | None], str] = {}
        """The source location of each write in a transaction. It is no longer on the stack at the commit."""
        self._sent: dict[tuple[str, bytes | None], _Origin] = {}
        history.reading = writes.read
        history.sending = self._send
        patches.simulate(Draft, {"put": self._draft, "delete": self._draft})

    def _draft(
        self, here: Environment, original: Callable[..., object], draft: Draft, key: str, *value: bytes
    ) -> None:
        place = own_place()
        if place:
            self._drafted[here.hostname, key, value[0] if value else None] = place
        original(draft, key, *value)

    def _send(self, host: str, commit: Commit) -> None:
        values: dict[str, bytes | None] = {put.key: put.value for put in commit.puts}
        values.update(dict.fromkeys(commit.deletes))
        for key, value in values.items():
            place = self._drafted.pop((host, key, value and value[:-TAG_BYTES]), "") or own_place()
            self._sent[key, value] = _Origin(host, self._world.time, place)

    def offer(self, batch: ChangeBatch) -> None:
        now_s = self._world.time
        for change in batch.changes:
            name = self._history.name(change.key)
            host, sent_s, place = self._sent.pop((change.key, change.value), _Origin("engine", now_s, ""))
            text = f"put {name} = {text_of(change.value[:-TAG_BYTES])}" if change.value else f"delete {name}"
            late = f", sent at {sent_s:.3f} s" if now_s - sent_s > _LATE_S else ""
            self._writes.add(host, frozenset({name}), text + late, place, is_late=bool(late))


class _Updates(Observer):
    """Records the reads and updates of eventual and causal maps, and changes to the state of actors."""

    kinds: frozenset[str] = frozenset({"get", "update", "message"})

    def __init__(self, writes: RecentWrites, world: World, history: SimulationHistory) -> None:
        self._writes = writes
        self._world = world
        self._history = history

    def ended(self, operation: Operation) -> None:
        host = self._world.loop.environment.hostname
        subject = operation.subject
        is_message = operation.kind == "message"
        key = self._history.name(subject.actor.state_key) if is_message else f"{operation.name}/{subject}"
        self._writes.read(host, key)
        if operation.kind == "update" and operation.outcome != "not_applied":
            self._writes.add(host, frozenset({key}), f"update {key}", own_place())
        elif is_message and subject.wrote:
            code = inspect.unwrap(subject.method.call).__code__
            place = f"{code.co_filename}:{code.co_firstlineno} in {code.co_name}"
            self._writes.add(host, frozenset({key}), f"{operation.name} has changed {key}", place)
