"""The program of the workload `workflows`: trips that are booked and paid as a whole, or not at all."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from coterie import App, Transaction, deadline, sleep, step, step_key
from coterie.errors import Cancelled, Parked

__all__ = ["BOOKINGS", "Trips"]

BOOKINGS = ("flight", "hotel", "car")
_ANSWER_S = 15.0
"""How long a client waits for the end of a trip: longer than a takeover takes."""


class Trips:
    """The program `name`, and the bank, which is no part of it: it keeps a file for each trip in `bank`.

    Each booking adds a word to the story of its trip, in a transaction, and so does each undoing.
    """

    def __init__(self, name: str, bank: Path) -> None:
        self.app: App = App(name)
        self._bank = bank
        self._stories = stories = self.app.map("stories", list[str])

        @self.app.error
        class Full(Exception):
            """There is no car."""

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
        """Call the bank. It notes each call at once, so that also a node that dies now has made it."""
        with (self._bank / trip).open("a") as calls:
            calls.write(f"{what} {step_key()}\n")

    async def run(self, trip: str, plan: Mapping[str, Any]) -> str:
        """Start a trip unless it was started, cancel it if that is planned, and return how it has ended."""
        with deadline(_ANSWER_S):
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

    async def read(self, trip: str) -> dict[str, Any]:
        """Return the story of a trip, and the calls that the bank has got for it."""
        did = await self._stories.get(trip) or []
        calls = self._bank / trip
        lines = calls.read_text().splitlines() if calls.exists() else []
        return {"did": did, "calls": [line.split() for line in lines]}
