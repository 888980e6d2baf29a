"""Tells the other clients of a database by NOTIFY where something has changed, so that they poll at once.

A hint proves nothing, and may be lost: then the next poll finds the change. It is sent after the commit, in a
transaction of its own that waits for no disk. Within the commit, NOTIFY would hold a lock of the whole server
until the commit is durable, and so let commits run only one at a time.

A hint names folders: `a/b/c` is in `a/b/`, in `a/` and in the empty one. It has only their checksums, since
every user of the database may listen. Each hint wakes a process of the server for each listener. So all
clients share one ration of hints, and what changes while a client waits for its turn goes into one hint.

If turns come so rarely that polls would be quicker, a hint calls the folders that keep changing *busy*. For a
second, those whom they concern then poll without hints, and the others are left in peace. What has
changed meanwhile goes into the next hint, for those who have missed the first.
"""

from __future__ import annotations

import asyncio
import zlib
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from ...errors import CoterieError
from ...ports.background import cancel_and_wait, wait_at_most
from ...ports.entropy import Entropy
from .database import PostgresDatabase

__all__ = ["EVERYWHERE", "Hints", "checksum"]

EVERYWHERE = "*"
"""Stands for all folders."""

_MAX_FOLDERS = 500
"""A notification holds less than 8,000 bytes."""
_COST_S = 0.01
"""How much of the ration a hint uses up, whoever sends it: there are 100 a second."""
_POOLED_COST_S = 0.1
"""The same for a client that does not hear the hints of others."""
_BURST_S = 0.1
"""How far ahead the ration may be used up before hints have to wait."""
_MAX_WAIT_S = 1.0
_BUSY = "+"
"""In a hint, the busy folders follow this."""
_BUSY_S = 1.0
_MIN_POLLS = 3
"""A hint has busy folders only if there was time for so many polls while it waited."""


class Hints:
    """Sends the hints of one engine, and passes on those of others."""

    def __init__(self, database: PostgresDatabase, entropy: Entropy) -> None:
        self.on_hint: Callable[[set[str]], None] = lambda _: None
        """Gets the checksums of a hint; `EVERYWHERE` also when hints may have been missed."""
        self.sent: int = 0
        self._database = database
        self._loop = asyncio.get_running_loop()
        self._me = entropy.identifier()
        self._folders: Counter[str] = Counter()
        """How often each has changed since the last hint."""
        self._called_busy: set[str] = set()
        """By the last hint. Their changes can wait."""
        self._is_urgent = asyncio.Event()
        self._busy_until: dict[str, float] = {}
        """By checksum, what others have called busy."""
        self._is_closing = False
        self._sending: asyncio.Task[None] | None = None
        self._pooled = True
        self._spent_until = 0.0
        database.listen = self._listen

    @property
    def prompt(self) -> bool:
        """Whether hints arrive, and do not have to wait for the ration."""
        return not self._pooled and self._spent_until < self._loop.time() + _BURST_S / 2

    @property
    def busy(self) -> set[str]:
        """The checksums of the folders that may change without a hint for now."""
        now = self._loop.time()
        self._busy_until = {each: until for each, until in self._busy_until.items() if until > now}
        return {*self._busy_until}

    def tell(self, paths: Iterable[str]) -> None:
        """Tell the others soon that there is news at `paths`, which may be `EVERYWHERE`."""
        folders = set[str]()
        for path in paths:
            if path == EVERYWHERE or max(len(folders), len(self._folders)) >= _MAX_FOLDERS:
                folders.add(EVERYWHERE)
                break
            folder = _folder_of(path)
            while folder not in folders and len(folders) <= _MAX_FOLDERS:
                folders.add(folder)
                folder = _folder_of(folder[:-1])
        self._folders.update(folders)
        if not folders <= self._called_busy:
            self._is_urgent.set()
        if folders and (self._sending is None or self._sending.done()):
            self._sending = self._loop.create_task(self._send(), name="hints to PostgreSQL")

    async def close(self) -> None:
        """Send what is left, if that is quick: a command may end right after its commit."""
        if self._sending is not None:
            self._is_closing = True
            self._is_urgent.set()
            await asyncio.wait([self._sending], timeout=_MAX_WAIT_S)
            await cancel_and_wait([self._sending])

    async def _send(self) -> None:
        since = self._loop.time()
        while self._folders:
            await asyncio.sleep(self._spent_until - _BURST_S - self._loop.time())
            hint, since = self._take(self._loop.time() - since), self._loop.time()
            self._spend(_POOLED_COST_S if self._pooled else _COST_S)
            with suppress(CoterieError):
                await self._database.query("SELECT pg_notify('@', $1)", hint, listener=True)
                self.sent += 1
                if self._called_busy:
                    await wait_at_most(self._is_urgent, since + _BUSY_S - self._loop.time())

    def _take(self, waited_s: float) -> str:
        """Return a hint of all that has changed within `waited_s`."""
        folders, self._folders, self._called_busy = self._folders, Counter(), set()
        self._is_urgent.clear()
        if EVERYWHERE in folders or len(folders) > _MAX_FOLDERS:
            return f"{self._me} {EVERYWHERE}"
        if (polls := waited_s / self._database.config.poll_s) >= _MIN_POLLS and not self._is_closing:
            self._called_busy = {folder for folder, changes in folders.items() if changes >= polls}
        quiet = folders.keys() - self._called_busy
        return " ".join((self._me, *map(checksum, quiet), _BUSY, *map(checksum, self._called_busy)))

    def _spend(self, cost_s: float) -> None:
        now = self._loop.time()
        self._spent_until = min(max(self._spent_until, now) + cost_s, now + _BURST_S + _MAX_WAIT_S)

    async def _listen(self, connection: Any) -> None:
        # A pooler greets with a process id of its own making. It would accept LISTEN, and then hand the
        # session to other clients.
        self._pooled = await connection.fetchval("SELECT pg_backend_pid()") != connection.get_server_pid()
        if not self._pooled:
            await connection.add_listener(self._database.config.schema, self._hear)
            connection.add_termination_listener(lambda _: self.on_hint({EVERYWHERE}))

    def _hear(self, _connection: Any, _process: int, _channel: str, hint: str) -> None:
        sender, *checksums = hint.split(" ")
        if sender != self._me:
            self._spend(_COST_S)
            busy = hint.partition(_BUSY)[2].split()
            self._busy_until |= dict.fromkeys(busy, self._loop.time() + _BUSY_S)
            self.on_hint(set(checksums))


def checksum(path: str) -> str:
    """Return what hints say if something changes that begins with `path`."""
    return f"{zlib.crc32(_folder_of(path).encode()):x}"


def _folder_of(path: str) -> str:
    return path[: path.rfind("/") + 1]
