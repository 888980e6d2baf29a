"""`Relay`: moves the rows of the outbox to the engine, each of them once.

It keeps no position, since a row may become visible after a later one: it always takes the lowest ids. The
commit that applies a batch also replaces a receipt, which lists the rows of that batch, and it fails if the
receipt has changed. Those rows are deleted before the next batch is read. So even two relays apply no row
twice.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any, NoReturn

import msgspec

from ...errors import Conflict, DeadlineExceeded, LeaseLost, Outcome, Unavailable, outcome_of
from ...kernel.executions import PLAIN
from ...kernel.telemetry.logs import redact
from ...ports.background import Background, backoff_s, wait_at_most
from ...ports.store import Entry
from ...state.strong.draft import Draft
from ..workflows.keys import Keys
from ..workflows.records import clipped
from .binding import TablesBinding
from .connector import Dialect
from .letters import stage
from .schema import listed

__all__ = ["CHANNEL", "Relay"]

_log = logging.getLogger("coterie.tables")

CHANNEL = "coterie_outbox"
"""On PostgreSQL, senders notify this channel after their commit."""
_BATCH = 200
_KEYS_PER_ROW = 4
_FIRST_POLL_S, _POLL_S = 0.01, 0.25
"""It looks again soon after any news, since senders leave out notifications that would follow closely."""
_GATHER_S = 0.05
"""While rows keep coming, it lets them gather for this long: a batch costs as much as ten of its rows."""
_RETRY_S = 10
_CLEAN_S = 3600.0
_CLOSE_S = 2.0
_RECONNECT_S = 0.25
_LISTEN_S = 300.0
"""After this time it listens on a new connection: nothing tells it if the old one has been cut off."""

_read_receipt = msgspec.msgpack.Decoder(list[tuple[int, str]]).decode


class Relay:
    """The relay of one database. While it runs, `wakers` has a function that wakes it from any thread."""

    def __init__(self, tables: TablesBinding, wakers: set[Callable[[], object]]) -> None:
        self._tables = tables
        self._runtime = tables.runtime
        self._store = tables.runtime.ports.store
        self._wakers = wakers
        self._key = tables.source.replace("/", "/outbox-receipt/")
        self._receipt: Entry | None = None
        """As it was before the rows in hand were read."""
        self._applied: list[tuple[int, str]] = []
        """The ids and tokens of the rows in the receipt, unless they are known to be deleted."""
        self._news = asyncio.Event()

    async def run(self) -> NoReturn:
        """Move rows, and delete the records of steps that are not needed any more, until cancelled."""
        background = Background(self._runtime.ports.entropy.random, longest_pause_s=5.0)
        self._wakers.add(wake := partial(asyncio.get_running_loop().call_soon_threadsafe, self._news.set))
        try:
            background.run("cleaning the records of steps", self._keep_cleaning)
            if self._tables.connector.dialect is Dialect.POSTGRESQL:
                background.run("listening for rows in the outbox", self._keep_listening)
            await self._keep_moving()
        finally:
            self._wakers.discard(wake)
            await background.stop()

    async def _keep_cleaning(self) -> NoReturn:
        while True:
            await self._tables.clean()
            await asyncio.sleep(_CLEAN_S)

    async def _keep_moving(self) -> NoReturn:
        await self._load_receipt()
        polls = 0
        while True:
            self._news.clear()
            try:
                if await self._move():
                    polls = 0
                    continue
            except (Conflict, LeaseLost):  # Another relay, or another change of one of the runs.
                await self._load_receipt()
            await wait_at_most(self._news, backoff_s(polls, first_s=_FIRST_POLL_S, longest_s=_POLL_S))
            polls = 0 if self._news.is_set() else polls + 1

    async def _load_receipt(self) -> None:
        self._receipt = await self._store.get(self._key)
        self._applied = [] if self._receipt is None else _read_receipt(self._receipt.value)

    async def _move(self) -> bool:
        """Apply a batch, or put a row aside that cannot be applied. Return False if there is none."""
        most = min(_BATCH, self._store.guarantees.max_commit_keys // _KEYS_PER_ROW - 1)
        held = self._tables.held_lanes("retry_at > :now")
        select = (
            "SELECT id, token, body, subject, error FROM coterie_outbox "
            f"WHERE source = :source AND lane NOT IN ({held}) ORDER BY id LIMIT {most}"
        )
        ids, tokens = ", ".join(str(id_) for id_, _ in self._applied), [token for _, token in self._applied]
        begin = self._tables.by_key("DELETE", "coterie_outbox")
        delete = [f"{begin} WHERE id IN ({ids}) AND token IN {listed(tokens)}"] if ids else []
        rows = (await self._tables.execute(*delete, select, now=int(self._runtime.ports.clock.time()))).rows
        found, keep_coming, self._applied = len(rows), bool(self._applied), []
        while rows and (error := await self._apply(rows)) is not None:
            if len(rows) == 1:
                await self._put_aside(rows[0], error)
                break
            rows = rows[: len(rows) // 2]
        if keep_coming and 0 < len(self._applied) == found < most:
            await asyncio.sleep(_GATHER_S)
        return bool(rows)

    async def _apply(self, rows: Sequence[Sequence[Any]]) -> Exception | None:
        """Commit what the rows ask for, or return why one of them, or so many at once, cannot be."""
        draft, keys, is_prepared = Draft(self._store), Keys(self._runtime.app.name), False
        applied = [(id_, token) for id_, token, *_ in rows]
        draft.reads[self._key] = self._receipt
        draft.put(self._key, receipt := msgspec.msgpack.encode(applied))
        try:
            paths = [stage(self._runtime, draft, bytes(body)) for _, _, body, *_ in rows]
            await draft.read_all({keys.head(path) for path in paths if path})
            await draft.prepare()
            is_prepared = True
            version = await draft.commit(PLAIN)
        except (Unavailable, DeadlineExceeded, LeaseLost):
            raise
        except Exception as error:
            if is_prepared and (isinstance(error, Conflict) or outcome_of(error) is Outcome.UNKNOWN):
                raise
            return error
        draft.notify()
        self._receipt, self._applied = Entry(self._key, receipt, version), applied
        return None

    async def _put_aside(self, row: Sequence[Any], error: Exception) -> None:
        """Hold up a row and the later ones of its lane. The next version of the program may know it."""
        id_, token, _, subject, before = row
        if (text := clipped(redact(f"{type(error).__name__}: {error}"))) != before:
            _log.error("the row %d of coterie_outbox cannot %s, and is tried again: %s", id_, subject, text)
        await self._tables.execute(
            "UPDATE coterie_outbox SET error = :error, retry_at = :at WHERE id = :id AND token = :token",
            error=text,
            at=int(self._runtime.ports.clock.time()) + _RETRY_S,
            id=id_,
            token=token,
        )

    async def _keep_listening(self) -> NoReturn:
        while True:
            is_lost = asyncio.Event()
            async with self._listening(is_lost):
                await wait_at_most(is_lost, _LISTEN_S)
            await asyncio.sleep(_RECONNECT_S)

    @asynccontextmanager
    async def _listening(self, is_lost: asyncio.Event) -> AsyncGenerator[None, None]:
        """Set `_news` at each notification. Each driver of PostgreSQL has a way of its own to get them."""
        loop, call = asyncio.get_running_loop(), self._tables.call
        opening = loop.create_task(call(partial(self._tables.connector.listener, f"LISTEN {CHANNEL}")))

        async def close() -> None:
            with suppress(Exception):
                async with asyncio.timeout(_CLOSE_S):  # Even after a cancellation, it may yet be opened.
                    await call((await opening)[1])

        def read() -> None:
            try:
                if hasattr(driver, "pgconn"):  # psycopg
                    driver.pgconn.consume_input()
                    while driver.pgconn.notifies():
                        pass
                else:  # psycopg2
                    driver.poll()
                    driver.notifies.clear()
            except Exception:  # noqa: BLE001 - whatever the driver raises for a lost connection
                loop.remove_reader(descriptor)
                is_lost.set()
            self._news.set()

        async with AsyncExitStack() as stack:
            stack.push_async_callback(close)
            driver, _ = await asyncio.shield(opening)
            if hasattr(driver, "add_listener"):  # asyncpg
                await driver.add_listener(CHANNEL, lambda *_: self._news.set())
                driver.add_termination_listener(lambda _: is_lost.set())
            elif hasattr(driver, "fileno"):
                loop.add_reader(descriptor := os.dup(driver.fileno()), read)
                stack.callback(os.close, descriptor)
                stack.callback(loop.remove_reader, descriptor)
            yield
