"""What operators have changed about the queues at run time: pauses and limits.

All changes of an app are one entry of the Store. A node reads it before its first claim and then watches it,
so a claim costs no more than before.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import NoReturn

import msgspec

from ..codec import record_decoder
from ..errors import Conflict
from ..ports import Entropy
from ..ports.store import ABSENT, ChangeBatch, Check, Commit, Put, Store
from ..storage.contention import Attempts
from ..storage.reading import follow
from .queues import Queue, served_as
from .state import encode

_log = logging.getLogger("coterie.workflows")


class Limits(msgspec.Struct, frozen=True, omit_defaults=True):
    """Limits that replace those in the code, unless they are None. See `Queue`."""

    concurrency: int | None = None
    per_key: int | None = None
    per_node: int | None = None
    per_s: float | None = None
    per_key_per_s: float | None = None

    @classmethod
    def of(cls, queue: Queue) -> Limits:
        """Return the limits of a queue."""
        per_s = None
        if queue.rate is not None:
            per_s = queue.rate.rate
        return cls(queue.concurrency, queue.per_key, queue.per_node, per_s, queue.per_key_per_s)

    def updated(self, changes: Limits) -> Limits:
        """Return these limits with those that `changes` sets."""
        return msgspec.structs.replace(self, **msgspec.to_builtins(changes))

    def applied_to(self, queue: Queue) -> Queue:
        """Return the queue with these limits. Raises `InvalidConfiguration` if one is out of range."""
        limits = msgspec.structs.asdict(Limits.of(queue).updated(self))
        return Queue(queue.name, **limits, release_while_waiting=queue.release_while_waiting)


class Controls(msgspec.Struct, frozen=True, omit_defaults=True):
    """The stored changes. The queue `default` includes the runs without a queue."""

    all_paused: bool = False
    """Whether all queues are paused, and the schedules too."""
    paused: tuple[str, ...] = ()
    limits: Mapping[str, Limits] = {}

    def is_paused(self, queue: str) -> bool:
        """Return whether the runs of a queue, which may be empty, must not begin or continue."""
        return self.all_paused or served_as(queue) in self.paused

    def applied_to(self, queue: Queue) -> Queue:
        """Return a queue with the limits that are in force."""
        changes = self.limits.get(queue.name)
        if changes is None:
            return queue
        return changes.applied_to(queue)


_decode = record_decoder(Controls, "the controls of the queues")


class QueueControls:
    """Reads, changes and follows the `Controls` of an app."""

    def __init__(self, store: Store, entropy: Entropy, app: str) -> None:
        self.current: Controls = Controls(all_paused=True)
        """Only a node keeps this up to date. Until it has read the entry, it starts nothing."""
        self.on_change: Callable[[], None] = lambda: None
        self.schedules_may_tick: asyncio.Event = asyncio.Event()
        self._store = store
        self._entropy = entropy
        self._key = f"{app}/controls/queues"  # A watched key needs a folder: see `Store.watch`.

    async def read(self) -> Controls:
        """Return the stored controls."""
        entry = await self._store.get(self._key)
        if entry is None:
            return Controls()
        return _decode(entry.value)

    async def update(self, change: Callable[[Controls], Controls]) -> Controls:
        """Store and return `change(controls)`. No node has to be running."""
        async for _ in Attempts(self._entropy):
            entry = await self._store.get(self._key)
            controls = Controls()
            version = ABSENT
            if entry is not None:
                controls = _decode(entry.value)
                version = entry.version
            changed = change(controls)
            with suppress(Conflict):
                put = Put(self._key, encode(changed))
                await self._store.commit(Commit((put,), checks=(Check(self._key, version),)))
                return changed
        raise Conflict("cannot pause, resume or limit the queues: too many concurrent changes")

    async def load(self) -> None:
        """Set `current` for the first time, and warn if anything is paused."""
        controls = await self.read()
        self._set(controls)
        if controls.all_paused:
            _log.warning("all runs and schedules are paused; to continue, run `queues resume --all`")
        for queue in controls.paused:
            _log.warning("the queue %r is paused; to continue, run `queues resume`", queue)

    async def follow(self) -> NoReturn:
        """Keep `current` up to date."""
        await follow(self._store, self._key, self._on_changes)

    def _on_changes(self, batch: ChangeBatch) -> None:
        if batch.changes and batch.changes[-1].value is not None:
            self._set(_decode(batch.changes[-1].value))
        elif batch.changes or batch.snapshot:
            self._set(Controls())

    def _set(self, controls: Controls) -> None:
        if controls == self.current:
            return
        self.current = controls
        if controls.all_paused:
            self.schedules_may_tick.clear()
        else:
            self.schedules_may_tick.set()
        self.on_change()
