"""The audit log: links of events in the Store, which are the leaves of a Merkle tree.

Whoever can write to the engine can also compute a new tree. So the roots have to leave the engine: every
node writes them to its own log, and `verify` compares the tree with such checkpoints.

Links are deleted only by age, so that nobody can push an event out with a flood. One expired link always
stays: its time shows that nothing recent is missing before it.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import aclosing, suppress
from itertools import takewhile
from typing import NamedTuple, Self

import msgspec

from ..errors import Conflict, CorruptData, InvalidArgument, NotFound
from ..kernel import Attempts, Runtime
from ..kernel.commits import fitting
from ..kernel.reading import pages
from ..kernel.settings.config import MIN_AUDIT_S
from ..ports import Clock, Entropy, Store
from ..ports.ranges import DAY_S
from ..ports.store import Check, Commit, Entry, Put, version_of
from .merkle import WIDTH, Edge, Tile, leaf_of
from .tree import Tree, key_of

__all__ = ["START", "AuditEvent", "AuditLog", "Checkpoint", "Link", "audit_keys"]

_TRIM_LINKS = 50
_COPIES = "the nodes have a copy of each link in their own logs, from the logger coterie.audit"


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


class Link(NamedTuple):
    """Events that were written together. The first link has the `position` 0."""

    position: int
    leaf: bytes
    events: Sequence[AuditEvent]

    @property
    def time(self) -> float:
        """The time of its latest event; 0 if it is unreadable."""
        return max((event.time for event in self.events), default=0.0)


class Checkpoint(NamedTuple):
    """The number of links and the root of their tree. It vouches for the whole log up to there."""

    size: int
    root: bytes

    @classmethod
    def parse(cls, text: str) -> Checkpoint:
        if not (found := re.fullmatch(r"([0-9]{1,15}):([0-9a-f]{64})", text)):
            raise InvalidArgument(f"{text!r:.100} is not a checkpoint", hint="it looks like NUMBER:SHA256")
        return cls(int(found[1]), bytes.fromhex(found[2]))

    def __str__(self) -> str:
        return f"{self.size}:{self.root.hex()}"


START = Checkpoint(0, Edge(0, {}).root())


class _Keys(NamedTuple):
    prefix: str
    links: str
    head: str
    """It comes last, so that an import which is interrupted leaves a log that is whole."""

    def link(self, position: int) -> str:
        return f"{self.links}{position:015}"


def audit_keys(app: str) -> _Keys:
    """Return where the audit log of an app is kept."""
    return _Keys(prefix := f"{app}/audit/", f"{prefix}links/", f"{prefix}top")


class AuditLog:
    """Appends to the audit log of an app, reads it, verifies it, and deletes what has expired."""

    def __init__(self, store: Store, app: str, *, clock: Clock, entropy: Entropy, node: str = "") -> None:
        self.tree: Tree = Tree("the audit log", self._value, hint=_COPIES)
        self._store = store
        self._keys = audit_keys(app)
        self._clock = clock
        self._entropy = entropy
        self._node = node

    @classmethod
    def of(cls, runtime: Runtime) -> Self:
        """Return the audit log of the app that `runtime` runs."""
        ports = runtime.ports
        return cls(ports.store, runtime.app.name, clock=ports.clock, entropy=ports.entropy, node=runtime.name)

    def event(
        self, who: str, action: str, target: str, detail: str = "", *, allowed: bool = True, count: int = 1
    ) -> AuditEvent:
        """Return an event that happens here and now."""
        now, node = self._clock.time(), self._node
        return AuditEvent(
            now, node, _clipped(who), action, _clipped(target), _clipped(detail), allowed, count
        )

    async def append(self, action: str, target: str, detail: str = "", *, who: str = "app") -> None:
        """Record an action. Call it before the action, and do not proceed if it raises."""
        await self.write([self.event(who, action, target, detail)])

    async def write(self, events: Sequence[AuditEvent]) -> None:
        """Add one link."""
        keys, link = self._keys, msgspec.json.encode(events)
        async for _ in Attempts(self._entropy):
            head = await self._store.get(keys.head)
            edge = await self.tree.edge(size := self._checkpoint(head).size)
            puts = [Put(keys.prefix + key_of(at), new) for at, new in edge.append([leaf_of(link)]).items()]
            puts += [
                Put(keys.link(size), link),
                Put(keys.head, str(Checkpoint(size + 1, edge.root())).encode()),
            ]
            with suppress(Conflict):
                await self._store.commit(Commit(tuple(puts), (), (Check(keys.head, version_of(head)),)))
                return
        raise Conflict("others wrote to the audit log during each attempt", hint="try again")

    async def head(self) -> Checkpoint:
        """Return the latest checkpoint, or `START` if the log is empty."""
        return self._checkpoint(await self._store.get(self._keys.head))

    async def get(self, position: int) -> Link | None:
        """Return a link, if it exists."""
        entry = await self._store.get(self._keys.link(position))
        return None if entry is None else self._link(entry)

    async def wait_changed(self, head: Checkpoint) -> None:
        """Return when `head` is no longer the latest checkpoint."""
        unchanged = [] if head == START else [str(head).encode()]
        async with aclosing(self._store.watch(self._keys.head)) as batches:
            async for batch in batches:
                if [each.value for each in batch.changes] != unchanged:
                    return

    async def newest_first(self) -> AsyncIterator[Link]:
        """Yield all links."""
        size, oldest = (await self.head()).size, await self._oldest(1)
        for position in reversed(range(oldest[0].position if oldest else size, size)):
            if (link := await self.get(position)) is not None:
                yield link

    async def verify(self, checkpoints: Iterable[Checkpoint] = ()) -> Checkpoint:
        """Return the latest checkpoint; raise `CorruptData` if a link was changed, or a checkpoint is false.

        Raises `NotFound` for a checkpoint from before the oldest link, since that proves nothing.
        """
        head, oldest, kept = await self.head(), await self._oldest(1), set(checkpoints) - {START}
        start = oldest[0].position if oldest else 0
        if oldest and start >= head.size:
            raise self.tree.tampered("its latest checkpoint is older than its links")
        # A day of leeway, since the node that trimmed the log has another clock.
        if start and not 0 < oldest[0].time < self._clock.time() - MIN_AUDIT_S + DAY_S:
            raise self.tree.tampered(f"the entries before {start} were removed")
        if kept and min(kept).size <= start:
            raise NotFound(
                f"the audit log now begins with link {start + 1}, after that checkpoint",
                hint="use a later one; if this one is younger than audit_s, somebody has cut the log",
            )

        async def leaves() -> AsyncIterator[bytes]:
            async for page in pages(self._store, self._keys.links):
                for link in map(self._link, page):
                    if link.position < head.size:
                        yield link.leaf

        await self.tree.verify(start, leaves(), [head, *kept])
        return head

    async def trim(self, keep_s: float) -> None:
        """Delete the oldest links if they are older than `keep_s` seconds, and record that.

        One call deletes at most a day of history, so that a wrong clock cannot wipe the log at once.
        """
        count = 1 + min(_TRIM_LINKS, fitting(self._store, reserve=1))
        if len(links := await self._oldest(count)) < 2:
            return
        today, keys = self._clock.time() // DAY_S * DAY_S, self._keys
        before, recorded = min(today - keep_s, links[1].time + DAY_S), False
        while gone := [each.position for each in takewhile(lambda each: each.time < before, links)][:-1]:
            if not recorded:
                await self.append("trim", "audit", f"from link {gone[0] + 1}, audit_s={keep_s:.0f}")
                recorded = True
            tiles = [
                keys.prefix + key_of(Tile(0, each // WIDTH)) for each in gone if each % WIDTH == WIDTH - 1
            ]
            await self._store.commit(Commit(deletes=(*map(keys.link, gone), *tiles)))
            links = await self._oldest(count)

    async def _oldest(self, count: int) -> list[Link]:
        return [self._link(each) for each in (await self._store.scan(self._keys.links, limit=count)).entries]

    async def _value(self, key: str) -> bytes | None:
        entry = await self._store.get(self._keys.prefix + key)
        return None if entry is None else entry.value

    def _checkpoint(self, stored: Entry | None) -> Checkpoint:
        try:
            return START if stored is None else Checkpoint.parse(stored.value.decode(errors="replace"))
        except InvalidArgument:
            raise self.tree.tampered("its latest checkpoint is unreadable") from None

    def _link(self, entry: Entry) -> Link:
        if not re.fullmatch("[0-9]{15}", name := entry.key.removeprefix(self._keys.links)):
            raise CorruptData(f"the audit log has a foreign entry {entry.key!r}", hint="delete it")
        try:
            events = msgspec.json.decode(entry.value, type=list[AuditEvent])
        except (msgspec.DecodeError, UnicodeError):  # It does not fit the tree, but must not stop the log.
            events = []
        return Link(int(name), leaf_of(entry.value), events)


def _clipped(text: str) -> str:
    """Return text that can always be stored: a caller must not be able to block the log with its input."""
    return text[:400].encode(errors="replace").decode()
