"""`View`: applies events to the state of one version of a view or a join.

Each version is a consumer group with its own state. Only the live version writes the map and runs callbacks.
The others are standbys: they never overtake the live one, so that whichever takes over finds the callbacks
run for exactly the events that it has applied.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any

import msgspec

from ...calls.resilience import Retry
from ...errors import InvalidArgument, InvalidConfiguration, Outcome, Unavailable
from ...kernel import checked_name
from ...state.strong import StrongMap, Transaction
from ..definition import check_plain_functions
from ..events import Event
from ..topic import Subscription
from .operators import Callback, Cell, Input, Operator
from .tables import CONTROL, Control, Position, Tables, timer, versioned
from .windows import LateEvent, timestamp

__all__ = ["View", "ViewStatus", "run_callbacks"]

_POLL_S, _POLLS = 0.25, 20
"""How a batch waits for its turn. After that, the consumer logs it and tries again."""
_MAX_VERSIONS = 999_999


class ViewStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of one version of a view."""

    live_version: int
    """The version that writes the map and runs the callbacks; 0 before the first event."""
    ready: bool
    """Whether this version is live, and the map holds no results of another."""
    lag: int
    """About how many events this version has yet to apply."""
    watermark: datetime | None
    """The event time up to which windows have closed, if any has."""


class View:
    """What `app.view` and `app.join` declare. It runs on the nodes by itself."""

    def __init__(self, name: str, operator: Operator, into: StrongMap[Any] | None, version: int) -> None:
        if type(version) is not int or not 1 <= version <= _MAX_VERSIONS:
            raise InvalidConfiguration(f"the version of a view is 1 to {_MAX_VERSIONS}, not {version!r}")
        for topic, key, at in operator.sources:
            check_plain_functions(f"the view {name!r}", key=key, at=at)
            if key is None and not topic.has_keys:
                raise InvalidConfiguration(
                    f"the view {name!r} needs a key, and {topic!r} has none",
                    hint="pass key=lambda event: ...",
                )
            if at is not None and operator.window is None:
                raise InvalidConfiguration(
                    f"the view {name!r} has at= but no window", hint="pass window=, too"
                )
        self.name: str = checked_name("a view", name)
        self.version: int = version
        self.operator: Operator = operator
        self.into: StrongMap[Any] | None = into
        self.tables: Tables = Tables(name)
        # An event checks and writes its cell, and writes the map and its timers. Callbacks get three keys.
        self.keys_each: int = 3 + len(operator.timers(0)) + (3 if operator.then else 0)
        """How many keys of a commit an event or a timer plans to use. A batch that needs more is split."""
        self.subscriptions: tuple[Subscription[Any], ...] = tuple(
            Subscription(
                source.topic,
                group=f"view-{name}-v{version}",
                handler=partial(self._apply, index),
                gives="events",
                keys_each=self.keys_each,
                retry=Retry(attempts=1),  # A fold is pure: it would fail again.
                start="earliest",
            )
            for index, source in enumerate(operator.sources)
        )

    def __repr__(self) -> str:
        return f"<view {self.name}, version {self.version}>"

    async def status(self) -> ViewStatus:
        """Return the progress of this version. Raises `Unavailable` if the engine does not answer."""
        control = await self.tables.control.get(CONTROL, Control(0))
        watermark = await self.tables.watermarks.get(self.own())
        return ViewStatus(
            live_version=control.live,
            ready=control.live in {0, self.version} and not control.copying,
            lag=sum([await each.lag() for each in self.subscriptions]),
            watermark=datetime.fromtimestamp(watermark, UTC) if watermark else None,
        )

    def own(self, key: str = "") -> str:
        """Return `key` within the state of this version."""
        return versioned(self.version, key)

    async def load(self, txn: Transaction, keys: Iterable[str]) -> dict[str, Cell]:
        """Read the cells with these keys, all at once."""
        distinct = dict.fromkeys(keys)
        cells = await asyncio.gather(*(txn.get(self.tables.cells, self.own(key), Cell()) for key in distinct))
        return dict(zip(distinct, cells, strict=True))

    def save(self, txn: Transaction, key: str, cell: Cell) -> None:
        """Write a cell, or delete it if it is empty."""
        if cell.result or cell.events:
            txn.put(self.tables.cells, self.own(key), cell)
        else:
            txn.delete(self.tables.cells, self.own(key))

    def show(self, txn: Transaction, key: str, cell: Cell) -> None:
        """Make the map show the result of a cell."""
        if self.into is None:
            return
        if cell.result:
            txn.put(self.into, key, self.into.codec.decode(cell.result))
        else:
            txn.delete(self.into, key)

    async def _apply(self, source: int, events: Sequence[Event[Any]], txn: Transaction) -> None:
        """Apply consecutive events of one partition."""
        operator, tables = self.operator, self.tables
        partition = f"{operator.sources[source].topic.name}/{events[0].partition}"
        live = await self._take_turn(txn, partition, events)
        watermark = await txn.get(tables.watermarks, self.own(), 0.0) if operator.window else 0.0
        inputs = [self._input(source, event, watermark) for event in events]
        keys = [operator.cell_key(event) for event in inputs]
        cells = await self.load(txn, keys)
        for key, event in zip(keys, inputs, strict=True):
            callbacks = operator.add(cells[key], event)
            for due in operator.timers(event.time):
                txn.put(tables.timers, self.own(timer(due, key)), value=True)
            if live:
                self.show(txn, key, cells[key])
                await run_callbacks(txn, callbacks)
        for key, cell in cells.items():
            self.save(txn, key, cell)
        # An event from the future must not close everybody else's windows.
        times = (min(each.time, event.time.timestamp()) for each, event in zip(inputs, events, strict=True))
        before = await txn.get(tables.positions, self.own(partition), Position())
        txn.put(
            tables.positions, self.own(partition), Position(events[-1].offset + 1, max(before.newest, *times))
        )

    async def _take_turn(self, txn: Transaction, partition: str, events: Sequence[Event[Any]]) -> bool:
        """Wait until the events may be applied, and return whether this version is live."""
        control = await txn.get(self.tables.control, CONTROL)
        if control is None:
            control = Control(self.version)
            txn.put(self.tables.control, CONTROL, control)
        if control.live == self.version and not control.successor:
            return True
        # These reads are outside the transaction: the live version's position rises all the time.
        for _ in range(_POLLS):
            if control.oldest <= self.version != control.live:
                limit = (
                    await self.tables.positions.get(versioned(control.live, partition), Position())
                ).offset
                if events[-1].offset < limit:
                    return False
                if events[0].offset < limit and control.successor == self.version:
                    raise InvalidArgument(
                        f"{self!r} takes over at offset {limit}, so this batch has to be split"
                    )
            await asyncio.sleep(_POLL_S)
            if await self.tables.control.get(CONTROL) != control:
                break
        why = "waits for a takeover"
        if self.version < control.oldest:
            why = f"is retired; to go back to it, deploy it with a version above {control.live}"
        raise Unavailable(f"{self!r} {why}", outcome=Outcome.NOT_APPLIED)

    def _input(self, source: int, event: Event[Any], watermark: float) -> Input:
        _, key_of, at = self.operator.sources[source]
        key = event.key if key_of is None else key_of(event.value)
        if type(key) is not str or not key:
            raise InvalidArgument(f"a key of the view {self.name!r} must be a non-empty str, not {key!r:.60}")
        time = timestamp(event.time if at is None else at(event.value))
        if self.operator.is_late(time, watermark):
            raise LateEvent(
                f"the event is {watermark - time:.1f} s behind the watermark; a larger late_s waits longer"
            )
        return Input(source, key, time, event.value)


async def run_callbacks(txn: Transaction, callbacks: Iterable[Callback]) -> None:
    """Call the program's functions, which may be `async`."""
    for function, arguments in callbacks:
        result = function(txn, *arguments)
        if inspect.isawaitable(result):
            await result
