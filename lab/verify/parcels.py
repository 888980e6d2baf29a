"""The program of the workload `topics`: parcels that pass through two topics and two consumer groups."""

import asyncio
import random
import secrets
from collections.abc import Sequence
from contextlib import suppress
from operator import itemgetter

from coterie import App, Retry, Transaction
from coterie.errors import CoterieError, Outcome, Unavailable
from coterie.events import Topic

WITH_IDS = "ids"
"""The key prefix of the events that are published with ids, and therefore through the outbox."""
_MARK = "mark-"
_POLL_S = 0.05
_POLLS = 200


class Parcels:
    """Adds the topics to `app`. One group forwards each parcel; the next appends it to the list of its key.

    Neither looks for duplicates, so the list shows whatever was lost, repeated or reordered on the way.
    """

    def __init__(self, app: App) -> None:
        self._posted = Topic(app, "posted", tuple[str, str], key=itemgetter(0), partitions=3)
        forwarded = Topic(app, "forwarded", tuple[str, str], key=itemgetter(0), partitions=3)
        self._delivered = delivered = app.map("delivered", list[str])
        retry = Retry(attempts=100, base_s=0.05, longest_s=0.5)

        @self._posted.subscribe(group="forwarding", retry=retry)
        async def forward(parcel: tuple[str, str], txn: Transaction) -> None:
            await asyncio.sleep(random.choice((0.0, 0.0, 0.05)))  # noqa: S311 - so that faults hit handlers
            if random.random() < 0.02:  # noqa: S311
                raise RuntimeError("this attempt fails on purpose")
            txn.add(forwarded.event(parcel))

        @forwarded.subscribe(group="delivery", retry=retry)
        async def deliver(parcel: tuple[str, str], txn: Transaction) -> None:
            key, name = parcel
            txn.put(delivered, key, [*await txn.get(delivered, key, list[str]()), name])

    async def publish(self, key: str, names: Sequence[str]) -> None:
        """Publish an event for each name, in order. Events with ids are sent twice, to test deduplication."""
        if not key.startswith(WITH_IDS):
            await self._posted.publish_many((key, name) for name in names)
            return
        for name in names:
            with suppress(CoterieError):
                await self._posted.publish((key, name), id=name)
            try:
                await self._posted.publish((key, name), id=name)
            except CoterieError as error:
                raise Unavailable(error.message, outcome=Outcome.UNKNOWN) from error

    async def read(self, key: str) -> list[str]:
        """Return the parcels of a key that were delivered so far."""
        return [name for name in await self._delivered.get(key) or () if not name.startswith(_MARK)]

    async def drain(self, key: str) -> list[str]:
        """Publish a marker event for `key`, wait until it is delivered, and return the key's parcels."""
        mark = _MARK + secrets.token_hex(8)
        await self.publish(key, [mark])
        for _ in range(_POLLS):
            if mark in (await self._delivered.get(key) or ()):
                return await self.read(key)
            await asyncio.sleep(_POLL_S)
        raise Unavailable("the consumers have not caught up", outcome=Outcome.NOT_APPLIED)
