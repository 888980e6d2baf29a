"""The CPU time of a call to another app: a Coterie client and gateway, beside httpx and FastAPI.

    python -m benchmarks.services.apps [--quick] [--json]

Each provider is a process of its own, and checks a bearer token. The figures include the CPU time of the
caller, the provider and PostgreSQL. `quote` only computes. `reserve` inserts a row with SQLAlchemy, and must
do so once for each idempotency key: FastAPI's version stores the key and the reply in the same transaction.
"""

import asyncio
import itertools
import os
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack
from dataclasses import asdict
from functools import partial
from typing import Annotated, Any

import aiohttp
import httpx
import sqlalchemy as sa
from sqlalchemy.orm import Session

from coterie import App, Node, NodeConfig, Principal
from coterie._ops.http.api_keys import ApiKeys
from coterie.access import ANYONE
from coterie.services import client, idempotency_key, service

from .._harness import PREVIOUS, Goal, Row, Sample, compare, loop_factory, main, take_turns, worker
from .http import HOST, Order, serve_aiohttp, serve_with_uvicorn

__all__ = ["TITLE", "run"]

TITLE = "A call to another app by URL"
TOKEN = "a-token-for-this-benchmark"
BY_HAND = "httpx, FastAPI"
WITH_TOKEN = "coterie"
WITH_API_KEY = "coterie, API key"

Call = Callable[[], Awaitable[object]]
_keys = map(str, itertools.count())
_tables = sa.MetaData()
_reservations = sa.Table(
    "reservations", _tables, sa.Column("sku", sa.Text), sa.Column("quantity", sa.Integer)
)
_replies = sa.Table(
    "replies", _tables, sa.Column("key", sa.Text, primary_key=True), sa.Column("reply", sa.Text)
)


ORDER = Order("order-000001", "green-tea", 2, 1990)
RECEIPT = "receipt-order-000001"


class Shop:
    """The caller's copy of the service."""

    async def quote(self, order: Order) -> str:
        raise NotImplementedError

    async def reserve(self, order: Order) -> str:
        raise NotImplementedError


def _insert(session: Session, order: Order) -> str:
    session.execute(_reservations.insert().values(sku=order.sku, quantity=order.quantity))
    return f"receipt-{order.id}"


def _database(url: str) -> sa.Engine:
    return sa.create_engine(sa.make_url(url).set(drivername="postgresql+psycopg"))


async def serve_coterie(name: str, url: str, *, has_api_keys: bool = False) -> str:
    app = App(name)
    database = _database(url)
    insert = app.sqlalchemy(database, _tables).transaction(_insert)
    _tables.create_all(database)

    @service(app, name="Shop", allow=ANYONE)
    class Provided:
        async def quote(self, order: Order) -> str:
            return f"receipt-{order.id}"

        async def reserve(self, order: Order) -> str:
            return await insert(order)

    gateway = {"api_keys": has_api_keys}
    node = Node(app, NodeConfig(engine=url, http=f"{HOST}:0", http_token=TOKEN, gateway=gateway))
    await node.start()
    token = await ApiKeys(node.runtime).create(Principal("app", "web"), 3600) if has_api_keys else TOKEN
    return f"{node.http_address} {token}"


async def serve_fastapi(url: str) -> str:
    from fastapi import Body, FastAPI, Header, HTTPException

    api = FastAPI()
    database = _database(url)

    def check(authorization: str) -> None:
        if authorization != f"Bearer {TOKEN}":
            raise HTTPException(401)

    @api.post("/Shop/quote")
    async def quote(
        order: Annotated[Order, Body(embed=True)], authorization: Annotated[str, Header()]
    ) -> str:
        check(authorization)
        return f"receipt-{order.id}"

    @api.post("/Shop/reserve")
    def reserve(
        order: Annotated[Order, Body(embed=True)],
        authorization: Annotated[str, Header()],
        idempotency_key: Annotated[str, Header()],
    ) -> str:
        check(authorization)
        with Session(database) as session, session.begin():
            reply = session.scalar(sa.select(_replies.c.reply).filter_by(key=idempotency_key))
            if reply is None:
                reply = _insert(session, order)
                session.execute(_replies.insert().values(key=idempotency_key, reply=reply))
        return str(reply)

    return f"http://{HOST}:{await serve_with_uvicorn(api)} {TOKEN}"


async def serve_floor(_url: str) -> str:
    return f"http://{HOST}:{await serve_aiohttp()} {TOKEN}"


SERVERS: dict[str, Callable[[str], Awaitable[str]]] = {
    WITH_TOKEN: partial(serve_coterie, "token"),
    WITH_API_KEY: partial(serve_coterie, "keys", has_api_keys=True),
    PREVIOUS: partial(serve_coterie, "previous"),
    BY_HAND: serve_fastapi,
    "bare aiohttp": serve_floor,
}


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
    name: str, ready: str, method: str, *, in_flight: int, count: int, servers_cpu_s: Callable[[], float]
) -> Sample:
    """Return the CPU time of a call in milliseconds, with the latencies."""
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
        before_s = time.process_time() + servers_cpu_s()
        await asyncio.gather(*(keep_calling(call) for _ in range(in_flight)))
        used_s = time.process_time() + servers_cpu_s() - before_s
    return Sample.of(1000 * used_s / len(latencies_s), latencies_s)


def run(quick: bool = False) -> list[Row]:
    """Measure both methods with one and with 16 calls in flight."""
    # One provider imports this module with the previous release, and the lab needs this one.
    import lab

    from ..work.tasks import cpu_time_s, start_server

    rounds, count = (3, 160) if quick else (7, 800)
    with ExitStack() as stack:
        runner = stack.enter_context(asyncio.Runner(loop_factory=loop_factory))
        postgres = start_server(lab.start("postgres"), runner, stack)
        os.environ["BENCHMARK_DATABASE"] = postgres.engine_url
        servers = {
            name: stack.enter_context(worker("services.apps", "--serve", name, previous=name == PREVIOUS))
            for name in SERVERS
        }

        def candidate(name: str, method: str, in_flight: int) -> Callable[[], Sample]:
            process, ready = servers[name]
            pids: list[Any] = [process.pid, postgres.members[0].pid]
            servers_cpu_s = partial(cpu_time_s, pids)
            return lambda: runner.run(
                measure(name, ready, method, in_flight=in_flight, count=count, servers_cpu_s=servers_cpu_s)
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
            faster = (
                [Goal(WITH_TOKEN, of=PREVIOUS, at_most=0.75)] if PREVIOUS in names and in_flight > 1 else []
            )
            samples = take_turns({name: candidate(name, method, in_flight) for name in names}, rounds=rounds)
            rows += compare(
                part, samples, in_flight=in_flight, unit="CPU-ms", beside=BY_HAND, goals=goals + faster
            )
        return rows


def _serve(name: str) -> None:
    async def serve() -> None:
        sys.stdout.write(await SERVERS[name](os.environ["BENCHMARK_DATABASE"]) + "\n")
        sys.stdout.flush()
        await asyncio.Event().wait()

    with asyncio.Runner(loop_factory=loop_factory) as runner:
        runner.run(serve())


def _main() -> None:
    match sys.argv[1:]:
        case ["--serve", name]:
            _serve(name)
        case arguments:
            main(TITLE, run, arguments)


if __name__ == "__main__":
    _main()
