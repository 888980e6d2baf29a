"""A credential that expires: after a day the carrier refuses the stored token, and no label is printed.

MENDED=1 fetches a new token when the old one is refused.
"""

import os
import time
import uuid

import httpx
from fastapi import FastAPI, HTTPException

from coterie import App
from coterie.services import client, service
from coterie.testing import Simulation

MENDED = os.environ.get("MENDED") == "1"

app = App("shipping")
simulation = Simulation(app)
tokens = app.map("tokens", str)


@simulation.outside("api.carrier.example")
def carrier() -> FastAPI:
    api, expiries = FastAPI(), dict[str, float]()

    @api.post("/tokens")
    async def log_in() -> str:
        token = uuid.uuid4().hex
        expiries[token] = time.time() + 86400
        return token

    @api.post("/labels")
    async def label(token: str) -> None:
        if time.time() > expiries[token]:
            raise HTTPException(401)

    return api


@service(app)
class Shipping:
    async def print_label(self) -> None:
        async with httpx.AsyncClient(base_url="https://api.carrier.example") as http:
            token = await tokens.get("carrier")
            while True:
                if token is None:
                    token = (await http.post("/tokens")).json()
                    await tokens.put("carrier", token)
                answer = await http.post("/labels", params={"token": token})
                if not (MENDED and answer.status_code == 401):
                    break
                token = None
            answer.raise_for_status()


shipping = client(app, Shipping)


@simulation.workload(pause_s=2)
async def packer() -> None:
    await shipping.print_label()
