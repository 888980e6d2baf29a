"""`ViewCoordinator`: the part of a view that spans partitions. It fires timers and switches versions.

One node runs it for each version. It needs no fence: each of its transactions checks what it relies on.

The highest version that any node runs takes over in three steps:

1. When it has nearly caught up, it names itself the successor. That stops the live version.
2. When it has applied exactly the events that the live version has, it becomes live.
3. It copies its results into the map, while it already applies new events.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NoReturn

from msgspec.structs import replace

from coterie import StrongMap, Transaction
from coterie._core.cluster.clock import ClusterClock
from coterie._core.cluster.membership.block import MembershipBlock
from coterie._core.effects.outages import as_failure, is_cancelled, is_outage
from coterie._core.effects.stalls import Stall, StalledWork, stall_after
from coterie._core.kernel.runtime import Runtime
from coterie._core.maps.batches import in_batches
from coterie._core.maps.transactions import Transactional
from coterie._core.ports.context import CURRENT
from coterie._core.ports.context import Call as NodeCall
from coterie._core.ports.log import Record
from coterie._core.telemetry.logs import unexpected
from coterie.errors import Conflict, InvalidConfiguration

from ..consuming.progress import read_cursor
from ..events import ONLY, encode
from ..partitions.groups import Unit
from ..storage.dead_letter_format import CALL, Origin, build_dead_letter
from ..storage.keys import RELAY, TopicKeys
from ..storage.positions import count_events
from ..topic import Subscription
from .operators import UserCall
from .tables import CONTROL, Control, ViewTimer, due_of, earlier, versioned
from .view import CALL_KEYS, CELL_KEYS, BaseView, keys_per_commit
from .windows import Aligned, PartitionActivity, ViewPosition, Window

_log = logging.getLogger("coterie.topics")

_POLL_S = 0.5
_MAX_TAKEOVER_LAG = 1000
"""A view's new version may begin to take over once it lags by at most this many events per partition."""
_MAX_TIMERS = 500
"""How many timers fire before the coordinator checks for a version change again."""
_TIMEOUT_S = 10.0
"""The timeout for one transaction that fires timers or runs the application's callbacks."""
_SAMPLE_S = 5.0
"""How long a sampled end offset stays valid for deciding whether a partition is idle."""
_CALLS_S = 5.0
"""How often the coordinator polls for callbacks that were queued, or replayed from dead letters."""

type _Timers = Sequence[tuple[str, ViewTimer]]


def coordinator_unit(runtime: Runtime, view: BaseView) -> Unit:
    """Return the unit of work that runs the coordinator of a view's version on exactly one node."""
    return Unit(f"{_unit_prefix(view)}{view.version}", 1, lambda _owner: ViewCoordinator(runtime, view))


async def check_version(runtime: Runtime, view: BaseView) -> None:
    """Raise `InvalidConfiguration` if this version of a view cannot be deployed.

    Its windows may exceed the engine's commit size, it may be of another kind than the live version, or
    retention may have deleted events that its rebuild needs.
    """
    window = view._operator.window
    tables = view._tables
    if isinstance(window, Aligned):
        most = keys_per_commit(runtime.ports.store) // (CELL_KEYS + len(view._operator.timers(0)))
        if window.seconds > most * window.step_s:
            raise InvalidConfiguration(
                f"on this engine, an event of {view!r} can be in up to {most} windows",
                hint="raise every_s, or use a Sliding window",
            )
    live = (await tables.control.get(CONTROL, Control(view.version))).live
    async for item in tables.positions.scan(versioned(live), limit=1):
        was = item.value.kind
        if was not in {"", view._operator.kind}:
            raise InvalidConfiguration(
                f"{view!r} cannot take over from {was}: its callbacks would be skipped, or run twice",
                hint="give the view a new name, so that it handles all retained events of its topics",
            )
    if live == view.version:
        return
    for group in view._subscriptions:
        retention_s = await _lacks_events(view, group, live)
        if retention_s is not None:
            lack = f"retention has deleted events of {group.topic!r} that version {live} has counted"
            if not view.partial_rebuild and retention_s < view._operator.history_s:
                hint = "keep the version, or pass partial_rebuild=True to replace the results anyway"
                raise InvalidConfiguration(f"{view!r} cannot be rebuilt: {lack}", hint=hint)
            _log.warning("%r is rebuilt although %s: its oldest results will be incomplete", view, lack)


async def _lacks_events(view: BaseView, group: Subscription[Any], live: int) -> float | None:
    """Check whether retention has deleted events that the live version applied and `group` still needs.

    If so, return the retention in seconds that the live version declared. Otherwise return None.
    """
    prefix = versioned(live, f"{group.topic.name}/")
    async for item in view._tables.positions.scan(prefix):
        cursor, bounds, _ = await group.topic._binding().backlog(
            group.name, int(item.key.removeprefix(prefix))
        )
        needed = cursor.committed if cursor.has_run else item.value.first
        if needed < min(bounds.first, item.value.offset):
            return item.value.retention_s
    return None


def _unit_prefix(view: BaseView) -> str:
    return f"{RELAY}/view.{view.name}."


class ViewCoordinator:
    """Fires the timers of one version of a view, retries its callbacks, and carries out its takeover."""

    def __init__(self, runtime: Runtime, view: BaseView) -> None:
        self._runtime = runtime
        self._store = runtime.ports.store
        self._clock = runtime.ports.clock
        keys_per_timer = CELL_KEYS + 1
        if view._operator.then:
            keys_per_timer += CALL_KEYS
        self._batch = keys_per_commit(runtime.ports.store) // keys_per_timer
        self._extra = 0
        """How many timers beyond `_batch` to try per commit. Most timers use fewer keys than estimated."""
        self._keys = TopicKeys(runtime.app.name)
        self._view = view
        self._tables = view._tables
        self._stall: Stall | None = None
        """What the deferred callbacks wait for."""
        self._moved: dict[str, tuple[ViewPosition, float]] = {}
        """The view's position in each partition, and the monotonic time at which it last advanced."""
        self._calls_at = 0.0
        self._ends: dict[str, tuple[int, float]] = {}
        """For each inactive partition with a backlog: a sample of its end offset, and the sample's time."""

    @property
    def _partitions(self) -> dict[str, tuple[Subscription[Any], int]]:
        """The partitions that the view reads, by name. Their number can grow."""
        return {
            f"{each.topic.name}/{partition}": (each, partition)
            for each in self._view._subscriptions
            for partition in range(each.topic.partitions)
        }

    async def run(self) -> NoReturn:
        """Switch versions, run deferred callbacks and fire timers, until cancelled."""
        CURRENT.set(NodeCall(self._runtime.name, self._runtime.bindings))
        self._moved.clear()  # The duration of an outage must not count as idle time.
        window = self._view._operator.window
        while True:
            control = await self._tables.control.get(CONTROL)
            if control is not None and control.oldest <= self._view.version:
                await self._switch_versions(control)
                held = await self._run_deferred_calls()
                if window is not None and await self._fire_timers(window, held):
                    continue
            await asyncio.sleep(_CALLS_S if window is None and self._is_settled(control) else _POLL_S)

    def _is_settled(self, control: Control | None) -> bool:
        """Return whether this is the view's only running version, and no deferred callback is due."""
        if control is not None and (control.live != self._view.version or control.copying):
            return False
        has_calls = control is not None and self._calls_at <= self._clock.monotonic()
        return not has_calls and self._running_versions() == {self._view.version}

    async def finish(self, within_s: float) -> None:
        """Do nothing: the next coordinator continues wherever this one stops."""

    async def _positions(self, version: int) -> dict[str, ViewPosition]:
        for each in self._view._subscriptions:  # Another node may have added partitions.
            await each.topic._binding().locate()
            await each.topic._binding().routing.current()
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
        """Take the next step in replacing the view's live version with the newest one, if a step is due."""
        version = self._view.version
        running = self._running_versions()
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
                if behind <= _MAX_TAKEOVER_LAG:
                    await change(control, replace(control, successor=version))
            elif behind <= 0:
                _log.info("%r has caught up, and is replacing version %d", self._view, control.live)
                oldest = min(version, control.live)  # The previous version stays, for a rollback.
                await change(control, Control(version, copying=True, oldest=oldest))

    def _running_versions(self) -> set[int]:
        prefix = _unit_prefix(self._view)
        members = self._runtime.block(MembershipBlock).members
        versions = {self._view.version}
        for member in members:
            versions.update(
                int(unit.removeprefix(prefix)) for unit in member.units if unit.startswith(prefix)
            )
        return versions

    async def _change(self, txn: Transaction, before: Control, after: Control) -> None:
        if await txn.get(self._tables.control, CONTROL) != before:
            return
        txn.put(self._tables.control, CONTROL, replace(after, epoch=before.epoch + 1))
        if after.live != before.live:  # Windows that the previous version has closed stay closed.
            await self._advance(txn, due_of(await txn.get(self._tables.fired, CONTROL, "")))

    async def _replace_results(self) -> None:
        """Overwrite the view's output map with this version's results, and delete all other entries."""
        view = self._view

        @Transactional
        async def copy(txn: Transaction, keys: Sequence[str]) -> None:
            if (await txn.get(self._tables.control, CONTROL, Control(0))).live == view.version:
                for key, cell in (await view._load(txn, keys)).items():
                    view._write_result(txn, key, cell)

        if view.into is not None:
            for table, prefix in ((view.into, ""), (self._tables.cells, view._own())):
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
        if len(held) >= _MAX_TIMERS:
            return False
        first = await self._timers(1)
        if not first:
            return False
        due = due_of(first[0][0])
        watermark = await self._tables.watermarks.get(self._view._own(), 0.0)
        if watermark < due:
            watermark = await self._watermark(window, due)
            if watermark < due:
                return False
            # From this commit on, no event can set an earlier timer. So timers fire in their order.
            await Transactional(self._advance)(watermark)
        timers = [each for each in await self._timers(_MAX_TIMERS) if due_of(each[0]) <= watermark]
        return await self._fire_all(timers, held) and len(timers) == _MAX_TIMERS

    async def _timers(self, limit: int) -> _Timers:
        prefix = self._view._own()
        found = self._tables.timers.scan(prefix, limit=limit)
        return [(item.key.removeprefix(prefix), item.value) async for item in found]

    async def _fire_all(self, timers: _Timers, held: set[str]) -> bool:
        """Fire timers in order, in batches, and return whether all fired. Failing callbacks are deferred."""
        while timers:
            size = self._batch + self._extra
            while True:
                fired = await self._try_transaction(self._fire, timers[:size], held)
                if not isinstance(fired, BaseException):
                    break
                self._extra //= 2
                if min(size, len(timers)) == 1 or isinstance(fired, TimeoutError):
                    fired = await self._fire_and_defer(timers[:size], held)
                    break
                size = min(size, len(timers)) // 2
            if not fired:
                return False
            timers = timers[size:]
            if timers:
                self._extra += 1
        return True

    async def _fire_and_defer(self, timers: _Timers, held: set[str]) -> bool:
        """Fire timers, and store their callbacks for later. A timer that still fails is dead-lettered."""
        self._calls_at = 0.0
        for each in timers:
            fired = await self._try_transaction(partial(self._fire, defer=True), [each], held)
            if isinstance(fired, BaseException):
                if is_outage(fired) or type(fired) in {Conflict, TimeoutError}:
                    raise fired
                fired = await Transactional(self._drop)(*each, repr(fired))
            if not fired:
                return False
        return True

    async def _drop(self, txn: Transaction, name: str, timer: ViewTimer, error: str) -> bool:
        txn.delete(self._tables.timers, self._view._own(name))
        txn.put(
            self._tables.calls,
            name,
            [UserCall(timer.key, (timer.event.value,) if timer.event else (), error)],
        )
        return True

    async def _run_deferred_calls(self) -> set[str]:
        """Run the deferred callbacks, and dead-letter those that fail. Return the keys that stay blocked."""
        held = set[str]()
        now = self._clock.monotonic()
        if now < self._calls_at:
            return held
        waiting = [item async for item in self._tables.calls.scan(limit=_MAX_TIMERS)]
        self._calls_at = now if waiting else now + _CALLS_S
        for item in waiting:
            for call in item.value:
                if call.key in held:
                    continue
                outcome = await self._try_transaction(self._call_first, item.key, None)
                if outcome is True:
                    continue
                if outcome is False or is_outage(outcome) or type(outcome) is Conflict:
                    held.add(call.key)
                    if isinstance(outcome, BaseException):
                        self._stall = stall_after(self._stall, outcome, self._clock.time())
                else:
                    await Transactional(self._call_first)(item.key, outcome)
                    text = "%r: a call for the key %r went to the dead letters: %r"
                    _log.error(text, self._view, call.key, outcome, exc_info=unexpected(outcome))
        if not held:
            self._stall = None
        return held

    def stalled(self) -> Iterator[StalledWork]:
        """Yield the view if its callbacks wait for an outage to end."""
        if self._stall is not None:
            yield StalledWork(f"the view {self._view.name}", self._stall, ("logs", "errors", "TARGET"))

    async def _call_first(self, txn: Transaction, name: str, error: BaseException | None) -> bool:
        """Run and remove the next view callback in the stored queue `name`. With `error`, dead-letter it.

        Returns False, and does nothing, if this version of the view is not live.
        """
        view = self._view
        table = self._tables.calls
        if (await txn.get(self._tables.control, CONTROL, Control(0))).live != view.version:
            return False
        calls = await txn.get(table, name)
        if calls:
            if error is None:
                await view._call(txn, calls[:1])
            else:
                await self._give_up(txn, calls[0], error)
            if calls[1:]:
                txn.put(table, name, calls[1:])
            else:
                txn.delete(table, name)
        return True

    async def _give_up(self, txn: Transaction, call: UserCall, error: BaseException) -> None:
        group = self._view._subscriptions[0]
        now = self._clock.time()
        # A callback has no offset, so the time serves as the id of its dead letter.
        origin = Origin(group.topic.name, group.group, 0, int(now * 1e6))
        record = Record(self._view._payload_hook.encode(encode(call)), call.key)
        # The letter holds no event, so `ONLY` hides it from the subscribers of the dead letters.
        further = {CALL: self._view.name, ONLY: RELAY}
        letter = build_dead_letter(
            record, now, origin, 1, error, store=txn.draft.store, hook=self._view._payload_hook, **further
        )
        publisher = (group.dead_letter or group.topic)._binding()
        put, outbox = await publisher.stage(letter)
        txn.draft.outgoing.append((put, partial(publisher.wake, outbox)))

    async def _watermark(self, window: Window, due: float) -> float:
        """Compute the view's watermark. If it is clearly before `due`, return 0 to save further reads."""
        now = self._clock.monotonic()
        partitions = {}
        positions = await self._positions(self._view.version)
        paused = await self._paused(positions, window.idle_s)
        for name, position in positions.items():
            if name not in self._moved or self._moved[name][0].published != position.published:
                self._moved[name] = position, now
                self._ends.pop(name, None)
            if name not in paused and not await self._waits_for_parent(name, positions):
                partitions[name] = PartitionActivity(position, now - self._moved[name][1])
        if not partitions or window._watermark(partitions.values()) < due:
            return 0.0
        for name, each in partitions.items():
            if each.silent_s > window.idle_s and await self._has_backlog(name):
                partitions[name] = PartitionActivity(each.position, 0.0)
        real_time = await self._runtime.bindings[ClusterClock].now()
        return min(window._watermark(partitions.values()), real_time - window.late_s)

    async def _paused(self, positions: Mapping[str, ViewPosition], idle_s: float) -> set[str]:
        """Return the partitions that a standby version of the view leaves out of its watermark.

        These were idle at the time that the standby has reached in the other partitions. A standby may not
        apply their newer events before the live version does, so they must not count as stalled.
        """
        live = (await self._tables.control.get(CONTROL, Control(0))).live
        if live == self._view.version:
            return set()
        limits = await self._positions(live)
        behind = {name for name, each in positions.items() if each.offset < limits.get(name, each).offset}
        reached = min((positions[name].published for name in behind), default=0.0)
        return {name for name in positions.keys() - behind if positions[name].published + idle_s < reached}

    async def _waits_for_parent(self, name: str, positions: Mapping[str, ViewPosition]) -> bool:
        """Return whether a newly split partition is waiting for the view to catch up in its parent."""
        subscription, partition = self._partitions[name]
        routing = subscription.topic._binding().routing
        if positions[name].offset:
            return False
        parent = routing.layout.parent_of(partition)
        if parent is None:
            return False
        of_parent = f"{subscription.topic.name}/{parent}"
        split = await routing.split(partition) or 0
        is_before = positions[of_parent].offset < split and await self._behind(of_parent, split) > 0
        return is_before or await self._waits_for_parent(of_parent, positions)

    async def _has_backlog(self, name: str) -> bool:
        """Return whether events wait in a partition or its outbox, so that it is stalled rather than idle.

        A partition whose recent events all became dead letters counts as idle, and so holds no window open.
        """
        subscription, partition = self._partitions[name]
        publisher = subscription.topic._binding()
        now = self._clock.monotonic()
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
        position = await self._tables.positions.get(self._view._own(name), ViewPosition())
        return now - at > _SAMPLE_S or position.published != self._moved[name][0].published

    async def _advance(self, txn: Transaction, watermark: float) -> None:
        if watermark > await txn.get(self._tables.watermarks, self._view._own(), 0.0):
            txn.put(self._tables.watermarks, self._view._own(), watermark)

    async def _fire(self, txn: Transaction, timers: _Timers, held: set[str], *, defer: bool = False) -> bool:
        """Fire timers in their order; return whether all of them could fire."""
        view = self._view
        tables = self._tables
        operator = self._view._operator
        live = (await txn.get(tables.control, CONTROL, Control(0))).live == view.version
        if live:
            fired = await txn.get(tables.fired, CONTROL, "")
        else:
            fired = await tables.fired.get(CONTROL, "")
        cells = await view._load(txn, (each.key for _, each in timers))
        for name, each in timers:
            key = each.key
            event = each.event
            cell = cells[each.key]
            before = cell.result
            place = earlier(name, operator.delay_s)
            if event is None:
                calls = operator.expire(cell, key, due_of(name))
            else:
                calls = operator.apply_delayed(cell, key, event)
            if calls and place > fired and not live:
                return False  # No version has run these callbacks, so this one may have to once it is live.
            txn.delete(tables.timers, view._own(name))
            if event is None or cell.result:  # A session gets longer even if its result stays the same.
                view._save(txn, key, cell)
            if live and cell.result != before:
                view._write_result(txn, key, cell)
            if live and place > fired:
                txn.put(tables.fired, CONTROL, place)
                if calls and (defer or calls[0].key in held):  # Keep the order of a key's callbacks.
                    held.add(calls[0].key)
                    txn.put(tables.calls, name, calls)
                else:
                    await view._call(txn, calls)
        return True

    async def _try_transaction(
        self, transaction: Callable[..., Awaitable[bool]], *arguments: object
    ) -> bool | BaseException:
        """Run a transaction that calls application code, with a timeout. Return its result or its error."""
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                with self._runtime.operations.begin("fire", self._view.name):
                    return await Transactional(transaction)(*arguments)
        except BaseException as error:
            failure = as_failure(error)
            if is_cancelled() or isinstance(failure, (GeneratorExit, KeyboardInterrupt)):
                raise
            return failure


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
