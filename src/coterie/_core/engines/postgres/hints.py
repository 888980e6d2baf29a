"""Sends hints by NOTIFY, so that the other clients of a database poll for a change immediately.

A hint is best effort. If it is lost, the next regular poll finds the change. A hint is sent after the commit,
in its own transaction that does not wait for the disk. Inside the commit, NOTIFY would hold a server-wide
lock until the commit is durable, which would serialize all commits.

A hint names *folders*, which are key prefixes: `a/b/c` is in `a/b/`, in `a/` and in the empty folder. It
contains only their checksums, because any user of the database may listen. Each hint wakes one server process
per listener. So all clients share one rate limit, and a client merges the changes that it makes while
throttled into a single hint.

If a client is throttled so much that polling would be faster, its hint marks the folders that keep changing
as *busy*. For one second, the clients that watch those folders poll without hints, and the other clients are
not woken. The changes from that second go into the next hint, for clients that missed the first one.
"""

import asyncio
import zlib
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from ...concurrency.background import cancel_and_wait, wait_at_most
from ...errors import CoterieError
from ...ports.entropy import Entropy
from .database import PostgresDatabase

EVERYWHERE = "*"
"""Stands for all folders."""

_NOTIFY = "SELECT pg_notify('coterie', $1)"
_MAX_FOLDERS = 500
"""The most folders in one hint. A NOTIFY payload must be shorter than 8,000 bytes."""
_COST_S = 0.01
"""The share of the rate limit that a hint from any client uses. This allows 100 hints a second."""
_POOLED_COST_S = 0.1
"""The cost of a hint for a client behind a pooler, which does not receive other clients' hints."""
_INSERT_COST_S = 0.002
"""After any client's hint about inserted runs, an urgent one must wait this long, or is an ordinary hint."""
_BURST_S = 0.1
"""The burst allowance: how far ahead of the rate limit clients may get before hints are delayed."""
_MAX_WAIT_S = 1.0
_BUSY = "+"
"""The separator in a hint that precedes the busy folders."""
_BUSY_S = 1.0
_MIN_POLLS = 3
"""A hint marks folders as busy only if it was delayed for at least this many poll intervals."""


class Hints:
    """Sends one engine's hints, and passes the hints of other clients to `on_hint`."""

    def __init__(self, database: PostgresDatabase, entropy: Entropy) -> None:
        self.on_hint: Callable[[set[str]], None] = lambda _: None
        """Called with the checksums in a hint, or with `EVERYWHERE` if hints may have been missed."""
        self.on_insert: Callable[[bool], None] = lambda _: None
        """Called when an application has inserted runs, with whether it may add more without a hint."""
        self.sent: int = 0
        self._database = database
        self._loop = asyncio.get_running_loop()
        self._sender_id = entropy.identifier()
        self._folders: Counter[str] = Counter()
        """How often each folder has changed since the last hint."""
        self._marked_busy: set[str] = set()
        """The folders that the last hint marked as busy. Hints about them can wait."""
        self._is_urgent = asyncio.Event()
        self._busy_until: dict[str, float] = {}
        """Until when each folder is busy according to other clients' hints, by checksum."""
        self._is_closing = False
        self._sending: asyncio.Task[None] | None = None
        self._pooled = True
        self._spent_until = 0.0
        self._next_insert_at = 0.0
        database.listen = self._listen

    @property
    def prompt(self) -> bool:
        """Whether hints are being received, and are not delayed by the rate limit."""
        return not self._pooled and self._spent_until < self._loop.time() + _BURST_S / 2

    @property
    def busy(self) -> set[str]:
        """The checksums of the folders that may currently change without a hint."""
        now = self._loop.time()
        self._busy_until = {each: until for each, until in self._busy_until.items() if until > now}
        return {*self._busy_until}

    def notify(self, paths: Iterable[str]) -> None:
        """Schedule a hint to other clients that `paths` have changed. A path may be `EVERYWHERE`."""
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
        if not folders <= self._marked_busy:
            self._is_urgent.set()
        if folders and (self._sending is None or self._sending.done()):
            self._sending = self._loop.create_task(self._send(), name="hints to PostgreSQL")

    def notify_of_insert(self) -> bool:
        """Tell all nodes at once to claim runs. Return False if the limit of such hints does not allow it."""
        if self._pooled or self._loop.time() < self._next_insert_at:
            return False
        if self._sending is not None and not self._sending.done():
            return False
        self._next_insert_at = self._loop.time() + _INSERT_COST_S
        self._sending = self._loop.create_task(self._send_insert(), name="hints to PostgreSQL")
        return True

    async def _send_insert(self) -> None:
        with suppress(CoterieError):
            await self._database.query(_NOTIFY, "inserted", listener=True)
            self.sent += 1
        await self._send()

    async def close(self) -> None:
        """Send any pending hint, with a short timeout. A command may exit right after its commit."""
        if self._sending is not None:
            self._is_closing = True
            self._is_urgent.set()
            await asyncio.wait([self._sending], timeout=_MAX_WAIT_S)
            await cancel_and_wait([self._sending])

    async def _send(self) -> None:
        since = self._loop.time()
        while self._folders:
            await asyncio.sleep(self._spent_until - _BURST_S - self._loop.time())
            hint = self._take_hint(self._loop.time() - since)
            since = self._loop.time()
            self._spend(_POOLED_COST_S if self._pooled else _COST_S)
            with suppress(CoterieError):
                await self._database.query(_NOTIFY, hint, listener=True)
                self.sent += 1
                if self._marked_busy:
                    await wait_at_most(self._is_urgent, since + _BUSY_S - self._loop.time())

    def _take_hint(self, waited_s: float) -> str:
        """Build a hint from the changes that accumulated during the last `waited_s`, and clear them."""
        folders = self._folders
        self._folders = Counter()
        self._marked_busy = set()
        self._is_urgent.clear()
        if EVERYWHERE in folders or len(folders) > _MAX_FOLDERS:
            return f"{self._sender_id} {EVERYWHERE}"
        polls = waited_s / self._database.config.poll_s
        if polls >= _MIN_POLLS and not self._is_closing:
            self._marked_busy = {folder for folder, changes in folders.items() if changes >= polls}
        quiet = folders.keys() - self._marked_busy
        return " ".join((self._sender_id, *map(checksum, quiet), _BUSY, *map(checksum, self._marked_busy)))

    def _spend(self, cost_s: float) -> None:
        now = self._loop.time()
        self._spent_until = min(max(self._spent_until, now) + cost_s, now + _BURST_S + _MAX_WAIT_S)

    async def _listen(self, connection: Any) -> None:
        # A pooler would accept LISTEN, but then hand the server session to other clients.
        self._pooled = connection.is_pooled
        if not self._pooled:
            await connection.add_listener(self._database.config.schema, self._on_notification)
            connection.add_termination_listener(lambda _: self.on_hint({EVERYWHERE}))

    def _on_notification(self, _connection: object, _process: int, _channel: str, hint: str) -> None:
        if hint in {"inserted", "inserting"}:  # Also from `insert_runs`, and from `sql/tables.py`.
            self._next_insert_at = self._loop.time() + _INSERT_COST_S
            self.on_insert(hint == "inserting")
            return
        sender, *checksums = hint.split(" ")
        if sender != self._sender_id:
            self._spend(_COST_S)
            busy = hint.partition(_BUSY)[2].split()
            self._busy_until |= dict.fromkeys(busy, self._loop.time() + _BUSY_S)
            self.on_hint(set(checksums))


def checksum(path: str) -> str:
    """Return the checksum that appears in a hint when a key that starts with `path` changes."""
    return f"{zlib.crc32(_folder_of(path).encode()):x}"


def _folder_of(path: str) -> str:
    return path[: path.rfind("/") + 1]
