"""The gateway inside other ASGI apps."""

import asyncio
from typing import Any

import httpx
import pytest
from fastapi import FastAPI
from openapi_spec_validator import OpenAPIV31SpecValidator
from ops.http.server.gateway_sample import Sample
from starlette.applications import Starlette
from starlette.routing import Mount

from coterie._ops.http import GatewayConfig

pytestmark = pytest.mark.ci


def _fastapi(sample: Sample) -> Any:
    app = FastAPI()

    @app.get("/own")
    async def own() -> str:
        return "own"

    app.mount("/api", sample.asgi())
    return app


def _nested(sample: Sample) -> Any:
    return Starlette(routes=[Mount("/v1", routes=[Mount("/api", sample.asgi())])])


@pytest.mark.parametrize(("make", "root"), [(_fastapi, "/api"), (_nested, "/v1/api")])
async def test_calls_and_links_respect_the_root_path(sample: Sample, make: Any, root: str) -> None:
    transport = httpx.ASGITransport(make(sample))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
        reply = await client.post(f"{root}/Shop/count", json={"to": 2})
        assert (reply.status_code, reply.text) == (200, "0\n1\n")
        reply = await client.post(f"{root}/Shop/buy", json={})
        assert reply.status_code == 400
        document = (await client.get(f"{root}/openapi.json")).json()
        OpenAPIV31SpecValidator(document).validate()
        assert document["servers"] == [{"url": root}]
        index = (await client.get(f"{root}/")).json()
        assert index["services"]["Shop"]["buy"]["path"] == f"{root}/Shop/buy"
        assert index["links"]["metrics"] == f"{root}/metrics"
        page = (await client.get(f"{root}/", headers={"accept": "text/html"})).text
        assert f'action="{root}/Shop/buy"' in page
        assert (await client.get(f"{root}/healthz")).status_code == 200
        assert (await client.post(f"{root}x/Shop/buy", json={})).status_code == 404


@pytest.mark.parametrize(
    ("options", "status"),
    [({}, 403), ({"trusted_hosts": ("shop.example",)}, 200), ({"token": "t" * 16}, 200)],
)
async def test_only_loopback_host_names_are_trusted_by_default(
    sample: Sample, options: Any, status: int
) -> None:
    transport = httpx.ASGITransport(sample.asgi(GatewayConfig(**options)))
    headers = {"Authorization": f"Bearer {'t' * 16}"}
    async with httpx.AsyncClient(
        transport=transport, base_url="http://shop.example", headers=headers
    ) as client:
        assert (await client.post("/Shop/nothing")).status_code == status
        assert (await client.get("/openapi.json")).status_code == status


@pytest.mark.parametrize(
    ("options", "address", "status"),
    [
        ({}, "203.0.113.7", 403),
        ({}, "::ffff:203.0.113.7", 403),
        ({}, "", 403),
        ({"trusted_hosts": ("localhost",)}, "203.0.113.7", 403),
        ({}, "127.0.0.2", 200),
        ({}, "::1", 200),
        ({}, "::ffff:127.0.0.1", 200),
        ({"token": "t" * 16}, "203.0.113.7", 200),
    ],
)
async def test_without_credentials_only_loopback_clients_are_served(
    sample: Sample, options: Any, address: str, status: int
) -> None:
    transport = httpx.ASGITransport(sample.asgi(GatewayConfig(**options)), client=(address, 1))
    headers = {"Authorization": f"Bearer {'t' * 16}"}
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost", headers=headers) as client:
        assert (await client.post("/Shop/nothing")).status_code == status
        assert (await client.get("/healthz")).status_code == 200


async def test_routes_of_the_host_framework_keep_working(sample: Sample) -> None:
    transport = httpx.ASGITransport(_fastapi(sample))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
        assert (await client.get("/own")).json() == "own"
        assert "/own" in (await client.get("/openapi.json")).json()["paths"]


async def test_lifespan_and_websocket_are_answered(sample: Sample) -> None:
    # As an ASGI server would ask that runs the app by itself.
    app = sample.asgi()
    for kind, sent in (
        ({"type": "lifespan"}, ["lifespan.startup.complete", "lifespan.shutdown.complete"]),
        (
            {"type": "websocket", "path": "/", "headers": [(b"host", b"localhost")], "query_string": b""},
            ["websocket.close"],
        ),
    ):
        incoming: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
        answers: list[str] = []
        first = "websocket.connect" if kind["type"] == "websocket" else "lifespan.startup"
        for message in (first, "lifespan.shutdown"):
            incoming.put_nowait({"type": message})

        async def send(message: Any, answers: list[str] = answers) -> None:
            answers.append(message["type"])

        await app(kind, incoming.get, send)
        assert answers == sent


async def test_an_external_cancellation_propagates(sample: Sample) -> None:
    # The guard turns only its own cancellations into errors.
    app = sample.asgi()
    never = asyncio.Event()
    sent = []

    async def receive() -> dict[str, Any]:
        if not sent:
            sent.append("request")
            return {"type": "http.request", "body": b"", "more_body": False}
        await never.wait()
        return {"type": "http.disconnect"}

    async def send(_message: Any) -> None:
        raise AssertionError("nothing is to be sent")

    scope = {
        "type": "http", "method": "POST", "path": "/Shop/hold", "query_string": b"",
        "headers": [(b"host", b"localhost")], "client": ("127.0.0.1", 1),
    }  # fmt: skip
    task = asyncio.create_task(app(scope, receive, send))
    await sample.shop.entered.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert app.running == 0
