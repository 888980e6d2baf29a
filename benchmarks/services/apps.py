"""The CPU time of a call to another app: a Coterie client and gateway, beside httpx and FastAPI.

    python -m benchmarks.services.apps [--quick] [--json]

Each provider is a process of its own, and checks a bearer token. The figures include the CPU time of the
caller, the provider and PostgreSQL. `quote` only computes. `reserve` inserts a row with SQLAlchemy, and must
do so once for each idempotency key: FastAPI's version stores the key and the reply in the same transaction.
"""

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, ExitStack
from dataclasses import asdict
from functools import partial
from typing import Any

import aiohttp
import httpx
from lab import servers as lab

from coterie import App
from coterie.services import client, idempotency_key

from .._harness import PREVIOUS, Goal, Row, Sample, compare, loop_factory, main, take_turns, worker
from ..work.tasks import cpu_time_s, start_server
from ._app_providers import BY_HAND, SERVERS, WITH_API_KEY, WITH_TOKEN
from .http import Order

TITLE = "A call to another app by URL"

Call = Callable[[], Awaitable[object]]
_keys = map(str, itertools.count())
ORDER = Order("order-000001", "green-tea", 2, 1990)
RECEIPT = "receipt-order-000001"


class Shop:
    """The caller's copy of the service."""

    async def quote(self, order: Order) -> str:
        raise NotImplementedError

    async def reserve(self, order: Order) -> str:
        raise NotImplementedError


async def connect(stack: AsyncExitStack, name: str, url: str, token: str) -> dict[str, Call]:
    """Return a function for each method that the provider `name` has."""
    if name == BY_HAND:
        headers = {"authorization": f"Bearer {token}"}
        http = await stack.enter_async_context(httpx.AsyncClient(base_url=url, headers=headers))

        async def post(method: str, **headers: str) -> object:
            response = await http.post(f"/Shop/{method}", json={"order": asdict(ORDER)}, headers=headers)
            return response.raise_for_status().json()

        return {
            "quote": partial(post, "quote"),
            "reserve": lambda: post("reserve", **{"idempotency-key": next(_keys)}),
        }
    if name == "bare aiohttp":
        session = await stack.enter_async_context(aiohttp.ClientSession(url))

        async def buy() -> object:
            async with session.post("/Shop/buy", json={"order": asdict(ORDER)}) as response:
                return await response.json()

        return {"quote": buy}
    app = App("web")
    shop = client(app, Shop, app="shop", at=url, token=token)
    await stack.enter_async_context(app.connect("memory:"))

    async def reserve() -> object:
        with idempotency_key(next(_keys)):
            return await shop.reserve(ORDER)

    return {"quote": partial(shop.quote, ORDER), "reserve": reserve}


async def measure(
    name: str, ready: str, method: str, *, in_flight: int, count: int, pids: Sequence[int]
) -> Sample:
    """Return the CPU time of a call in milliseconds, here and in `pids`, with the latencies."""
    latencies_s = []

    async def keep_calling(call: Call) -> None:
        for _ in range(count // in_flight):
            began = time.perf_counter()
            if await call() != RECEIPT:
                raise RuntimeError(f"{name} has returned a wrong result")
            latencies_s.append(time.perf_counter() - began)

    async with AsyncExitStack() as stack:
        call = (await connect(stack, name, *ready.split()))[method]
        await call()
        before_s = time.process_time() + cpu_time_s(pids)
        await asyncio.gather(*(keep_calling(call) for _ in range(in_flight)))
        used_s = time.process_time() + cpu_time_s(pids) - before_s
    return Sample.of(1000 * used_s / len(latencies_s), latencies_s)


def run(quick: bool = False) -> list[Row]:
    """Measure both methods with one and with 16 calls in flight."""
    rounds, count = (3, 160) if quick else (7, 800)
    with ExitStack() as stack:
        runner = stack.enter_context(asyncio.Runner(loop_factory=loop_factory))
        postgres = start_server(lab.start("postgres"), runner, stack)
        servers = {
            name: stack.enter_context(
                worker("services._app_providers", name, postgres.engine_url, previous=name == PREVIOUS)
            )
            for name in SERVERS
        }

        def candidate(name: str, method: str, in_flight: int) -> Callable[[], Sample]:
            process, ready = servers[name]
            pids: list[Any] = [process.pid, postgres.members[0].pid]
            return lambda: runner.run(
                measure(name, ready, method, in_flight=in_flight, count=count, pids=pids)
            )

        parts = {
            "a call that stores no reply": (
                "quote",
                [name for name in SERVERS if name != PREVIOUS],
                [Goal(WITH_TOKEN, of=BY_HAND, at_most=0.5)],
            ),
            "a call that commits once": ("reserve", [WITH_TOKEN, WITH_API_KEY, PREVIOUS, BY_HAND], []),
        }
        rows = []
        for (part, (method, names, goals)), in_flight in itertools.product(parts.items(), (1, 16)):
            faster = [Goal(WITH_TOKEN, of=PREVIOUS, at_most=1)] if PREVIOUS in names and in_flight > 1 else []
            samples = take_turns({name: candidate(name, method, in_flight) for name in names}, rounds=rounds)
            rows += compare(
                part, samples, in_flight=in_flight, unit="CPU-ms", beside=BY_HAND, goals=goals + faster
            )
        return rows


if __name__ == "__main__":
    main(TITLE, run)
