"""Actors in the laboratory: the kernel drops packets between real processes, and one is killed.

The clients never retry, so the nodes themselves must finish the messages that a fault interrupts.
"""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx
import pytest
from process_harness import Coterie
from process_lab import NODES, SECRET, Lab, running
from seeds import SEED

pytestmark = [pytest.mark.nightly, pytest.mark.servers("redis")]
KEYS = [f"k{n}" for n in range(12)]


@pytest.fixture
def lab(start: Callable[..., Coterie], tmp_path: Path) -> Iterator[Lab]:
    yield from running(str(Path(__file__).with_name("process_ledger.py")), start, tmp_path)


CHOICES = random.Random(SEED)


class Clients:
    def __init__(self, lab: Lab, http: httpx.AsyncClient) -> None:
        self.gateways = NODES
        self.places: dict[tuple[str, int], int] = {}
        self.lengths: Counter[str] = Counter()
        self._lab, self._http, self._numbers = lab, http, itertools.count()

    async def call(self, node: str, method: str, key: str, **arguments: int) -> Any:
        """Return the result, or None after a fault."""
        with suppress(httpx.TransportError):
            url = f"http://{self._lab.network.address(node)}/Ledger/{method}"
            answer = await self._http.post(url, json={"actor_key": key, **arguments})
            assert answer.status_code in {200, 502, 503, 504}, answer.text
            if answer.is_success:
                return answer.json()
        return await asyncio.sleep(0.1)

    async def write(self, key: str) -> None:
        while self.gateways:
            number = next(self._numbers)
            if place := await self.call(CHOICES.choice(self.gateways), "enter", key, number=number):
                self.lengths[key] = self.places[key, number] = place

    async def read(self, node: str, key: str) -> None:
        least, numbers = self.lengths[key], await self.call(node, "numbers", key)
        assert numbers is None or len(numbers) >= least, f"{node} answered from a stale state"

    async def progress(self, gateways: str) -> None:
        """Wait until each actor has taken two more messages."""
        self.gateways, before = gateways, self.lengths.copy()
        while any(self.lengths[key] < before[key] + 2 for key in KEYS):
            await asyncio.sleep(0.1)

    async def ask(self, method: str, key: str) -> Any:
        while (result := await self.call("a", method, key)) is None:
            pass
        return result

    async def check(self, key: str) -> None:
        numbers = await self.ask("numbers", key)
        assert all(numbers[place - 1] == n for (each, n), place in self.places.items() if each == key)
        assert len(numbers) == len(set(numbers))
        assert await self.ask("numbers", f"copy/{key}") == numbers
        while len((copies := await self.ask("copied", key))[1]) < len(numbers):
            await asyncio.sleep(0.2)
        assert (copies[0], sorted(copies[1])) == (numbers, sorted(numbers))


def test_each_message_has_all_its_effects_once_or_none(lab: Lab) -> None:
    async def main() -> None:
        headers = {"authorization": f"Bearer {SECRET}"}
        async with httpx.AsyncClient(headers=headers, timeout=60, trust_env=False) as http:
            clients = Clients(lab, http)
            async with asyncio.TaskGroup() as tasks:

                def read_at(node: str) -> list[asyncio.Task[None]]:
                    return [tasks.create_task(clients.read(node, key)) for key in KEYS]

                for key in KEYS:
                    tasks.create_task(clients.write(key))
                await clients.progress("abc")
                lab.isolate("b")
                await clients.progress("ac")
                await asyncio.wait(read_at("b"), timeout=1)
                # Now `b` reaches the engine and owns actors again, while gossip calls it dead.
                lab.network.apply([("a", "b"), ("b", "a"), ("b", "c"), ("c", "b")], {})
                clients.gateways = "abc"
                await asyncio.wait(read_at("b"))
                lab.heal()
                await clients.progress("c")
                lab.nodes["c"].kill()
                await clients.progress("ab")
                clients.gateways = ""
            for key in KEYS:
                await clients.check(key)

    asyncio.run(main())
