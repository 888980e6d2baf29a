"""A shop that pays through a provider with each HTTP client. OUTSIDE_BUG plants one mistake."""

import asyncio
import os
import random
import urllib.request
import uuid
from collections import Counter

import aiohttp
import httpx
import requests
from fastapi import FastAPI

from coterie import App, Transaction, step, step_key
from coterie.testing import Simulation

BUG = os.environ.get("OUTSIDE_BUG", "")
URL = "https://api.other.example" if BUG == "address" else "https://api.provider.example"

app = App("pays")
simulation = Simulation(app)
credited = app.map("credited", int)
charges: dict[str, str] = {}


@simulation.outside("api.provider.example")
def provider() -> FastAPI:
    api = FastAPI()

    @api.post("/charges/{order}")
    async def charge(order: str, key: str) -> str:
        assert BUG != "stand-in", "the stand-in is wrong"
        if key not in charges:
            charges[key] = order
            simulation.send_webhook(paid, order)
        return key

    return api


@app.transactional
async def paid(txn: Transaction, order: str) -> None:
    txn.put(credited, order, await txn.get(credited, order, 0) + 1 if BUG == "webhook" else 1)


async def by_httpx(url: str) -> object:
    async with httpx.AsyncClient() as client:
        return (await client.post(url)).json()


async def by_aiohttp(url: str) -> object:
    async with aiohttp.ClientSession() as session, session.post(url) as answer:
        return await answer.json()


def by_urllib(url: str) -> object:
    with urllib.request.urlopen(url, b"", timeout=5) as answer:
        return answer.read().decode().strip('"')


CLIENTS = {
    "httpx": by_httpx,
    "aiohttp": by_aiohttp,
    "plain-httpx": lambda url: asyncio.to_thread(lambda: httpx.post(url).json()),
    "requests": lambda url: asyncio.to_thread(lambda: requests.post(url, timeout=5).json()),
    "urllib": lambda url: asyncio.to_thread(by_urllib, url),
}


async def pay(order: str) -> None:
    key = uuid.uuid4().hex if BUG == "key" else step_key().encode().hex()
    assert await CLIENTS[order.partition(".")[0]](f"{URL}/charges/{order}?key={key}") == key


@app.workflow
async def checkout(order: str) -> None:
    await step(pay, order)


@simulation.workload(clients=2)
async def buyer() -> None:
    order = f"{random.choice(list(CLIENTS))}.{random.getrandbits(32)}"
    await checkout.options(id=order).run(order)


@simulation.always
def nobody_pays_twice() -> None:
    assert max(Counter(charges.values()).values(), default=1) == 1


@simulation.eventually
async def each_charge_is_credited_once() -> None:
    assert {item.key: item.value async for item in credited.scan()} == dict.fromkeys(charges.values(), 1)


@simulation.eventually
async def each_client_got_through() -> None:
    assert {order.partition(".")[0] for order in charges.values()} == set(CLIENTS)
