"""Applies events to the state of one version of a view or a join.

The state of one key is called a cell. Each version is a consumer group with its own state. Only the live
version writes the map and runs callbacks. The other versions are standbys, which never overtake the live one.
So when a standby takes over, the callbacks have run for exactly the events that it has applied.
"""

import asyncio
import inspect
import logging
import math
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from coterie import Retry, StrongMap, Transaction
from coterie._core.codec.payloads import PayloadHook
from coterie._core.effects.outages import is_outage
from coterie._core.effects.steps import within_scope
from coterie._core.kernel.declarations import checked_name
from coterie._core.maps.batches import read_many
from coterie._core.maps.binding import binding_of
from coterie._core.ports.log import Record, Stored
from coterie._core.ports.store import Put, Store
from coterie._core.storage.commits import EXECUTION_KEYS, items_per_commit
from coterie.errors import InvalidArgument, InvalidConfiguration, Outcome, Unavailable

from ..consuming.handling import EventRange, SplitBatch
from ..definition import check_plain_functions
from ..events import ONLY, encode, header, offset_of, time_of
from ..topic import Subscription
from .operators import Cell, Input, JoinOperator, Operator, SlidingJoin, UserCall
from .tables import (
    CONTROL,
    QUEUE,
    Control,
    ViewTables,
    ViewTimer,
    due_of,
    read_cell,
    timer,
    timer_of_event,
    versioned,
)
from .windows import Buffering, LateEvent, ViewPosition, timestamp

_log = logging.getLogger("coterie.topics")

_POLL_S = 0.25
_POLLS = 20
"""How many times a blocked batch polls before the consumer logs the wait and retries it."""
_MAX_VERSIONS = 999_999
_MAX_EVENTS = 1000
_MAX_QUEUES = 100
"""How many keys may have a queue of callbacks that an outage has delayed."""
_MAX_QUEUE_BYTES = 256_000
_CALL_BYTES = 256
"""The fixed overhead that each queued callback counts toward `_MAX_QUEUE_BYTES`."""
_GROUP = "view-"
_RESERVED_KEYS = EXECUTION_KEYS + 10
"""The keys of a commit that are reserved for a batch's own bookkeeping, such as its position."""
CELL_KEYS = 3
"""How many Store keys a commit needs per view key: a check and a write of its state, and a map write."""
CALL_KEYS = 3
"""The keys of a commit that one user callback is expected to use. A batch that needs more is split."""


def keys_per_commit(store: Store) -> int:
    """Return how many keys of a commit a view can use for its events or its timers."""
    return items_per_commit(store, reserve=_RESERVED_KEYS)


def is_group_of_view(group: str) -> bool:
    """Return whether a consumer group applies events to a view."""
    return group.startswith(_GROUP)


class ViewStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of one version of a view."""

    live_version: int
    """The version that writes the map and runs the callbacks; 0 before the first event."""
    ready: bool
    """Whether this version is live, and the map holds no results from another version."""
    lag: int
    """The approximate number of events that this version has not applied yet."""
    watermark: datetime | None
    """The event time up to which windows have closed, or None if no window has closed."""


class _Part(NamedTuple):
    """The events of a batch that are applied together to the state (cell) of one key."""

    key: str
    time: float
    events: list[Input]
    timers: list[str]
    """The timers that these events need and that no earlier part of the batch sets."""


class BaseView:
    """The implementation of `View` and `Join`, without the constructors. Nodes run it automatically."""

    def __init__(
        self,
        name: str,
        operator: Operator,
        into: StrongMap[Any] | None,
        version: int,
        *,
        partial_rebuild: bool,
        payload_hook: PayloadHook,
    ) -> None:
        if type(version) is not int or not 1 <= version <= _MAX_VERSIONS:
            raise InvalidConfiguration(
                f"the version of a view must be between 1 and {_MAX_VERSIONS}, got {version!r}"
            )
        for topic, key, at in operator.sources:
            check_plain_functions(f"the view {name!r}", key=key, at=at)
            if key is None and not topic._has_keys:
                raise InvalidConfiguration(
                    f"the view {name!r} needs a key, and {topic!r} has none",
                    hint="pass key=lambda event: ...",
                )
            if at is not None and operator.window is None:
                raise InvalidConfiguration(
                    f"the view {name!r} has at= but no window", hint="pass window=, too"
                )
        self.name: str = checked_name("a view", name)
        """The name under which it is declared."""
        self.version: int = version
        """The version of the computation."""
        self._operator: Operator = operator
        self.into: StrongMap[Any] | None = into
        """The map that holds the results. A join has none."""
        self._payload_hook: PayloadHook = payload_hook
        self._tables: ViewTables = ViewTables(name, payload_hook)
        self.partial_rebuild: bool = partial_rebuild
        self._subscriptions: tuple[Subscription[Any], ...] = tuple(
            Subscription(
                source.topic,
                group=f"{_GROUP}{name}-v{version}",
                handler=partial(self._apply, index),
                gives="range",
                most=_MAX_EVENTS,
                retry=Retry(attempts=1),  # A fold is a pure function, so a retry would fail again.
                start="earliest",
            )
            for index, source in enumerate(operator.sources)
        )

    def __repr__(self) -> str:
        return f"<view {self.name}, version {self.version}>"

    async def status(self) -> ViewStatus:
        """Return the progress of this version. Raises `Unavailable` if the engine is unreachable."""
        control = await self._tables.control.get(CONTROL, Control(0))
        watermark = await self._tables.watermarks.get(self._own())
        return ViewStatus(
            live_version=control.live,
            ready=control.live in {0, self.version} and not control.copying,
            lag=sum([await each.lag() for each in self._subscriptions]),
            watermark=datetime.fromtimestamp(watermark, UTC) if watermark else None,
        )

    def _own(self, key: str = "") -> str:
        """Return `key` with the prefix of this version's state."""
        return versioned(self.version, key)

    async def _load(self, txn: Transaction, keys: Iterable[str]) -> dict[str, Cell]:
        """Read the stored state (cell) of each key, concurrently."""
        distinct = [*dict.fromkeys(keys)]
        table = self._tables.cells
        cells = await read_many(txn.draft.store, distinct, lambda key: txn.get(table, self._own(key)))
        return dict(zip(distinct, map(read_cell, cells), strict=True))

    def _save(self, txn: Transaction, key: str, cell: Cell) -> None:
        """Write the state (cell) of a key, or delete it if it is empty."""
        if cell.result or cell.events or cell.settled:
            txn.put(self._tables.cells, self._own(key), encode(cell))
        else:
            txn.delete(self._tables.cells, self._own(key))

    def _write_result(self, txn: Transaction, key: str, cell: Cell) -> None:
        """Write a cell's result to the view's map, or delete the key if the cell has no result."""
        if self.into is None:
            return
        if cell.result:
            txn.put(self.into, key, self.into._codec.decode(cell.result))
        else:
            txn.delete(self.into, key)

    async def _call(self, txn: Transaction, calls: Iterable[UserCall]) -> None:
        """Run the application's callbacks, which may be `async`."""
        for each in calls:
            if each.error:
                raise InvalidArgument(
                    f"a timer of the key {each.key!r} was dropped because of {each.error}",
                    hint="drop the dead letter",
                )
            result = self._operator.run(txn, each)
            if inspect.isawaitable(result):
                await result

    def _retried(self, letter: Record) -> Put:
        """Return the write that queues a dead-lettered callback for another attempt."""
        calls = self._tables.calls
        call = msgspec.msgpack.decode(self._payload_hook.decode(letter.value), type=UserCall)
        return Put(binding_of(calls).prefix + timer(0, header(letter, "offset")), calls._encode([call]))

    async def _apply(self, source: int, batch: EventRange, txn: Transaction) -> None:
        """Apply consecutive events of one partition."""
        operator = self._operator
        tables = self._tables
        events = batch.events
        partition = f"{operator.sources[source].topic.name}/{batch.partition}"
        live = await self._wait_until_allowed(txn, partition, events)
        watermark = await txn.get(tables.watermarks, self._own(), 0.0) if operator.window else 0.0
        inputs, parts = self._plan(source, batch, watermark, keys_per_commit(txn.draft.store))
        cells = await self._load(txn, (part.key for part in parts))
        # Check for queues after reading the cells. Queueing a call also changes its cell, so the commit
        # conflicts if this check misses a new queue.
        has_queues = live and operator.calls_per_event and await self._count_queues(1) > 0
        stop = math.inf
        max_bytes = txn.draft.store.guarantees.max_value_bytes
        if not live and isinstance(operator, JoinOperator):
            # A standby must not fire timers whose callbacks have not run yet.
            stop = due_of(await tables.fired.get(CONTROL, "")) + operator.delay_s
        for done, (key, time, added, timers) in enumerate(parts):
            cell = cells[key]
            # Only buffers can fill up, and their parts hold a single event each.
            if operator.is_ahead(cell, added[0], max_bytes, stop):
                if done:
                    raise SplitBatch(done)
                raise await self._wait_for_room(partition, key, batch, added[0], max_bytes)
            if isinstance(operator.window, Buffering) or not cell.result:
                for name in timers:
                    txn.put(tables.timers, self._own(name), ViewTimer(key))
            calls = operator.add(cell, added, time)
            if calls and live:
                self._write_result(txn, key, cell)
                queue = await self._queue_of(txn, key) if has_queues else None
                if queue is None:
                    await self._call_now(txn, calls, len(events))
                elif not self._enqueue(txn, queue, calls):
                    full = (
                        f"{self!r} is blocked: too many calls for the key {key!r} are waiting for an "
                        "outage to end"
                    )
                    raise SplitBatch(done) if done else Unavailable(full, outcome=Outcome.NOT_APPLIED)
        if not live:
            await self._copy_matches(txn, cells)
        self._save_all(txn, cells, live=live)
        await self._advance_position(txn, partition, batch, inputs, in_timers=not parts)

    def _save_all(self, txn: Transaction, cells: dict[str, Cell], *, live: bool) -> None:
        for key, cell in cells.items():
            self._save(txn, key, cell)
            if live:
                self._write_result(txn, key, cell)

    async def _copy_matches(self, txn: Transaction, cells: dict[str, Cell]) -> None:
        """In a standby version of a join, copy which buffered events have matched from the live version."""
        if isinstance(self._operator, SlidingJoin):
            live = (await txn.get(self._tables.control, CONTROL, Control(0))).live
            table = self._tables.cells
            # Read outside the transaction, because the live cells change constantly and would cause
            # conflicts.
            stored = await asyncio.gather(*(table.get(versioned(live, key)) for key in cells))
            for ours, theirs in zip(cells.values(), stored, strict=True):
                self._operator.follow(ours, read_cell(theirs))

    async def _advance_position(
        self,
        txn: Transaction,
        partition: str,
        batch: EventRange,
        inputs: Sequence[Input],
        *,
        in_timers: bool,
    ) -> None:
        """Advance the partition's position past the events.

        With `in_timers`, the events belong to no cell yet, and are stored in timers until they do.
        """
        operator = self._operator
        tables = self._tables
        events = batch.events
        position = await txn.get(tables.positions, self._own(partition), ViewPosition(offset_of(events[0])))
        if operator.window is not None:
            for event, stored in zip(inputs, events, strict=True):
                position = operator.window._seen(position, event.time, event.published)
                if in_timers:
                    name = timer_of_event(event.time, batch.partition, offset_of(stored))
                    txn.put(tables.timers, self._own(name), ViewTimer(event.key, operator.buffered(event)))
                    for due in operator.closes(event.time):
                        txn.put(tables.timers, self._own(timer(due, event.key)), ViewTimer(event.key))
        retention_s = operator.sources[inputs[0].source].topic.retention_s
        if events[-1].offset >= 0:  # A replay from the Store has no place in the partition.
            position = replace(position, offset=events[-1].offset + 1)
        position = replace(position, retention_s=retention_s, kind=operator.kind)
        txn.put(tables.positions, self._own(partition), position)

    async def _queue_of(self, txn: Transaction, key: str) -> list[UserCall] | None:
        return await txn.get(self._tables.calls, QUEUE + key)

    async def _count_queues(self, most: int) -> int:
        return len([each async for each in self._tables.calls.scan(QUEUE, limit=most)])

    async def _call_now(self, txn: Transaction, calls: Sequence[UserCall], events: int) -> None:
        """Run an event's callbacks now. On an outage, create a queue for their key and restart the batch."""
        try:
            await self._call(txn, calls)
        except Exception as error:
            if not is_outage(error) or await self._count_queues(_MAX_QUEUES) == _MAX_QUEUES:
                raise
            with within_scope(None):
                await self._tables.calls.update(QUEUE + calls[0].key, list, default=[])
            _log.warning(
                "%r: the calls for the key %r are waiting for an outage to end: %r", self, calls[0].key, error
            )
            raise SplitBatch(events) from None

    def _enqueue(self, txn: Transaction, queue: list[UserCall], calls: Sequence[UserCall]) -> bool:
        """Queue callbacks for the coordinator, and return whether the queue had room.

        A queue that has filled up accepts nothing until it is empty again.
        """
        load = queue[-1].load if queue else 0
        load += sum(_CALL_BYTES + len(encode(each)) for each in calls)
        has_room = not queue or load <= _MAX_QUEUE_BYTES
        if has_room:
            txn.put(
                self._tables.calls,
                QUEUE + calls[0].key,
                [*queue, *(replace(each, load=load) for each in calls)],
            )
        return has_room

    async def _wait_for_room(
        self, partition: str, key: str, batch: EventRange, event: Input, max_bytes: int
    ) -> Exception:
        """Wait for room in a key's full buffer, which frees up as the other inputs and timers catch up.

        Returns the exception to raise: `SplitBatch` to retry at once, or `Unavailable` after a timeout.
        """
        tables = self._tables
        window = self._operator.window
        assert window is not None  # noqa: S101 - it has a buffer

        def seen(position: ViewPosition) -> ViewPosition:
            return window._seen(position, event.time, event.published)

        # The watermark must reflect this input's progress, even though the event is not applied yet.
        with within_scope(None):
            await tables.positions.update(
                self._own(partition), seen, default=ViewPosition(offset_of(batch.events[0]))
            )
            for _ in range(_POLLS):
                await asyncio.sleep(_POLL_S)
                cell = read_cell(await tables.cells.get(self._own(key)))
                if not self._operator.is_ahead(cell, event, max_bytes):
                    return SplitBatch(len(batch.events))
        return Unavailable(
            f"{self!r} is ahead in {partition}, and is waiting for its other inputs",
            outcome=Outcome.NOT_APPLIED,
        )

    def _plan(
        self, source: int, batch: EventRange, watermark: float, room: int
    ) -> tuple[list[Input], list[_Part]]:
        """Convert a batch of events to `Input`s, and group them by the key state (cell) that they update.

        Raises `SplitBatch` if the batch needs more keys than one commit allows.
        """
        operator = self._operator
        inputs = list[Input]()
        known = set[str]()
        timers = set[str]()
        one_by_one = operator.calls_per_event or isinstance(operator.window, Buffering)
        parts: dict[object, _Part] = {}
        for stored, value in zip(batch.events, batch.values, strict=True):
            try:
                event = self._input(source, stored, value, watermark)
            except Exception:
                if len(batch.events) > 1:  # Isolate the bad event, so that only it becomes a dead letter.
                    raise SplitBatch(len(inputs) or 1) from None
                raise
            cells = operator.cells(event)
            if operator.calls_per_event:
                room -= CALL_KEYS
            if not cells:
                room -= 1 + len(operator.closes(0))
            for key, time in cells:
                if one_by_one or key not in parts:
                    new = sorted({timer(due, key) for due in operator.timers(time)} - timers)
                    parts[len(parts) if one_by_one else key] = _Part(key, time, [event], new)
                    room -= len(new)
                    if key not in known:
                        room -= CELL_KEYS
                    timers.update(new)
                    known.add(key)
                else:
                    parts[key].events.append(event)
            if room < 0 and inputs:
                raise SplitBatch(len(inputs), is_usual=True)
            inputs.append(event)
        return inputs, [*parts.values()]

    async def _wait_until_allowed(self, txn: Transaction, partition: str, events: Sequence[Stored]) -> bool:
        """Wait until this version of the view may apply the events, and return whether it is the live one."""
        control = await txn.get(self._tables.control, CONTROL)
        if control is None:
            control = Control(self.version)
            txn.put(self._tables.control, CONTROL, control)
        if control.live == self.version and not control.successor:
            return True
        # Read outside the transaction: the live version's position advances constantly, and would cause
        # conflicts.
        for _ in range(_POLLS):
            if control.oldest <= self.version != control.live:
                position = await self._tables.positions.get(
                    versioned(control.live, partition), ViewPosition()
                )
                limit = position.offset
                if events[-1].offset < limit:
                    return False
                if events[0].offset < limit:
                    raise SplitBatch(sum(each.offset < limit for each in events))
            await asyncio.sleep(_POLL_S)
            if await self._tables.control.get(CONTROL) != control:
                break
        why = "waits for a takeover"
        if self.version < control.oldest:
            why = f"is retired; to go back to it, deploy it with a version above {control.live}"
        raise Unavailable(f"{self!r} {why}", outcome=Outcome.NOT_APPLIED)

    def _input(self, source: int, stored: Stored, value: object, watermark: float) -> Input:
        _, key_of, at = self._operator.sources[source]
        key = stored.record.key if key_of is None else key_of(value)
        if type(key) is not str or not key:
            raise InvalidArgument(f"a key of the view {self.name!r} must be a non-empty str, got {key!r:.60}")
        published = time_of(stored) if stored.record.headers else stored.time
        time = published if at is None else timestamp(at(value))
        event = Input(source, key, time, published, value)
        if at is None and self._operator.is_late(event, watermark) and not header(stored.record, ONLY):
            # The event is late only because the outbox was slow, so use the time at which it reached the Log.
            event.time = event.published = stored.time
        if self._operator.is_late(event, watermark):
            raise LateEvent(
                f"the event is {watermark - event.time:.1f} s behind the watermark; "
                "a larger late_s waits longer"
            )
        return event


class Views(dict[str, BaseView]):
    """The views and joins of an app by name, for the modules that cannot import `View`."""
