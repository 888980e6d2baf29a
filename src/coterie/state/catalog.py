"""`Catalog`: which maps of a process need more than a plain write, and the tasks that maintain them.

A process reads the list of indexes from the Store once, before its first write. So it also knows the indexes
that only another version of the program declares.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Iterable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from ..background import Background, cancel_and_wait
from ..context import CURRENT, Call
from ..errors import Conflict, Outcome, Unavailable
from ..membership import Event, MembershipBlock
from ..ports.store import Check, Commit, Put, Store
from ..runtime import Attempts, Runtime
from ..runtime.reading import read_all
from .fencing import unapplied
from .layout import Layout

if TYPE_CHECKING:
    from .expiry import Expiry
    from .maps import StrongMap

__all__ = ["Catalog"]

T = TypeVar("T")

_PROBE_S = 300.0
_log = logging.getLogger("coterie.state")


class Catalog:
    """What the strong maps of one process share. It is in the `bindings`, by this type."""

    def __init__(self, runtime: Runtime, maps: Iterable[StrongMap[Any]]) -> None:
        self.runtime: Runtime = runtime
        self.layout: Layout = Layout(
            runtime.app.name, runtime.ports.store, runtime.ports.clock, runtime.ports.entropy
        )
        self.store: Store = self.layout
        self.prefix: str = f"{runtime.app.name}/index/"
        """The state of each index is stored below this, under `map/id`."""
        self.maps: dict[str, StrongMap[Any]] = {each.name: each for each in maps}
        self.indexed: set[object] = set(self.maps.values())
        """The maps that have an index. Until `load` has returned, all of them may have one."""
        self.undeclared: dict[str, list[str]] = {}
        """By map, the ids of the indexes that exist but that this program does not declare."""
        self.counts: Counter[tuple[str, ...]] = Counter()
        """For metrics, by map and event."""
        self._loaded = False
        self._closed = False
        self._parts: dict[Hashable, Any] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._shared: dict[Hashable, asyncio.Task[Any]] = {}
        self._background = Background(runtime.ports.entropy.random, longest_pause_s=5.0)
        runtime.indexes = tuple(index.path for each in self.maps.values() for index in each.indexes.values())
        self.membership: MembershipBlock = runtime.block(MembershipBlock)
        self.membership.followers.append(self._on_member)

    async def load(self) -> None:
        """Find out which indexes exist, unless that is known."""
        if not self._loaded:
            await self.shared("load", self._load)

    async def _load(self) -> None:
        for entry in await read_all(self.store, self.prefix):
            self._learn(entry.key.removeprefix(self.prefix))
        for member in self.membership.members:
            for path in member.indexes:
                self._learn(path)
        self.indexed -= {m for m in self.maps.values() if not m.indexes and m.name not in self.undeclared}
        self._loaded = True

    def _learn(self, path: str) -> bool:
        """Note that an index exists; return whether that is news."""
        name, _, id_ = path.partition("/")
        if name not in self.maps or path in self.runtime.indexes or id_ in self.undeclared.get(name, ()):
            return False
        _log.info("the index %s is not declared here; if it is obsolete, use `coterie map drop-index`", path)
        self.undeclared.setdefault(name, []).append(id_)
        self.indexed.add(self.maps[name])
        return True

    def _on_member(self, event: Event) -> None:
        for path in event.member.indexes:
            if self._loaded and self._learn(path):  # A backfill may have missed this process's last writes.
                self.spawn(f"restarting the backfill of {path}", partial(self.invalidate, path))

    async def invalidate(self, path: str) -> None:
        """Make the backfill of an index start again, if the index exists."""
        async for _ in Attempts(self.runtime.ports.entropy):
            with suppress(Conflict):
                if (entry := await self.store.get(key := self.prefix + path)) is not None:
                    await self.store.commit(Commit((Put(key, b""),), (), (Check(key, entry.version),)))
                return
        raise Conflict(f"the state of the index {path} keeps changing", hint="try again")

    def derived(self, name: str) -> str:
        """Return the prefix of the timers and index records of a map."""
        return f"{self.runtime.app.name}/derived/{name}/"

    def part(self, kind: Callable[..., T], *of: Hashable) -> T:
        """Return this process's `kind(catalog, *of)`, which the first call creates."""
        found: T | None = self._parts.get((kind, of))
        if found is None:
            found = self._parts[kind, of] = kind(self, *of)
        return found

    def expiry(self, mapping: StrongMap[Any]) -> Expiry:
        """Return what deletes the expired entries of a map."""
        from .expiry import Expiry

        return self.part(Expiry, mapping)

    def run(self) -> None:
        """Start what a node does by itself."""
        for mapping in self.maps.values():
            for index in mapping.indexes.values():
                index.records(self).start_backfill()
        if self.maps:
            self.spawn("looking for entries that expire", self._probe)

    async def _probe(self) -> None:
        """Find expiring entries that no living process has written, read or watched."""
        while True:
            await asyncio.sleep(_PROBE_S)
            for name, mapping in self.maps.items():
                with suppress(Unavailable):
                    if (await self.store.scan(f"{self.derived(name)}expiry/", limit=1)).entries:
                        self.expiry(mapping).start_sweeping()

    def spawn(self, name: str, work: Callable[[], Awaitable[object]]) -> None:
        """Run `work` in the background, unless a task of this name is running."""
        if not self._closed and (name not in self._tasks or self._tasks[name].done()):
            self._tasks[name] = self._background.run(name, partial(self._as_app, work))

    async def shared(self, key: Hashable, work: Callable[[], Awaitable[T]]) -> T:
        """Return the result of `work`. Concurrent calls with the same key share one run of it."""
        task: asyncio.Task[T] | None = self._shared.get(key)
        if task is None:
            task = self._shared[key] = asyncio.create_task(self._as_app(work))
            task.add_done_callback(lambda done: self._shared.pop(key).cancelled() or done.exception())
        await asyncio.wait((task,))
        if task.cancelled():
            raise Unavailable("the node is stopping", outcome=Outcome.NOT_APPLIED)
        return task.result()

    async def _as_app(self, work: Callable[[], Awaitable[T]]) -> T:
        """Run `work` without the deadline, the principal and the execution of the call that caused it."""
        CURRENT.set(Call(self.runtime.name, self.runtime.bindings))
        return await unapplied(work())

    async def close(self) -> None:
        """Stop all tasks."""
        self._closed = True
        await self.layout.close()
        await self._background.stop()
        await cancel_and_wait(tuple(self._shared.values()))
