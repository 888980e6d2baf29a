"""Leases: one subject each, which every renewal and every put with the lease writes.

Any client ends a lease that was not renewed for its full time by that client's own steady clock. Time in
which the stream accepts no write does not count: the holder could not renew it. If there are many leases,
only three clients look at them, or that work would grow with the square of the nodes.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Mapping, Sequence
from itertools import chain
from types import MappingProxyType

from ...errors import CoterieError
from ...ports.background import Background
from ...ports.entropy import Entropy
from ..common.commits import lease_lost
from .jetstream import ApiError
from .keyspace import Keyspace
from .plan import LeaseRecord, read_lease, read_page
from .records import Changes, Message, SubjectRecord, encode, encode_changes
from .subjects import lease_subject, page_subject, subject_of

__all__ = ["Judge", "Leases"]

_log = logging.getLogger("coterie.nats")
_POLL_S = 2.0
"""The longest pause between two looks at the leases. It is at most a fifth of the shortest lease."""
_GAP_S = 1.0
"""If a look is late by more than this, all leases get their full time again."""
_MANY = 32
"""With more leases than this, only the clients that hold a seat judge them."""
_SEATS = ("j.0", "j.1", "j.2")
"""The subjects of the seats. A judge keeps its seat by rewriting it before each look."""
_RETRY_S = 0.01
_AT_ONCE = 256
"""How many entries are deleted at once when a lease ends."""
_PAGES_AT_ONCE = 8
_MAX_PAGES = 500
"""How many pages one renewal looks through. It drops the keys that do not have the lease any more."""


class Judge:
    """Tells which leases are over. Pure: the time is an argument, in seconds of any steady clock."""

    def __init__(self) -> None:
        self.pause_s: float = 0.0
        """How long to wait before the next look."""
        self._last_s = -math.inf
        self._seen: dict[int, tuple[int, float]] = {}
        """How often each lease was renewed, and since when it was not."""

    def look(self, leases: Mapping[int, LeaseRecord], now_s: float) -> list[int]:
        """Return those of `leases` that are over. Called when the stream has just accepted a write."""
        known = self._seen if now_s - self._last_s <= self.pause_s + _GAP_S else {}
        self._last_s, self._seen = now_s, {}
        for id_, lease in leases.items():
            renewals, since_s = known.get(id_, (-1, now_s))
            self._seen[id_] = lease.renewals, since_s if renewals == lease.renewals else now_s
        shortest_s = min((lease.ttl_ms / 1000 for lease in leases.values()), default=math.inf)
        self.pause_s = min(_POLL_S, shortest_s / 5)
        return [
            id_
            for id_, lease in leases.items()
            if lease.ended or now_s - self._seen[id_][1] >= lease.ttl_ms / 1000
        ]


class Leases:
    """Grants, renews and ends leases, and looks for those whose time is over."""

    def __init__(self, keyspace: Keyspace, entropy: Entropy, timeout_s: float) -> None:
        self.turn: asyncio.Lock = asyncio.Lock()
        """Held for puts with a lease. They write it too, and a steady flow would keep every renewal out."""
        self._keyspace = keyspace
        self._entropy = entropy
        self._timeout_s = timeout_s
        self._loop = asyncio.get_running_loop()
        self._seats: dict[str, tuple[int, float]] = {}
        """The sequence of each seat, and since when it has that."""
        self._seated = -1
        """The sequence that this client has last written to a seat."""
        self._background = Background(entropy.random)
        self._background.run("the end of leases on NATS", self._judge)

    async def close(self) -> None:
        """Stop looking for leases that are over."""
        await self._background.stop()

    async def grant(self, ttl_s: float) -> int:
        """Create a lease and return its id."""
        deadline = self._loop.time() + self._timeout_s
        while True:
            id_ = int.from_bytes(self._entropy.secret(8)) >> 1 or 1
            if await self._replace(id_, SubjectRecord(), LeaseRecord(math.ceil(ttl_s * 1000)), deadline):
                return id_

    async def renew(self, id_: int) -> None:
        """Give a lease its full time again. Raises `LeaseLost` if it has ended."""
        deadline = self._loop.time() + self._timeout_s
        if not await self._renew(id_, deadline, has_turn=False):
            async with self.turn:
                while not await self._renew(id_, deadline, has_turn=True):
                    pass

    async def _renew(self, id_: int, deadline: float, *, has_turn: bool) -> bool:
        """Try once. Looking through pages takes too long to succeed between the puts of a busy client."""
        record = await self._read(id_)
        lease = read_lease(record)
        if lease is None or lease.ended:
            raise lease_lost(id_)
        if lease.pages and not has_turn:
            return False
        lease.renewals += 1
        if pages := await self._take_pages(id_, lease, _MAX_PAGES):
            lease.keys = list(await self._entries(id_, lease.keys))
        return await self._replace(id_, record, lease, deadline, pages=pages)

    async def end(self, id_: int, renewals: int | None = None) -> None:
        """Delete a lease and its entries, unless it is gone or was renewed more than `renewals` times."""
        deadline = self._loop.time() + self._timeout_s
        while True:
            record = await self._read(id_)
            lease = read_lease(record)
            if lease is None or (renewals is not None and lease.renewals > renewals and not lease.ended):
                return
            pages = await self._take_pages(id_, lease, _PAGES_AT_ONCE) if len(lease.keys) < _AT_ONCE else ()
            gone = await self._entries(id_, lease.keys[:_AT_ONCE])
            lease.keys, lease.ended = lease.keys[_AT_ONCE:], True
            left = lease if lease.keys or lease.pages else None
            if await self._replace(id_, record, left, deadline, pages=pages, entries=gone) and left is None:
                return

    async def _take_pages(self, id_: int, lease: LeaseRecord, most: int) -> list[str]:
        """Move the keys of up to `most` pages back into `lease`. Return the subjects of those pages."""
        pages = [page_subject(id_, page) for page in range(max(0, lease.pages - most), lease.pages)]
        if pages:
            records = (await self._keyspace.read(pages)).records.values()
            lease.keys = list(dict.fromkeys(chain(lease.keys, *map(read_page, records))))
            lease.pages -= len(pages)
        return pages

    async def _read(self, id_: int) -> SubjectRecord:
        subject = lease_subject(id_)
        return (await self._keyspace.read([subject])).records.get(subject, SubjectRecord())

    async def _entries(self, id_: int, keys: list[str]) -> dict[str, int]:
        """Return those of `keys` that still have the lease, and the sequences of their entries."""
        found: dict[str, int] = {}
        for start in range(0, len(keys), _AT_ONCE):
            part = {subject_of(key): key for key in keys[start : start + _AT_ONCE]}
            records = (await self._keyspace.read(part)).records
            found |= {
                part[subject]: record.sequence for subject, record in records.items() if record.lease == id_
            }
        return found

    async def _replace(
        self,
        id_: int,
        record: SubjectRecord,
        lease: LeaseRecord | None,
        deadline: float,
        *,
        pages: Sequence[str] = (),
        entries: Mapping[str, int] = MappingProxyType({}),
    ) -> bool:
        """Write a lease or its end, and delete pages and entries. Returns False if one has changed."""
        message = Message(lease_subject(id_), encode(None)) if lease is None else lease.message(id_)
        changes: Changes = dict.fromkeys(entries, (None, 0))
        checks = {message.subject: record.sequence, **{subject_of(key): at for key, at in entries.items()}}
        messages = [*(Message(page, encode(None)) for page in pages), message, *encode_changes(changes)]
        if await self._keyspace.write(messages, checks, deadline) is None:
            await asyncio.sleep(_RETRY_S)
            return False
        return True

    # Expiry

    async def _judge(self) -> None:
        judge, pause_s, leases = Judge(), 0.0, dict[int, LeaseRecord]()
        while True:
            await asyncio.sleep(pause_s)
            try:
                if len(leases) <= _MANY:
                    await self._keyspace.mark()
                elif not await self._take_seat():
                    judge, pause_s = Judge(), _POLL_S
                    continue
                leases = await self._all()
                for id_ in judge.look(leases, self._loop.time()):
                    await self.end(id_, leases[id_].renewals)
                pause_s = judge.pause_s
            except (ApiError, CoterieError) as error:
                _log.debug("leases cannot be judged: %s", error)
                pause_s = _GAP_S / 2

    async def _take_seat(self) -> bool:
        """Rewrite this client's seat, or one that nobody rewrites any more. Return whether there was one."""
        records, now = (await self._keyspace.read(_SEATS)).records, self._loop.time()
        for seat in _SEATS:
            sequence = records.get(seat, SubjectRecord()).sequence
            if seat not in self._seats or self._seats[seat][0] != sequence:
                self._seats[seat] = sequence, now
            if sequence in {0, self._seated} or now - self._seats[seat][1] > _POLL_S + _GAP_S:
                message, deadline = Message(seat, encode(b"")), now + self._timeout_s
                if (written := await self._keyspace.write([message], {seat: sequence}, deadline)) is not None:
                    self._seated = written
                    return True
        return False

    async def _all(self) -> dict[int, LeaseRecord]:
        """Return the leases that are alive."""
        found = {}
        for subject, record in (await self._keyspace.find("l.>")).records.items():
            lease = read_lease(record)
            if lease is not None:
                found[int(subject[2:])] = lease
        return found
