"""The last writes of a universe, which explain a broken promise.

They are kept only when a universe runs again for its record, so the search does not pay for them.
"""

from __future__ import annotations

import inspect
import re
from collections import deque
from collections.abc import Generator
from contextlib import closing, contextmanager
from typing import Any, NamedTuple

from coterie._core.engines.memory.store import MemoryStore
from coterie._core.engines.memory.watches import MemoryWatch
from coterie._core.kernel.operations import Observer, Operation
from coterie._core.maps.draft import Draft
from coterie._core.ports.store import ChangeBatch, Commit

from ..errors import own_place
from ..host.environment import Environment
from ..host.patches import Patches
from ..universes.universe import Violation
from ..world import World
from .notebook import TAG_BYTES, Notebook, text_of
from .recording import SERVED

__all__ = ["Write", "Writes"]

_KEPT = 20_000
_SHOWN, _FEW = 20, 4
_LATE_S = 0.1
"""A write that took longer to arrive is shown whatever its key, with the time at which it was sent."""
_WHOLE = "\0"
"""Ends a subject that was read, unless it is the prefix of a scan."""


class Write(NamedTuple):
    """One write to a map, or one SQL statement."""

    time_s: float
    host: str
    subjects: frozenset[str]
    """The keys or the tables that it touches."""
    text: str
    place: str
    """The program's own line, as `file:line in function`."""
    is_late: bool


class Writes:
    """Keeps the latest writes in order, and what each promise has read."""

    def __init__(self, world: World, notebook: Notebook) -> None:
        self.observers: list[Observer] = [_Updates(self, world, notebook)] if world.trace.recording else []
        self._world = world
        self._notebook = notebook
        self._kept: deque[Write] = deque(maxlen=_KEPT)
        self._marks: dict[str, tuple[float, set[str]]] = {}
        """For each promise, when it was last judged and what it had read."""
        self._looker = ""
        self._read: set[str] = set()

    def add(
        self, host: str, subjects: frozenset[str], text: str, place: str, *, is_late: bool = False
    ) -> None:
        """Note what `host` has just done. What the observer does says which subjects a promise rests on."""
        if host == self._looker:
            self._read.update(each + _WHOLE for each in subjects)
        elif self._world.trace.recording:
            self._kept.append(Write(self._world.time, host, subjects, text, place, is_late))

    def read(self, host: str, subject: str, *, is_prefix: bool = False) -> None:
        """Note a read, if a promise makes it, itself or through a call."""
        if host == self._looker or ((call := SERVED.get()) is not None and call.quiet):
            self._read.add(subject if is_prefix else subject + _WHOLE)

    @contextmanager
    def looking(self, host: str, promise: str) -> Generator[None, None, None]:
        """Let `host` look at a promise within the block."""
        self._looker, self._read = host, set()
        try:
            yield
        finally:
            self._marks[promise], self._read = (self._world.time, self._read), set()

    def mark(self, promise: str) -> None:
        """Note that a promise is broken now, without knowing what it has read."""
        self._marks.setdefault(promise, (self._world.time, set()))

    @contextmanager
    def explaining(self, store: MemoryStore) -> Generator[None, None, None]:
        """Follow the maps within the block, and add the writes behind its `Violation` to the record."""
        with closing(Patches()) as patches:
            if self._world.trace.recording:
                store.follow(_Commits(self, self._world, store, self._notebook, patches))
            try:
                yield
            except Violation as broken:
                for each in self._behind(broken):
                    self._world.trace.note(each.time_s, each.host, "write", text=each.text, place=each.place)
                raise

    def _behind(self, broken: Violation) -> list[Write]:
        """Return the last writes to what a promise has read, and to the keys that its message names."""
        if broken.promise not in self._marks:
            return []  # A promise of a block has operations as its witness.
        until_s, read = self._marks[broken.promise]
        before = dict(enumerate(each for each in self._kept if each.time_s <= until_s))
        prefixes, words = tuple(read), set(re.findall(r"\w[\w-]{2,}", broken.message.partition(": ")[2]))
        behind, named = [], []
        for number, write in before.items():
            if any((subject + _WHOLE).startswith(prefixes) for subject in write.subjects):
                behind.append(number)
            if any(words.intersection(subject.split("/")[1:]) for subject in write.subjects):
                named.append(number)
        behind = behind or [number for number, write in before.items() if write.place]
        late = [number for number, write in before.items() if write.is_late]
        shown = {*named[-_SHOWN:], *behind[-(_FEW if named else _SHOWN) :], *late[-_FEW:]}
        return [before[number] for number in sorted(shown)]


class _Commits(MemoryWatch):
    """Notes writes to strong maps when the engine applies them, which may be long after they were sent."""

    def __init__(
        self, writes: Writes, world: World, store: MemoryStore, notebook: Notebook, patches: Patches
    ) -> None:
        super().__init__(store, notebook.prefix)
        self._writes, self._world, self._notebook = writes, world, notebook
        self._drafted: dict[tuple[str, str, bytes | None], str] = {}
        """The lines of transactions, which have returned by the time that they commit."""
        self._sent: dict[tuple[str, bytes | None], tuple[str, float, str]] = {}
        notebook.reading, notebook.sending = writes.read, self._send
        patches.simulate(Draft, {"put": self._draft, "delete": self._draft})

    def _draft(self, here: Environment, original: Any, draft: Draft, key: str, *value: bytes) -> None:
        if place := own_place():
            self._drafted[here.hostname, key, value[0] if value else None] = place
        original(draft, key, *value)

    def _send(self, host: str, commit: Commit) -> None:
        for key, value in {
            **{put.key: put.value for put in commit.puts},
            **dict.fromkeys(commit.deletes),
        }.items():
            place = self._drafted.pop((host, key, value and value[:-TAG_BYTES]), "") or own_place()
            self._sent[key, value] = host, self._world.time, place

    def offer(self, batch: ChangeBatch) -> None:
        now_s = self._world.time
        for change in batch.changes:
            name = self._notebook.name(change.key)
            host, sent_s, place = self._sent.pop((change.key, change.value), ("engine", now_s, ""))
            text = f"put {name} = {text_of(change.value[:-TAG_BYTES])}" if change.value else f"delete {name}"
            late = f", sent at {sent_s:.3f} s" if now_s - sent_s > _LATE_S else ""
            self._writes.add(host, frozenset({name}), text + late, place, is_late=bool(late))


class _Updates(Observer):
    """Notes what happens to eventual and causal maps, and which methods change the state of an actor."""

    kinds: frozenset[str] = frozenset({"get", "update", "message"})

    def __init__(self, writes: Writes, world: World, notebook: Notebook) -> None:
        self._writes, self._world, self._notebook = writes, world, notebook

    def ended(self, operation: Operation) -> None:
        host, subject = self._world.loop.environment.hostname, operation.subject
        is_message = operation.kind == "message"
        key = self._notebook.name(subject.actor.state_key) if is_message else f"{operation.name}/{subject}"
        self._writes.read(host, key)
        if operation.kind == "update" and operation.outcome != "not_applied":
            self._writes.add(host, frozenset({key}), f"update {key}", own_place())
        elif is_message and subject.wrote:
            code = inspect.unwrap(subject.method.call).__code__
            place = f"{code.co_filename}:{code.co_firstlineno} in {code.co_name}"
            self._writes.add(host, frozenset({key}), f"{operation.name} has changed {key}", place)
