"""Tickets, with which a process that keeps conflicting on some keys asks other processes to wait for it.

A ticket is a Store entry that names the keys. Tickets with a lower version go first (Lamport, "A New Solution
of Dijkstra's Concurrent Programming Problem", 1974). Tickets are only advisory. Every commit still checks
what it has read, so a ticket that is ignored, lost or left behind costs nothing but time.
"""

import asyncio
import math
from collections.abc import Set
from contextlib import suppress

import msgspec

from ..codec import record_decoder
from ..concurrency.background import backoff_s
from ..errors import CoterieError
from ..ports.store import Check, Commit, Store
from ..storage.retention import Retention

_KEPT_S = 120.0
"""How long the ticket of a dead process remains, if no other process wants its keys."""


class _Ticket(msgspec.Struct, frozen=True, array_like=True):
    """The keys that other processes should leave alone, and for how many seconds."""

    keys: frozenset[str]
    seconds: float


_read_ticket = record_decoder(_Ticket, "a ticket for hot keys")


class Tickets:
    """One process's cached view of an app's tickets. No method raises if the Store is unavailable."""

    def __init__(self, app: str, store: Store) -> None:
        self.wanted: Set[str] = frozenset()
        """All keys that the known tickets name."""
        self._store = store
        self._prefix = f"{app}/ticket/"
        self._retention = Retention(store, _KEPT_S)
        self._known: dict[Check, _Ticket] = {}
        """The known tickets, in queue order."""

    async def poll(self) -> None:
        """Read the tickets from the Store."""
        try:
            entries = (await self._store.scan(self._prefix)).entries
            queue = sorted(entries, key=lambda entry: entry.version)
            self._known = {Check(each.key, each.version): _read_ticket(each.value) for each in queue}
        except CoterieError:
            self._known = {}
        self.wanted = {key for ticket in self._known.values() for key in ticket.keys}

    async def take(self, name: str, keys: Set[str], seconds: float) -> None:
        """Write the ticket `name`, at the end of the queue."""
        value = msgspec.msgpack.encode((sorted(keys), seconds))
        with suppress(CoterieError):
            await self._retention.put({self._prefix + name: value}, Commit(relaxed=True))
        await self.poll()

    async def release(self, name: str) -> None:
        """Delete the ticket `name`."""
        await self._delete(self._prefix + name)
        await self.poll()

    async def wait(self, keys: Set[str], name: str = "") -> bool:
        """Wait for the tickets ahead of `name` that name any of `keys`. Return whether there were any.

        Tickets that are taken during the wait are ignored, so no process waits forever.
        """
        own = next(
            (ticket_id.version for ticket_id in self._known if ticket_id.key == self._prefix + name), math.inf
        )
        ahead = [
            ticket_id
            for ticket_id, each in self._known.items()
            if ticket_id.version < own and each.keys & keys
        ]
        time = asyncio.get_running_loop().time
        for ticket_id in ahead:
            began = time()
            polls = 0
            while ticket := self._known.get(ticket_id):
                if time() - began > ticket.seconds:
                    await self._delete(ticket_id.key, ticket_id)  # The ticket's owner may have died.
                    await self.poll()
                    break
                await asyncio.sleep(backoff_s(polls, first_s=0.001, longest_s=0.032))
                await self.poll()
                polls += 1
        return bool(ahead)

    async def _delete(self, key: str, *checks: Check) -> None:
        with suppress(CoterieError):
            await self._store.commit(Commit((), (key,), checks, relaxed=True))
