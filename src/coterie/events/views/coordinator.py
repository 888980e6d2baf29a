"""`ViewCoordinator`: the part of a view that spans partitions. It fires timers and switches versions.

One node runs it for each version. It needs no fence: each of its transactions checks what it relies on.

The highest version that any node runs takes over in three steps:

1. When it has nearly caught up, it names itself the successor. That stops the live version.
2. When it has applied exactly the events that the live version has, it becomes live.
3. It copies its results into the map, while it already applies new events.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, NoReturn, TypeAlias

from msgspec.structs import replace

from coterie import StrongMap, Transaction
from coterie._core.cluster.clock import ClusterClock
from coterie._core.cluster.membership.block import MembershipBlock
from coterie._core.effects.outages import is_cancelled, is_outage
from coterie._core.kernel.runtime import Runtime
from coterie._core.maps.batches import in_batches
from coterie._core.maps.transactions import Transactional
from coterie._core.ports.context import CURRENT
from coterie._core.ports.context import Call as NodeCall
from coterie._core.ports.log import Record
from coterie._core.telemetry.logs import unexpected
from coterie.errors import Conflict, InvalidConfiguration

from ..dead_letter_format import CALL, letter_of
from ..events import ONLY, encode
from ..keys import RELAY, TopicKeys
from ..partitions.groups import Unit
from ..positions import count_events
from ..progress import read_cursor
from ..topic import Subscription
from .operators import UserCall
from .tables import CONTROL, Control, ViewTimer, due_of, earlier, versioned
from .view import CALL_KEYS, CELL_KEYS, BaseView, room_in
from .windows import Aligned, PartitionActivity, ViewPosition, Window

__all__ = ["check_version", "coordinator_unit"]

_log = logging.getLogger("coterie.topics")

_POLL_S = 0.5
_NEARLY = 1000
"""A standby may stop the live version when it is at most so many events behind in each partition."""
_MAX_TIMERS = 500
"""How many timers fire before the coordinator looks at the versions again."""
_TIMEOUT_S = 10.0
"""How long the functions of the program may take for the timers of one commit."""
_SAMPLE_S = 5.0
"""For how long a sample of the end of a partition may be used: see `_has_backlog`."""
_CALLS_S = 5.0
"""How often it looks for calls that events have queued, or whose dead letters have been replayed."""

_Timers: TypeAlias = Sequence[tuple[str, ViewTimer]]


def coordinator_unit(runtime: Runtime, view: BaseView) -> Unit:
    """Return the work that one of the nodes does for a version of a view."""
    return Unit(f"{_unit_prefix(view)}{view.version}", 1, lambda _owner: ViewCoordinator(runtime, view))


async def check_version(runtime: Runtime, view: BaseView) -> None:
    """Raise `InvalidConfiguration` if a version cannot run here, or would replace results by worse ones."""
    window, tables = view.operator.window, view.tables
    if isinstance(window, Aligned):
        most = room_in(runtime.ports.store) // (CELL_KEYS + len(view.operator.timers(0)))
        if window.seconds > most * window.step_s:
            raise InvalidConfiguration(
                f"on this engine, an event of {view!r} can be in up to {most} windows",
                hint="raise every_s, or use a Sliding window",
            )
    live = (await tables.control.get(CONTROL, Control(view.version))).live
    async for item in tables.positions.scan(versioned(live), limit=1):
        if (was := item.value.kind) not in {"", view.operator.kind}:
            raise InvalidConfiguration(
                f"{view!r} cannot take over from {was}: calls would be lost, or made twice",
                hint="give it another name. It then handles all events that its topics keep",
            )
    for group in view.subscriptions if live != view.version else ():
        if (retention_s := await _lacks_events(view, group, live)) is not None:
            lack = f"retention has deleted events of {group.topic!r} that version {live} has counted"
            if not view.partial_rebuild and retention_s < view.operator.memory_s:
                hint = "keep the version, or pass partial_rebuild=True to replace the results all the same"
                raise InvalidConfiguration(f"{view!r} cannot be rebuilt: {lack}", hint=hint)
            _log.warning("%r is rebuilt although %s: its oldest results will be incomplete", view, lack)


async def _lacks_events(view: BaseView, group: Subscription[Any], live: int) -> float | None:
    """If `group` cannot get all events that the live version has had, return that one's retention."""
    prefix = versioned(live, f"{group.topic.name}/")
    async for item in view.tables.positions.scan(prefix):
        cursor, bounds, _ = await group.topic.binding().backlog(
            group.name, int(item.key.removeprefix(prefix))
        )
        if (cursor.committed if cursor.has_run else item.value.first) < min(bounds.first, item.value.offset):
            return item.value.retention_s
    return None


def _unit_prefix(view: BaseView) -> str:
    return f"{RELAY}/view.{view.name}."


class ViewCoordinator:
    """Coordinates one version of a view."""

    def __init__(self, runtime: Runtime, view: BaseView) -> None:
        self._runtime = runtime
        self._store = runtime.ports.store
        self._clock = runtime.ports.clock
        self._batch = room_in(runtime.ports.store) // (CELL_KEYS + 1 + CALL_KEYS * bool(view.operator.then))
        self._extra = 0
        """How many more timers than that it tries in one commit. Most need fewer keys than they may."""
        self._keys = TopicKeys(runtime.app.name)
        self._view = view
        self._tables = view.tables
        self._moved: dict[str, tuple[ViewPosition, float]] = {}
        """The position of each partition, and since when it has had it, by the monotonic clock."""
        self._calls_at = 0.0
        self._ends: dict[str, tuple[int, float]] = {}
        """Where each silent partition with a backlog ended, and when that was."""

    @property
    def _partitions(self) -> dict[str, tuple[Subscription[Any], int]]:
        """The partitions that the view reads, by name. Their number can grow."""
        return {
            f"{each.topic.name}/{partition}": (each, partition)
            for each in self._view.subscriptions
            for partition in range(each.topic.partitions)
        }

    async def run(self) -> NoReturn:
        """Work until cancelled."""
        CURRENT.set(NodeCall(self._runtime.name, self._runtime.bindings))
        self._moved.clear()  # An outage does not count as silence.
        window = self._view.operator.window
        while True:
            control = await self._tables.control.get(CONTROL)
            if control is not None and control.oldest <= self._view.version:
                await self._switch_versions(control)
                held = await self._call_apart()
                if window is not None and await self._fire_timers(window, held):
                    continue
            await asyncio.sleep(_CALLS_S if window is None and self._is_settled(control) else _POLL_S)

    def _is_settled(self, control: Control | None) -> bool:
        """Return whether this is the only version, and no call waits."""
        if control is not None and (control.live != self._view.version or control.copying):
            return False
        has_calls = control is not None and self._calls_at <= self._clock.monotonic()
        return not has_calls and self._running_versions() == {self._view.version}

    async def finish(self, within_s: float) -> None:
        """Do nothing: the next coordinator continues wherever this one stops."""

    async def _positions(self, version: int) -> dict[str, ViewPosition]:
        for each in self._view.subscriptions:  # Another node may have added partitions.
            await each.topic.binding().routing.current()
        stored = {item.key: item.value async for item in self._tables.positions.scan(versioned(version))}
        return {name: stored.get(versioned(version, name), ViewPosition()) for name in self._partitions}

    async def _behind(self, name: str, end: int) -> int:
        """Return about how many events before the offset `end` are still to be applied; 0 only for none."""
        subscription, partition = self._partitions[name]
        entry = await self._store.get(self._keys.cursor(subscription.name, partition))
        start = 0 if entry is None else read_cursor(entry.value).committed
        return count_events(start, end)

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
        units = (unit for member in members for unit in member.units if unit.startswith(prefix))
        return {self._view.version, *(int(unit.removeprefix(prefix)) for unit in units)}

    async def _change(self, txn: Transaction, before: Control, after: Control) -> None:
        if await txn.get(self._tables.control, CONTROL) != before:
            return
        txn.put(self._tables.control, CONTROL, replace(after, epoch=before.epoch + 1))
        if after.live != before.live:  # Windows that the previous version has closed stay closed.
            await self._advance(txn, due_of(await txn.get(self._tables.fired, CONTROL, "")))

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
                    # A batch of large values may not fit in one commit.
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

    async def _fire_timers(self, window: Window, held: set[str]) -> bool:
        """Fire the timers that the watermark has passed; return whether more may be due."""
        if len(held) >= _MAX_TIMERS or not (first := await self._timers(1)):
            return False
        due, watermark = due_of(first[0][0]), await self._tables.watermarks.get(self._view.own(), 0.0)
        if watermark < due:
            watermark = await self._watermark(window, due)
            if watermark < due:
                return False
            # From this commit on, no event can set an earlier timer. So timers fire in their order.
            await Transactional(self._advance)(watermark)
        timers = [each for each in await self._timers(_MAX_TIMERS) if due_of(each[0]) <= watermark]
        return await self._fire_all(timers, held) and len(timers) == _MAX_TIMERS

    async def _timers(self, limit: int) -> _Timers:
        prefix = self._view.own()
        found = self._tables.timers.scan(prefix, limit=limit)
        return [(item.key.removeprefix(prefix), item.value) async for item in found]

    async def _fire_all(self, timers: _Timers, held: set[str]) -> bool:
        """Fire timers in their order; return whether all could. The calls of one that fails are set apart."""
        while timers:
            size = self._batch + self._extra
            while isinstance(fired := await self._tried(self._fire, timers[:size], held), BaseException):
                self._extra //= 2
                if min(size, len(timers)) == 1 or isinstance(fired, TimeoutError):
                    fired = await self._fire_apart(timers[:size], held)
                    break
                size = min(size, len(timers)) // 2
            if not fired:
                return False
            if timers := timers[size:]:
                self._extra += 1
        return True

    async def _fire_apart(self, timers: _Timers, held: set[str]) -> bool:
        """Fire timers without making their calls. One that fails even so is dropped, and reported."""
        self._calls_at = 0.0
        for each in timers:
            fired = await self._tried(partial(self._fire, apart=True), [each], held)
            if isinstance(fired, BaseException):
                if is_outage(fired) or type(fired) in {Conflict, TimeoutError}:
                    raise fired
                fired = await Transactional(self._drop)(*each, repr(fired))
            if not fired:
                return False
        return True

    async def _drop(self, txn: Transaction, name: str, timer: ViewTimer, error: str) -> bool:
        txn.delete(self._tables.timers, self._view.own(name))
        txn.put(
            self._tables.calls,
            name,
            [UserCall(timer.key, (timer.event.value,) if timer.event else (), error)],
        )
        return True

    async def _call_apart(self) -> set[str]:
        """Make the calls that were set apart, or give them up. Return the keys that wait for an outage."""
        held, now = set[str](), self._clock.monotonic()
        if now < self._calls_at:
            return held
        waiting = [item async for item in self._tables.calls.scan(limit=_MAX_TIMERS)]
        self._calls_at = now if waiting else now + _CALLS_S
        for name, call in ((item.key, call) for item in waiting for call in item.value):
            if call.key in held or (error := await self._tried(self._call_first, name, None)) is True:
                continue
            if error is False or is_outage(error) or type(error) is Conflict:
                held.add(call.key)
            else:
                await Transactional(self._call_first)(name, error)
                text = "%r: a call for the key %r went to the dead letters: %r"
                _log.error(text, self._view, call.key, error, exc_info=unexpected(error))
        return held

    async def _call_first(self, txn: Transaction, name: str, error: BaseException | None) -> bool:
        """Make the first call of a timer, or give it up for `error`. Return False in a standby."""
        view, table = self._view, self._tables.calls
        if (await txn.get(self._tables.control, CONTROL, Control(0))).live != view.version:
            return False
        if calls := await txn.get(table, name):
            await (view.call(txn, calls[:1]) if error is None else self._give_up(txn, calls[0], error))
            if calls[1:]:
                txn.put(table, name, calls[1:])
            else:
                txn.delete(table, name)
        return True

    async def _give_up(self, txn: Transaction, call: UserCall, error: BaseException) -> None:
        group, now = self._view.subscriptions[0], self._clock.time()
        place = group.topic.name, group.group, 0, int(now * 1e6)  # It has no offset, and needs an id.
        # It holds no event, so it is for no subscriber of the dead letters.
        record = Record(self._view.payload_hook.encode(encode(call)), call.key)
        further = {CALL: self._view.name, ONLY: RELAY}
        letter = letter_of(record, now, place, 1, error, store=txn.draft.store, **further)
        publisher = (group.dead_letter or group.topic).binding()
        put, outbox = await publisher.stage(letter)
        txn.draft.outgoing.append((put, partial(publisher.wake, outbox)))

    async def _watermark(self, window: Window, due: float) -> float:
        """Return the watermark, or any time before `due` if it has not reached that."""
        now, partitions = self._clock.monotonic(), {}
        positions = await self._positions(self._view.version)
        paused = await self._paused(positions, window.idle_s)
        for name, position in positions.items():
            if name not in self._moved or self._moved[name][0].published != position.published:
                self._moved[name] = position, now
                self._ends.pop(name, None)
            if name not in paused and not await self._waits_for_parent(name, positions):
                partitions[name] = PartitionActivity(position, now - self._moved[name][1])
        if not partitions or window.watermark(partitions.values()) < due:
            return 0.0
        for name, each in partitions.items():
            if each.silent_s > window.idle_s and await self._has_backlog(name):
                partitions[name] = PartitionActivity(each.position, 0.0)
        real_time = await self._runtime.bindings[ClusterClock].now()
        return min(window.watermark(partitions.values()), real_time - window.late_s)

    async def _paused(self, positions: Mapping[str, ViewPosition], idle_s: float) -> set[str]:
        """Return the partitions that were idle at the time that a standby has got to in the others.

        It cannot apply their newer events before the live version has, so they must not count as stalled.
        """
        if (live := (await self._tables.control.get(CONTROL, Control(0))).live) == self._view.version:
            return set()
        limits = await self._positions(live)
        behind = {name for name, each in positions.items() if each.offset < limits.get(name, each).offset}
        reached = min((positions[name].published for name in behind), default=0.0)
        return {name for name in positions.keys() - behind if positions[name].published + idle_s < reached}

    async def _waits_for_parent(self, name: str, positions: Mapping[str, ViewPosition]) -> bool:
        """Return whether a partition was added, and its parent has yet to get to the split."""
        subscription, partition = self._partitions[name]
        routing = subscription.topic.binding().routing
        if positions[name].offset or (parent := routing.layout.parent_of(partition)) is None:
            return False
        of_parent = f"{subscription.topic.name}/{parent}"
        split = await routing.split(partition) or 0
        is_before = positions[of_parent].offset < split and await self._behind(of_parent, split) > 0
        return is_before or await self._waits_for_parent(of_parent, positions)

    async def _has_backlog(self, name: str) -> bool:
        """Return whether events wait in a partition or its outbox: then it is stalled, and not idle.

        If the view has applied none of those that were there a moment ago, and is past them, it has given all
        of them up. A source of nothing but such events holds no window open.
        """
        subscription, partition = self._partitions[name]
        publisher, now = subscription.topic.binding(), self._clock.monotonic()
        outbox = self._keys.outbox(subscription.topic.name, partition % publisher.routing.layout.base)
        is_in_outbox = bool((await self._store.scan(outbox, limit=1)).entries)
        end = (await publisher.log.bounds(publisher.name, partition)).next
        if not await self._behind(name, end):
            self._ends.pop(name, None)
            return is_in_outbox
        earlier, at = self._ends.setdefault(name, (end, now))
        if await self._behind(name, earlier):
            return True
        self._ends[name] = end, now
        position = await self._tables.positions.get(self._view.own(name), ViewPosition())
        return now - at > _SAMPLE_S or position.published != self._moved[name][0].published

    async def _advance(self, txn: Transaction, watermark: float) -> None:
        if watermark > await txn.get(self._tables.watermarks, self._view.own(), 0.0):
            txn.put(self._tables.watermarks, self._view.own(), watermark)

    async def _fire(self, txn: Transaction, timers: _Timers, held: set[str], *, apart: bool = False) -> bool:
        """Fire timers in their order; return whether all of them could fire."""
        view, tables, operator = self._view, self._tables, self._view.operator
        live = (await txn.get(tables.control, CONTROL, Control(0))).live == view.version
        fired = await (txn.get(tables.fired, CONTROL, "") if live else tables.fired.get(CONTROL, ""))
        cells = await view.load(txn, (each.key for _, each in timers))
        for name, each in timers:
            key, event, cell = each.key, each.event, cells[each.key]
            before, place = cell.result, earlier(name, operator.delay_s)
            calls = (
                operator.expire(cell, key, due_of(name)) if event is None else operator.meet(cell, key, event)
            )
            if calls and place > fired and not live:
                return False  # Nobody has made these calls, so a standby may yet have to.
            txn.delete(tables.timers, view.own(name))
            if event is None or cell.result:  # A session gets longer even if its result stays the same.
                view.save(txn, key, cell)
            if live and cell.result != before:
                view.show(txn, key, cell)
            if live and place > fired:
                txn.put(tables.fired, CONTROL, place)
                if calls and (apart or calls[0].key in held):  # Behind the earlier ones of their key.
                    held.add(calls[0].key)
                    txn.put(tables.calls, name, calls)
                else:
                    await view.call(txn, calls)
        return True

    async def _tried(
        self, transaction: Callable[..., Awaitable[bool]], *arguments: object
    ) -> bool | BaseException:
        """Run a transaction that calls the program; return its result, or its error."""
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                with self._runtime.operations.begin("fire", self._view.name):
                    return await Transactional(transaction)(*arguments)
        except BaseException as error:
            if is_cancelled() or isinstance(error, GeneratorExit | KeyboardInterrupt):
                raise
            return error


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
