"""Drives the app `warehouse` of the test project, and judges it by its files and its own tables."""

import asyncio
import itertools
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import httpx
from containers import Container, Platform, until

SCRIPT = "from warehouse.tasks import run_script; run_script()"
LABELS = 6
CARRIER_CALLS_PER_S = 2


class Warehouse:
    """Two scripts compete for a lock, call actors and publish events. The test itself calls the service."""

    def __init__(self, folder: Path, platform: Platform, column: Callable[[str], list[str]]) -> None:
        self._folder = folder
        self._column = column
        self._scripts = [platform.start_script(SCRIPT) for _ in range(2)]
        self._paid: list[str] = []

    def lines(self, file: str) -> list[str]:
        path = self._folder / file
        return path.read_text().splitlines() if path.exists() else []

    def _is_open(self, file: str, verb: str) -> bool:
        return any(line.startswith(verb) for line in self.lines(file)[-1:])

    async def keep_paying(self, workers: Callable[[], Sequence[Container]]) -> None:
        """Send each payment until it has been accepted twice, as a client that has lost a response would."""
        turns = itertools.count()
        while not (self._folder / "stop").exists():
            number = f"receipt-{len(self._paid)}"
            accepted = 0
            while accepted < 2:
                await asyncio.sleep(0.5)
                worker = workers()[next(turns) % len(workers())]
                with suppress(httpx.HTTPError, OSError):
                    headers = {"Idempotency-Key": number}
                    response = await asyncio.to_thread(worker.post, "/Till/pay", {"number": number}, headers)
                    assert not response.is_client_error, response.text
                    accepted += response.is_success
            self._paid.append(number)

    async def check_the_rate_limit(self, request: Callable[[str], Awaitable[str]]) -> None:
        """Each task calls the carrier twice, and its retry needs a permit too."""
        began = time.time()
        for _ in range(LABELS):
            await request("buy_label")
        await until(lambda: len(self.lines("carrier")) == 2 * LABELS)
        for earlier_calls, called_at in enumerate(sorted(map(float, self.lines("carrier")))):
            assert earlier_calls <= (called_at - began) * CARRIER_CALLS_PER_S

    @asynccontextmanager
    async def holding_the_lock(self) -> AsyncIterator[None]:
        """Keep one script inside the lock, while the other waits for it."""
        (self._folder / "stay").touch()
        await asyncio.sleep(1)  # The current holder may already be past the point where it would stay.
        await until(lambda: self._is_open("lock", "entered"))
        yield
        (self._folder / "stay").unlink()
        written = len(self.lines("fenced"))
        await until(lambda: len(self.lines("fenced")) > written + 1)

    @asynccontextmanager
    async def undisturbed(self) -> AsyncIterator[None]:
        """Check that the block costs nobody a lock or a leadership."""
        await until(lambda: self._is_open("leaders", "began"))
        leaders = self.lines("leaders")
        async with self.holding_the_lock():
            yield
        assert self.lines("leaders") == leaders
        for entered, left in zip(self.lines("lock")[::2], self.lines("lock")[1::2], strict=False):
            assert left == entered.replace("entered", "left"), "two scripts were inside the lock"
        for script in self._scripts:
            assert "lost the lock" not in script.log.read_text()

    async def finish(self) -> None:
        (self._folder / "stop").touch()
        await asyncio.gather(*(script.wait() for script in self._scripts))

    async def check_outcomes(self) -> None:
        """Check what must hold even though leases have ended."""
        fenced = self.lines("fenced")
        assert len(fenced) == len(set(fenced)), "two holders have written the same count"

        tokens = [int(line.split()[1]) for line in self.lines("leaders") if line.startswith("began")]
        assert tokens == sorted(set(tokens))

        shelves = defaultdict(list)
        for line in self.lines("shelves"):
            shelf, count = line.split()
            shelves[shelf].append(int(count))
        assert len(shelves) == 10
        for counts in shelves.values():
            assert sorted(counts) == list(range(1, len(counts) + 1))

        parcels = self.lines("parcels")
        await until(lambda: set(self._column("SELECT parcel FROM warehouse_delivery")) == set(parcels))
        assert sorted(self._column("SELECT parcel FROM warehouse_delivery")) == sorted(parcels)

        assert self._paid
        assert sorted(self._column("SELECT number FROM warehouse_receipt")) == sorted(self._paid)
