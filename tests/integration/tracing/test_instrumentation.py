"""The real instrumentation of FastAPI, httpx and asyncpg, around Coterie's spans and within them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from servers import shared
from traced_shop import SAMPLED, SPAN, TRACE, TREE, finished, outline, shop

from coterie import App, step
from coterie.gateway import create_asgi
from coterie.kernel import NodeConfig
from coterie.testing import Cluster

pytestmark = [pytest.mark.exhaustive, pytest.mark.servers("postgres")]


@pytest.fixture
def exported(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Set a global provider that starts no trace by itself. The public setter works only once a process."""
    from opentelemetry.sdk.trace import TracerProvider, export, sampling
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    from coterie.kernel.telemetry.otel import LinkBased

    provider, exporter = (
        TracerProvider(sampling.ParentBased(LinkBased(sampling.ALWAYS_OFF))),
        InMemorySpanExporter(),
    )
    provider.add_span_processor(export.SimpleSpanProcessor(exporter))
    monkeypatch.setattr("opentelemetry.trace._TRACER_PROVIDER", provider)
    yield exporter.get_finished_spans
    provider.shutdown()


@pytest.fixture
async def database(exported: Any) -> AsyncIterator[Any]:
    import asyncpg
    from opentelemetry.instrumentation.asyncpg import AsyncPGInstrumentor

    connection = await asyncpg.connect(shared("postgres").url)
    AsyncPGInstrumentor().instrument()
    yield connection
    AsyncPGInstrumentor().uninstrument()
    await connection.close()


def ancestry(spans: Any, last: str) -> list[str]:
    by_id = {each.context.span_id: each for each in spans}
    (found,) = [each for each in spans if each.name == last]
    names = [last]
    while found.parent.span_id != int(SPAN, 16):
        found = by_id[found.parent.span_id]
        names.insert(0, found.name)
    return names


async def test_the_provider_of_the_app_samples_and_exports_the_same_tree(
    tmp_path: Path, exported: Any
) -> None:
    async with shop(tmp_path) as (client, nodes):
        assert (await client.post("/Shop/audit", json={})).json() == 0
        assert not exported()
        await client.post("/Shop/buy", json={"sku": "tea"}, headers={"traceparent": SAMPLED})
        found = await finished(nodes[0], TRACE, "commit shipped")
    assert outline(found) == TREE
    theirs = {(each.context.span_id, each.parent.span_id if each.parent else 0) for each in exported()}
    assert theirs == {(int(row.span.span_id, 16), int(row.span.parent_id or "0", 16)) for row in found.rows}


async def test_context_passes_from_fastapi_to_coterie_to_httpx_to_coterie_to_asyncpg(
    tmp_path: Path, exported: Any, database: Any
) -> None:
    import httpx
    from fastapi import FastAPI
    from opentelemetry.instrumentation.fastapi import FastAPIInstrumentor
    from opentelemetry.instrumentation.httpx import HTTPXClientInstrumentor

    app = App("portal")

    @app.service
    class Portal:
        async def tip(self) -> int:
            return (await client.post("/Shop/tip", json={"sku": "tea"})).status_code

    portal, mounted = app.client(Portal), app.asgi(config=NodeConfig(data=str(tmp_path)))
    api = FastAPI()
    api.add_middleware(mounted.middleware)
    api.mount("/services", mounted)

    @api.post("/tip")
    async def tip() -> int:
        return await portal.tip()

    FastAPIInstrumentor.instrument_app(api, exclude_spans=["send", "receive"])
    async with (
        mounted.lifespan(),
        httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://localhost") as browser,
        shop(tmp_path, lambda: database.fetchval("SELECT 1")) as (client, nodes),
    ):
        HTTPXClientInstrumentor.instrument_client(client)
        for path in ("/tip", "/services/Portal/tip"):
            before = len(exported())
            assert (await browser.post(path, json={})).json() == 200
            assert len(exported()) == before  # All of them follow the decision not to sample.
            await browser.post(path, json={}, headers={"traceparent": SAMPLED})
            assert outline(await finished(nodes[0], TRACE))[-1] == "    SELECT @bank"
            first, *rest = ancestry(exported()[before:], "SELECT")
            assert first.startswith(f"POST {path[:4]}")
            assert rest[-7:] == [
                "Portal/tip",
                "POST",
                "POST /Shop/tip",
                "Shop/tip",
                *["Bank/charge"] * 2,
                "SELECT",
            ]


async def test_baggage_passes_between_the_api_of_opentelemetry_and_coterie(exported: Any) -> None:
    from opentelemetry import baggage, context

    app = App("shop")
    sales = app.topic("sales", str)
    seen: asyncio.Queue[dict[str, object]] = asyncio.Queue()

    @sales.subscribe(group="shipping")
    async def ship(_: str) -> None:
        seen.put_nowait(dict(baggage.get_all()))

    async def sell() -> None:
        seen.put_nowait(dict(baggage.get_all()))
        await sales.publish("tea")

    @app.workflow
    async def order() -> None:
        await step(sell)

    @app.service
    class Shop:
        async def buy(self) -> None:
            seen.put_nowait(dict(baggage.get_all()))
            token = context.attach(baggage.set_baggage("plan", "gold, yearly"))
            await order.options(id="1").start()
            context.detach(token)

    async with Cluster(app, nodes=1) as cluster:
        transport = httpx.ASGITransport(create_asgi(cluster.nodes[0], runtime=cluster.nodes[0].runtime))
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
            await client.post("/Shop/buy", headers={"baggage": "user=ada%20l,plan=free"})
        assert await seen.get() == {"user": "ada l", "plan": "free"}
        assert [await seen.get(), await seen.get()] == [{"user": "ada l", "plan": "gold, yearly"}] * 2
