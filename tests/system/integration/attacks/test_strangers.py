"""A caller without credentials sends data that is costly to read, and looks for secrets in errors."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import httpx
import pydantic
import pytest
from guarded_shop import bearer
from virtual import on_cluster, virtual

from coterie import App, Retry, step
from coterie._core.node import Node, NodeConfig
from coterie._ops.http import GatewayConfig
from coterie.access import ANYONE
from coterie.actors import Actor, actor
from coterie.errors import InvalidArgument, Unavailable
from coterie.services import client, service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

TOKEN, PRIVATE = "t" * 16, "ada@example.org"
SAME_HASH = [1 + number * sys.hash_info.modulus for number in range(100)]
UUIDS = [str(UUID(int=each)) for each in SAME_HASH]


class Folder(pydantic.BaseModel):
    files: set[UUID]


@dataclass
class Chain:
    rest: Chain | None = None


app = App("drive")
pages = app.map("pages", dict[str, Any])
chains = app.map("chains", Chain)


async def nothing() -> None: ...


async def leak() -> None:
    raise RuntimeError(PRIVATE)


@app.workflow
async def doomed() -> None:
    await step(nothing, pivot=True)
    await step(leak, retry=Retry(attempts=1))


@service(app, allow=ANYONE)
class Drive:
    async def take(
        self,
        sizes: dict[UUID, int] | None = None,
        prices: list[frozenset[Decimal]] | None = None,
        pairs: set[tuple[str, UUID]] | None = None,
        folder: Folder | None = None,
        page: Any = None,
    ) -> None: ...

    async def run(self) -> None:
        await doomed.run()

    async def save(self) -> None:
        await pages.put("home", {})

    async def rest(self) -> None:
        raise Unavailable("we are closed on Sundays")


@asynccontextmanager
async def served(folder: Path) -> AsyncIterator[tuple[Node, httpx.AsyncClient]]:
    gateway = {"api_keys": True}
    node = Node(app, NodeConfig(data=str(folder), http="127.0.0.1:0", http_token=TOKEN, gateway=gateway))
    await asyncio.create_task(node.start())
    try:
        async with httpx.AsyncClient(base_url=node.http_address, verify=False, timeout=60) as web:
            web.headers.update({"Content-Type": "application/json", "Coterie-Timeout": "60"})
            yield node, web
    finally:
        await node.close()


async def test_costly_bodies_are_refused_and_large_ones_are_not(tmp_path: Path) -> None:
    ordinary = [str(UUID(int=number)) for number in range(1000)]
    async with served(tmp_path) as (_, web):
        for body, reason in [
            (json.dumps({"sizes": dict.fromkeys(UUIDS, 1)}), "same hash"),
            (json.dumps({"prices": [[str(each) for each in SAME_HASH]]}), "same hash"),
            (f'{{"prices": [[{",".join(f"{each}.0" for each in SAME_HASH)}]]}}', "same hash"),
            (json.dumps({"pairs": [["a", each] for each in UUIDS]}), "same hash"),
            (json.dumps({"folder": {"files": ["no UUID", *UUIDS]}}), "same hash"),
            (f'{{"sizes": {json.dumps(dict.fromkeys(UUIDS, 1))}, "sizes": null}}', "appears twice"),
            (f'{{"page": {"[" * 100}{"]" * 100}}}', "nested too deeply"),
        ]:
            answer = await web.post("/Drive/take", content=body)
            assert (answer.status_code, reason in answer.text) == (400, True), answer.text
        for fine in ({"folder": {"files": ordinary}}, {"prices": [["1"] * 1000]}, {"page": [["["]] * 1000}):
            assert (await web.post("/Drive/take", json=fine)).status_code == 200


@on_cluster(app)
async def test_the_program_cannot_store_what_is_too_deep_for_some_reader() -> None:
    page, chain = dict[str, Any](), Chain()
    for depth in range(250):
        page, chain = {"a": page}, Chain(chain)
        if depth == 150:
            await pages.put("deep", page)
            assert await pages.get("deep") == page
    for refused in (pages.put("deeper", page), chains.put("deeper", chain)):
        with pytest.raises(InvalidArgument, match="nested too deeply"):
            await refused


async def test_errors_reveal_nothing_about_the_engine_or_parked_work(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with served(tmp_path) as (node, web):
        for headers in ({}, bearer(TOKEN)):
            answer = await web.post("/Drive/run", headers=headers)
            assert (answer.json()["code"], PRIVATE in answer.text) == ("parked", False)
        assert "Sundays" in (await web.post("/Drive/rest")).text
        await node.runtime.ports.store.close()
        caplog.clear()
        answer = await web.post("/Drive/save")
        assert (answer.json()["code"], answer.json()["outcome"]) == ("unavailable", "not_applied")
        assert "is closed" in caplog.text
        assert "is closed" not in answer.text


async def test_only_the_app_learns_why_a_node_is_not_ready(tmp_path: Path) -> None:
    async with served(tmp_path) as (node, web):
        node.runtime.not_ready = lambda: ["db.internal:5432 does not answer"]
        answers = [await web.get("/readyz", headers=each) for each in ({}, bearer("x" * 16), bearer(TOKEN))]
        assert [each.status_code for each in answers] == [503] * 3
        assert ["db.internal" in each.text for each in answers] == [False, False, True]


doors = App("doors")


@actor(doors)
class Door(Actor[int]):
    async def knock(self) -> None:
        raise Unavailable("we are closed on Sundays", hint="come on Monday")

    async def ring(self) -> None:
        await relay.run()


@doors.workflow
async def relay() -> None:
    await step(nothing, pivot=True)
    await step(leak, retry=Retry(attempts=1))


@service(doors)
class Street:
    async def knock(self, door: str) -> None:
        await client(doors, Door).for_key(door).knock()

    async def ring(self, door: str) -> None:
        await client(doors, Door).for_key(door).ring()


@virtual
async def test_an_error_reveals_the_same_whichever_node_has_raised_it() -> None:
    async with Cluster(doors, nodes=2) as cluster:
        for node in cluster.nodes:
            transport = httpx.ASGITransport(node._open_gateway(GatewayConfig()))
            async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as web:
                problem = (await web.post("/Street/knock", json={"door": "a"})).json()
                assert (problem["detail"], problem["hint"]) == ("we are closed on Sundays", "come on Monday")
                answer = await web.post("/Street/ring", json={"door": node.name})
                assert (answer.status_code >= 500, PRIVATE in answer.text) == (True, False)
