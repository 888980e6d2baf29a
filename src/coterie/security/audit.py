"""The audit log: a hash chain in the Store (Haber and Stornetta, "How to Time-Stamp a Digital Document").

Whoever can write to the engine can also compute a new chain. So the hashes have to leave the engine: every
node writes them to its own log, and `verify` compares the chain with such checkpoints.
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from ..errors import Conflict, CorruptData
from ..ports.store import ABSENT, Check, Commit, Entry, Put
from ..runtime import Attempts, Runtime

__all__ = ["START", "AuditEvent", "AuditLog", "Checkpoint", "Link"]

_LAST = 10**15 - 1
"""Keys count down from here, so that a scan finds the newest link first."""


class AuditEvent(msgspec.Struct, frozen=True):
    """Something that a principal did or tried. `time` is in seconds since 1970."""

    time: float
    node: str
    who: str
    action: str
    target: str
    detail: str = ""
    allowed: bool = True
    count: int = 1


class Link(msgspec.Struct, frozen=True):
    """Events that were written together, and the hash of the link before them."""

    previous: str
    events: Sequence[AuditEvent]


class Checkpoint(NamedTuple):
    """The number and SHA-256 of a link. It vouches for the whole log up to there."""

    number: int
    digest: str

    def __str__(self) -> str:
        return f"{self.number}:{self.digest}"


START = Checkpoint(0, "")


class AuditLog:
    """Appends to the audit log of an app, reads it and verifies it. There is no way to delete from it."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._store = runtime.ports.store
        self._prefix = f"{runtime.app.name}/audit/"

    def event(
        self, who: str, action: str, target: str, detail: str = "", *, allowed: bool = True, count: int = 1
    ) -> AuditEvent:
        """Return an event that happens here and now."""
        now, node = self._runtime.ports.clock.time(), self._runtime.name
        return AuditEvent(
            now, node, _clipped(who), action, _clipped(target), _clipped(detail), allowed, count
        )

    async def append(self, action: str, target: str, detail: str = "", *, who: str = "app") -> None:
        """Record an action. Call it before the action, and do not proceed if it raises."""
        await self.write([self.event(who, action, target, detail)])

    async def write(self, events: Sequence[AuditEvent]) -> None:
        """Add one link to the chain."""
        async for _ in Attempts(self._runtime.ports.entropy):
            head = await self.head()
            put = Put(self._key(head.number + 1), msgspec.json.encode(Link(head.digest, events)))
            with suppress(Conflict):
                await self._store.commit(Commit((put,), (), (Check(put.key, ABSENT),)))
                return
        raise Conflict("others wrote to the audit log during each attempt", hint="try again")

    async def head(self) -> Checkpoint:
        """Return the checkpoint of the newest link, or `START` if the log is empty."""
        entries = (await self._store.scan(self._prefix, limit=1)).entries
        return self._read(entries[0])[0] if entries else START

    async def get(self, number: int) -> tuple[Checkpoint, Link] | None:
        """Return a link by its number, if it exists."""
        entry = await self._store.get(self._key(number))
        return None if entry is None else self._read(entry)

    async def newest_first(self) -> AsyncIterator[tuple[Checkpoint, Link]]:
        """Yield all links."""
        after, more = "", True
        while more:
            page = await self._store.scan(self._prefix, after=after, limit=100)
            for entry in page.entries:
                after = entry.key
                yield self._read(entry)
            more = page.more

    async def verify(self, checkpoints: Iterable[Checkpoint] = ()) -> Checkpoint:
        """Return the newest checkpoint; raise `CorruptData` if the chain is broken or lacks a checkpoint."""
        missing, head, expected = set(checkpoints) - {START}, START, START
        async for found, link in self.newest_first():
            if head == START:
                head = found
            elif found != expected:
                raise _tampered(expected.number)
            missing.discard(found)
            expected = Checkpoint(found.number - 1, link.previous)
        if expected != START:
            raise _tampered(expected.number)
        if missing:
            raise _tampered(min(missing).number)
        return head

    def _key(self, number: int) -> str:
        return f"{self._prefix}{_LAST - number:015d}"

    def _read(self, entry: Entry) -> tuple[Checkpoint, Link]:
        name = entry.key.removeprefix(self._prefix)
        if not name.isdecimal():
            raise CorruptData(f"the audit log has a foreign entry {entry.key!r}", hint="delete it")
        try:
            link = msgspec.json.decode(entry.value, type=Link)
        except (msgspec.DecodeError, UnicodeError):  # It breaks the chain, but must not stop the log.
            link = Link("unreadable", ())
        return Checkpoint(_LAST - int(name), hashlib.sha256(entry.value).hexdigest()), link


def _clipped(text: str) -> str:
    """Return text that can always be stored: a caller must not be able to block the log with its input."""
    return text[:400].encode(errors="replace").decode()


def _tampered(number: int) -> CorruptData:
    return CorruptData(
        f"the audit log was tampered with: link {number}, or one before it, was changed or removed",
        hint="the nodes have a copy of each link in their own logs, from the logger coterie.audit",
    )
