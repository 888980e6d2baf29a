"""`Coordinator`: the part of a view that spans partitions. It fires timers and switches versions.

One node runs it for each version. It needs no fence: each of its transactions checks what it relies on.

The highest version that any node runs takes over in three steps:

1. When it has nearly caught up, it names itself the successor. That stops the live version.
2. When it has applied exactly the events that the live version has, it becomes live.
3. It copies its results into the map, while it already applies new events.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import Any, NoReturn

from msgspec.structs import replace

from ...errors import TooLarge
from ...kernel import Runtime
from ...kernel.commits import fitting
from ...kernel.membership import MembershipBlock
from ...kernel.partitions.groups import Unit
from ...ports.context import CURRENT, Call
from ...state.strong import StrongMap, Transaction, Transactional
from ...state.strong.batches import in_batches
from ..keys import RELAY, Keys
from ..progress import read_cursor
from ..topic import BATCH_KEYS, Subscription
from .tables import CONTROL, Control, Position, read_timer, versioned
from .view import View, run_callbacks
from .windows import Activity, Window

__all__ = ["coordinator_unit"]

_log = logging.getLogger("coterie.topics")

_POLL_S = 0.5
_NEARLY = 1000
"""A standby may stop the live version when it is at most so many events behind in each partition."""
_MAX_TIMERS = 500
"""How many timers fire before the coordinator looks at the versions again."""


def coordinator_unit(runtime: Runtime, view: View) -> Unit:
    """Return the work that one of the nodes does for a version of a view."""
    return Unit(f"{_unit_prefix(view)}{view.version}", 1, lambda _owner: Coordinator(runtime, view))


def _unit_prefix(view: View) -> str:
    return f"{RELAY}/view.{view.name}."


class Coordinator:
    """Coordinates one version of a view."""

    def __init__(self, runtime: Runtime, view: View) -> None:
        self._runtime = runtime
        self._store = runtime.ports.store
        self._clock = runtime.ports.clock
        self._batch = fitting(runtime.ports.store, each=view.keys_each, reserve=BATCH_KEYS)
        self._keys = Keys(runtime.app.name)
        self._view = view
        self._tables = view.tables
        self._moved: dict[str, tuple[int, float]] = {}
        """The offset of each partition, and since when it has had it, by the monotonic clock."""

    @property
    def _partitions(self) -> dict[str, tuple[Subscription[Any], int]]:
        """The partitions that the view reads, by name. The owner of an external topic can add some."""
        return {
            f"{each.topic.name}/{partition}": (each, partition)
            for each in self._view.subscriptions
            for partition in range(each.topic.partitions)
        }

    async def run(self) -> NoReturn:
        """Work until cancelled."""
        CURRENT.set(Call(self._runtime.name, self._runtime.bindings))
        self._moved.clear()  # An outage does not count as silence.
        window = self._view.operator.window
        while True:
            control = await self._tables.control.get(CONTROL)
            if control is not None and control.oldest <= self._view.version:
                await self._switch_versions(control)
                if window is not None and await self._fire_timers(window):
                    continue
            await asyncio.sleep(_POLL_S)

    async def finish(self, within_s: float) -> None:
        """Do nothing: the next coordinator continues wherever this one stops."""

    async def _positions(self, version: int) -> dict[str, Position]:
        stored = {item.key: item.value async for item in self._tables.positions.scan(versioned(version))}
        return {name: stored.get(versioned(version, name), Position()) for name in self._partitions}

    async def _behind(self, name: str, end: int) -> int:
        """Return about how many events before the offset `end` are still to be applied; 0 only for none."""
        subscription, partition = self._partitions[name]
        entry = await self._store.get(self._keys.cursor(subscription.name, partition))
        start = 0 if entry is None else read_cursor(entry.value).committed
        return await subscription.topic.binding().count(partition, start, end)

    # Versions.

    async def _switch_versions(self, control: Control) -> None:
        """Take the next step of a takeover, if one is due."""
        version, running = self._view.version, self._running_versions()
        change = Transactional(self._change)
        if control.live == version:
            if control.successor and control.successor != max(running):  # Its nodes are gone, or outdated.
                await change(control, replace(control, successor=0))
            elif control.copying:
                await self._replace_results()
                await self._delete_versions(control.oldest)
                await change(control, replace(control, copying=False))
        elif version == max(running):
            positions = (await self._positions(control.live)).items()
            behind = max(await asyncio.gather(*(self._behind(name, each.offset) for name, each in positions)))
            if control.successor != version:
                if behind <= _NEARLY:
                    await change(control, replace(control, successor=version))
            elif behind <= 0:
                _log.info("%r takes over from version %d", self._view, control.live)
                oldest = min(version, control.live)  # The previous version stays, for a rollback.
                await change(control, Control(version, copying=True, oldest=oldest))

    def _running_versions(self) -> set[int]:
        prefix, members = _unit_prefix(self._view), self._runtime.block(MembershipBlock).members
        units = (unit for member in members for unit in member.subscriptions if unit.startswith(prefix))
        return {self._view.version, *(int(unit.removeprefix(prefix)) for unit in units)}

    async def _change(self, txn: Transaction, before: Control, after: Control) -> None:
        if await txn.get(self._tables.control, CONTROL) != before:
            return
        txn.put(self._tables.control, CONTROL, replace(after, epoch=before.epoch + 1))
        if after.live != before.live:  # Windows that the previous version has closed stay closed.
            await self._advance(txn, read_timer(await txn.get(self._tables.fired, CONTROL, ""))[0])

    async def _replace_results(self) -> None:
        """Make the map show the results of this version, and no others."""
        view = self._view

        @Transactional
        async def copy(txn: Transaction, keys: Sequence[str]) -> None:
            if (await txn.get(self._tables.control, CONTROL, Control(0))).live == view.version:
                for key, cell in (await view.load(txn, keys)).items():
                    view.show(txn, key, cell)

        if view.into is not None:
            for table, prefix in ((view.into, ""), (self._tables.cells, view.own())):
                async for keys in _batches(table, prefix, self._batch):
                    # Index records also need room in the commit.
                    await in_batches(keys, self._batch, copy)

    async def _delete_versions(self, oldest: int) -> None:
        @Transactional
        async def delete(txn: Transaction, table: StrongMap[Any], keys: Sequence[str]) -> None:
            for key in keys:
                txn.delete(table, key)

        tables = self._tables
        for table in (tables.cells, tables.timers, tables.positions, tables.watermarks):
            while keys := [item.key async for item in table.scan(limit=100) if item.key < versioned(oldest)]:
                await in_batches(keys, len(keys), partial(delete, table))

    # Event time.

    async def _fire_timers(self, window: Window) -> bool:
        """Fire the timers that the watermark has passed; return whether more may be due."""
        view = self._view
        first = await self._timers(1)
        if not first:
            return False
        due, watermark = read_timer(first[0])[0], await self._tables.watermarks.get(view.own(), 0.0)
        if watermark < due:
            watermark = await self._watermark(window, due)
            if watermark < due:
                return False
            # From this commit on, no event can set an earlier timer. So timers fire in their order.
            await Transactional(self._advance)(watermark)
        timers = [each for each in await self._timers(_MAX_TIMERS) if read_timer(each)[0] <= watermark]
        fired, size = 0, self._batch
        while fired < len(timers):
            try:
                if not await Transactional(self._fire)(timers[fired : fired + size]):
                    return False
                fired += size
            except TooLarge:
                if size == 1:
                    raise
                size //= 2
        return len(timers) == _MAX_TIMERS

    async def _timers(self, limit: int) -> list[str]:
        prefix = self._view.own()
        return [item.key.removeprefix(prefix) async for item in self._tables.timers.scan(prefix, limit=limit)]

    async def _watermark(self, window: Window, due: float) -> float:
        """Return the watermark, or any time before `due` if it has not reached that."""
        now, partitions = self._clock.monotonic(), {}
        for name, position in (await self._positions(self._view.version)).items():
            if name not in self._moved or self._moved[name][0] != position.offset:
                self._moved[name] = position.offset, now
            partitions[name] = Activity(position.newest, now - self._moved[name][1])
        if window.watermark(partitions.values()) < due:
            return 0.0
        for name, each in partitions.items():
            if each.silent_s > window.idle_s and await self._has_backlog(name):
                partitions[name] = Activity(each.newest, 0.0)
        return min(window.watermark(partitions.values()), self._clock.time() - window.late_s)

    async def _has_backlog(self, name: str) -> bool:
        """Return whether events wait in a partition or its outbox: then it is stalled, and not idle."""
        subscription, partition = self._partitions[name]
        publisher, outbox = (
            subscription.topic.binding(),
            self._keys.outbox(subscription.topic.name, partition),
        )
        if (await self._store.scan(outbox, limit=1)).entries:
            return True
        return await self._behind(name, (await publisher.log.bounds(publisher.name, partition)).next) > 0

    async def _advance(self, txn: Transaction, watermark: float) -> None:
        if watermark > await txn.get(self._tables.watermarks, self._view.own(), 0.0):
            txn.put(self._tables.watermarks, self._view.own(), watermark)

    async def _fire(self, txn: Transaction, timers: Sequence[str]) -> bool:
        """Fire timers in their order; return whether all of them could fire."""
        view, tables = self._view, self._tables
        live = (await txn.get(tables.control, CONTROL, Control(0))).live == view.version
        fired = await (txn.get(tables.fired, CONTROL, "") if live else tables.fired.get(CONTROL, ""))
        # A standby leaves the timers alone whose callbacks have not run: it may have to run them.
        allowed = [each for each in timers if live or each <= fired]
        cells = await view.load(txn, (read_timer(each)[1] for each in allowed))
        for each in allowed:
            due, key = read_timer(each)
            callbacks = view.operator.expire(cells[key], key, due)
            txn.delete(tables.timers, view.own(each))
            view.save(txn, key, cells[key])
            if live:
                view.show(txn, key, cells[key])
            if each > fired:
                txn.put(tables.fired, CONTROL, each)
                await run_callbacks(txn, callbacks)
        return len(allowed) == len(timers)


async def _batches(table: StrongMap[Any], prefix: str, size: int) -> AsyncIterator[list[str]]:
    """Yield the keys that start with `prefix`, without it."""
    keys = []
    async for item in table.scan(prefix):
        keys.append(item.key.removeprefix(prefix))
        if len(keys) == size:
            yield keys
            keys = []
    if keys:
        yield keys
