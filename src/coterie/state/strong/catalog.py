"""`Catalog`: what the strong maps of a process share, and the tasks that maintain them."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Iterable
from contextlib import suppress
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, TypeVar

from ...errors import Outcome, Unavailable
from ...kernel import Runtime
from ...kernel.membership import MembershipBlock
from ...ports.background import Background, cancel_and_wait
from ...ports.context import CURRENT, Call
from ...ports.store import Commit, Store
from .fencing import unapplied
from .layout import UNIQUE, Layout, Tags

if TYPE_CHECKING:
    from .expiry import Expiry
    from .foreign_indexes import ForeignIndexes
    from .indexes import Index
    from .maps import StrongMap

__all__ = ["Catalog"]

T = TypeVar("T")

_PROBE_S = 300.0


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
        self.indexes: dict[str, Index[Any, Any]] = {
            index.path: index for each in self.maps.values() for index in each.indexes.values()
        }
        self.expiries: dict[StrongMap[Any], Expiry] = {}
        self.counts: Counter[tuple[str, ...]] = Counter()
        """For metrics, by map and event."""
        self._closed = False
        self._parts: dict[Hashable, Any] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._shared: dict[Hashable, asyncio.Task[Any]] = {}
        self._background = Background(runtime.ports.entropy.random, longest_pause_s=5.0)
        self.membership: MembershipBlock = runtime.block(MembershipBlock)
        self.layout.amend = self._amend
        self.layout.repair = lambda commit: self._foreign.repair(commit)  # noqa: PLW0108 - loads it lazily
        unique = [path + UNIQUE for path, index in self.indexes.items() if index.unique]
        runtime.indexes = (*self.indexes, *unique)
        if unique:
            runtime.control.serve("claim_terms", tuple[str, Commit], self._answer)

    @cached_property
    def _foreign(self) -> ForeignIndexes:
        from .foreign_indexes import ForeignIndexes

        return ForeignIndexes(self)

    def _amend(self, commit: Commit, tags: Tags) -> Awaitable[Commit]:
        return self._foreign.amend(commit, tags)

    async def _answer(self, question: tuple[str, Commit]) -> Commit | str:
        return await self.shared(object(), partial(self._foreign.answer, *question))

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
        if mapping not in self.expiries:
            from .expiry import Expiry

            self.expiries[mapping] = Expiry(self, mapping)
        return self.expiries[mapping]

    def run(self) -> None:
        """Start what a node does by itself."""
        for index in self.indexes.values():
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
