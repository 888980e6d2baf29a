"""How a node or a caller runs large maps. Both use the engine directly."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from coterie.errors import Unavailable
from coterie._core.kernel import Block, Operations, Runtime
from coterie._core.kernel.clock import ClusterClock
from coterie._core.kernel.executions import PLAIN, Ask, Execution, Step
from coterie._core.ports.background import Background
from ..crdt import Delta, Dot, Entries
from ..merged.access import Access
from ..merged.changes import Mutator
from ..merged.local import Written
from ..merged.outbox import change_once
from ..merged.schema import check_declaration
from ..merged.skew import CheckedClock
from .maps import LargeMap, check_size
from .on_rows import OnRows
from .on_store import OnStore

__all__ = ["LargeMapBlock"]

_log = logging.getLogger("coterie.replication")

_CLOCK_S = 60.0


class LargeMapBlock(Block):
    """The binding of large maps. It takes the place of `Access`."""

    name = "large maps"
    has_outbox = True

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        ports = runtime.ports
        self.operations: Operations = runtime.operations
        self.clock: CheckedClock = CheckedClock(ports.clock)
        self._backend = (
            OnRows(ports.rows, ports.store, ports.entropy, self.clock.now)
            if ports.rows
            else OnStore(ports.store)
        )
        self._prefix = f"{runtime.app.name}/large/"
        self._checked: set[str] = set()
        self._turns = WeakValueDictionary[str, asyncio.Lock]()
        self._background = Background(ports.entropy.random)

    async def open(self) -> None:
        for each in self.runtime.app.declared(LargeMap).values():
            self.runtime.bindings[Access, each] = self
            self.runtime.bindings.refuse(each, each.no_transactions)

    async def prepare(self) -> None:
        try:
            for each in self.runtime.app.declared(LargeMap).values():
                await self._check(each)
            await self._backend.read(self._prefix, fresh=False)
        except Unavailable as error:  # The rest of the program need not wait for that.
            _log.warning("large maps do not work yet: %s", error)

    async def _check(self, mapping: LargeMap[Any]) -> None:
        """Before its first use: a process with other settings must not take the map for empty."""
        if mapping.name not in self._checked:
            await check_declaration(self.runtime, mapping, f"large, in {self._backend.place}", lambda: True)
            await self._follow_clock()
            if not self._checked:
                self._background.every("comparing clocks", _CLOCK_S, self._follow_clock)
            self._checked.add(mapping.name)

    async def _follow_clock(self) -> None:
        self.clock.follow(await self.runtime.bindings[ClusterClock].now())

    async def close(self) -> None:
        await self._background.stop()

    async def read(self, mapping: LargeMap[Any], key: str, *, fresh: bool) -> Entries:
        """Return the entries of a key."""
        await self._check(mapping)
        return await self._backend.read(self._prefix + key, fresh=fresh)

    async def write(self, mapping: LargeMap[Any], key: str, mutate: Mutator, *, durable: bool) -> Written:
        """Change a key."""
        return await self._write(mapping, key, mutate, PLAIN, durable=durable), None

    async def write_once(
        self,
        mapping: LargeMap[Any],
        key: str,
        mutate: Mutator,
        execution: Execution,
        ask: Ask,
        *,
        fresh: bool,
    ) -> Entries:
        """Change a key as a step of `execution`. That is always durable."""

        async def write(step: Step, mutate: Mutator) -> Entries:
            return await self._write(mapping, key, mutate, step, durable=True)

        finish = partial(self._backend.finish, self._prefix + key)
        return await change_once(execution, ask, mutate, write, finish)

    async def _write(
        self, mapping: LargeMap[Any], key: str, mutate: Mutator, step: Step, *, durable: bool
    ) -> Entries:
        await self._check(mapping)
        durable |= mapping.kind.has_counters
        async with self._turns.setdefault(key, asyncio.Lock()):
            return await self._backend.write(
                self._prefix + key, partial(_bounded, key, mutate), step, durable=durable
            )


def _bounded(key: str, mutate: Mutator, before: Entries, dot: Dot) -> tuple[Delta | None, Entries]:
    delta, after = mutate(before, dot)
    if delta is not None:
        check_size(key, before, delta, after)
    return delta, after
