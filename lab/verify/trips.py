"""The program of the workload `workflows`: trips that are booked and paid as a whole, or not at all."""

import asyncio
import random
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from coterie import App, Transaction, deadline, sleep, step, step_key
from coterie.errors import Cancelled, Parked

BOOKINGS = ("flight", "hotel", "car")
_RESPONSE_TIMEOUT_S = 15.0
"""How long a client waits for the end of a trip: longer than a takeover takes."""


class Trips:
    """An app whose workflow books trips, and a fake external bank that logs its calls in the folder `bank`.

    Each booking and each undo appends a word to the trip's list in the map `stories`, in a transaction.
    """

    def __init__(self, name: str, bank: Path) -> None:
        self.app: App = App(name)
        self._bank = bank
        self._stories = stories = self.app.map("stories", list[str])

        @self.app.error
        class Full(Exception):
            """A booking fails because nothing is available, so the trip must be undone."""

        async def add(txn: Transaction, trip: str, word: str) -> None:
            await asyncio.sleep(random.choice((0.0, 0.05)))  # noqa: S311 - so that faults come in the middle
            txn.put(stories, trip, [*(await txn.get(stories, trip) or []), word])

        @self.app.transactional
        async def book(txn: Transaction, trip: str, what: str, full: bool) -> None:
            if full:
                raise Full(trip)
            await add(txn, trip, what)

        @self.app.transactional
        async def unbook(txn: Transaction, trip: str, what: str, full: bool) -> None:
            await add(txn, trip, f"undo {what}")

        async def charge(trip: str) -> None:
            self._call_bank(trip, "charge")
            await asyncio.sleep(random.choice((0.0, 0.1)))  # noqa: S311

        async def void(trip: str) -> None:
            self._call_bank(trip, "void")

        @self.app.workflow
        async def travel(trip: str, full: bool, nap_s: float) -> None:
            await step(charge, trip, key=trip, undo=void)
            for what in BOOKINGS:
                await step(book, trip, what, full and what == BOOKINGS[-1], undo=unbook)
                await sleep(nap_s)

        self._full = Full
        self._travel = travel

    def _call_bank(self, trip: str, what: str) -> None:
        """Append a call to the fake bank's file at once, so that the call counts even if the node dies."""
        with (self._bank / trip).open("a") as calls:
            calls.write(f"{what} {step_key()}\n")

    async def run(self, trip: str, plan: Mapping[str, Any]) -> str:
        """Start a trip unless it was started, cancel it if that is planned, and return how it has ended."""
        with deadline(_RESPONSE_TIMEOUT_S):
            run = await self._travel.options(id=trip).start(trip, plan["full"], plan["nap_s"])
            if plan["cancel_after_s"] is not None:
                await asyncio.sleep(plan["cancel_after_s"])
                await run.cancel()
            try:
                await run.result()
            except self._full:
                return "failed"
            except Cancelled:
                return "cancelled"
            except Parked as parked:
                return parked.message
        return "done"

    async def read(self, trip: str) -> dict[str, object]:
        """Return a trip's committed bookings and undos, and the calls that the bank has received for it."""
        did = await self._stories.get(trip) or []
        calls = self._bank / trip
        lines = calls.read_text().splitlines() if calls.exists() else []
        return {"did": did, "calls": [line.split() for line in lines]}
