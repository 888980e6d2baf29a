"""A web program in a test: its endpoints run on the `Cluster`, and errors have their status everywhere."""

from pathlib import Path
from typing import Any

import httpx
import pytest
from fastapi import FastAPI, HTTPException
from fastapi.responses import JSONResponse, StreamingResponse

from coterie import App, CoterieError
from coterie._core.ports import Durability
from coterie.errors import InvalidConfiguration, Overloaded
from coterie.services import service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

app = App("tickets")
seats = app.map("seats", str)


@app.error(status=409)
class SeatTaken(CoterieError):
    """Somebody else has the seat."""


class Handled(SeatTaken):
    """The program answers this one itself."""


@service(app)
class Box:
    async def hold(self, seat: str) -> str:
        raise SeatTaken(f"{seat} is sold")


node = app.asgi()
api = FastAPI(lifespan=node.lifespan)
api.add_middleware(node.middleware)
api.mount("/services", node)


@api.exception_handler(Handled)
async def _handle(*_: Any) -> JSONResponse:
    return JSONResponse("handled", 418)


@api.get("/seats/{seat}")
async def show(seat: str) -> str | None:
    return await seats.get(seat)


@api.get("/fail/{how}")
async def fail(how: str) -> Any:
    async def begins_and_fails() -> Any:
        yield "begun"
        raise SeatTaken("too late")

    if how == "stream":
        return StreamingResponse(begins_and_fails())
    raise {
        "declared": SeatTaken("a1 is sold"),
        "handled": Handled(""),
        "coterie": Overloaded("later"),
        "http": HTTPException(404),
        "bug": ZeroDivisionError(),
    }[how]


def client(**options: Any) -> httpx.AsyncClient:
    return httpx.AsyncClient(transport=httpx.ASGITransport(api, **options), base_url="http://localhost")


async def test_endpoints_run_on_the_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("ada", "bob"):
        async with Cluster(app, nodes=2) as cluster, node.lifespan(), client() as http:
            assert (await http.get("/seats/a1")).json() is None
            await seats.put("a1", name)
            assert (await http.get("/seats/a1")).json() == name
            await cluster.kill(0)
            assert (await http.get("/seats/a1")).json() == name
            reply = await http.post("/services/Box/hold", json={"seat": "a1"})
            assert (reply.status_code, reply.json()["code"]) == (409, "SeatTaken")
    assert not list(tmp_path.iterdir())


async def test_an_error_has_its_status_in_the_programs_own_endpoints() -> None:
    async with Cluster(app, nodes=1), client(raise_app_exceptions=False) as http:
        replies = {
            how: await http.get(f"/fail/{how}") for how in ("declared", "handled", "coterie", "http", "bug")
        }
        statuses = {how: reply.status_code for how, reply in replies.items()}
        assert statuses == {"declared": 409, "handled": 418, "coterie": 503, "http": 404, "bug": 500}
        assert replies["declared"].headers["content-type"] == "application/problem+json"
        assert replies["declared"].json()["detail"] == "a1 is sold"
        assert "retry-after" in replies["coterie"].headers
    async with Cluster(app, nodes=1), client() as http:
        with pytest.raises(SeatTaken, match="too late"):
            await http.get("/fail/stream")


async def test_an_app_that_needs_durable_writes_runs_in_a_cluster() -> None:
    bank = App("bank")
    ledger = bank.map("ledger", int, durability=Durability.POWER_LOSS)
    for engine in (None, "sqlite"):
        async with Cluster(bank, nodes=2, engine=engine) as cluster:
            await ledger.put("ada", 100)
            await cluster.kill(0)
            assert await ledger.get("ada") == 100
    with pytest.raises(InvalidConfiguration):
        await Cluster(bank, engine="nothing:").__aenter__()
