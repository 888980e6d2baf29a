"""The providers that `apps.py` calls. One of them imports the previous release, which the lab cannot use.

    python -m benchmarks.services._app_providers NAME DATABASE

Each prints its URL and a token when it is ready.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Annotated

import sqlalchemy as sa
from sqlalchemy.orm import Session

from coterie import App, Node, NodeConfig, Principal
from coterie._ops.http.api_keys import ApiKeys
from coterie.access import ANYONE
from coterie.services import service

from .._harness import PREVIOUS, loop_factory
from .http import HOST, Order, serve_aiohttp, serve_with_uvicorn

TOKEN = "a-token-for-this-benchmark"
BY_HAND = "httpx, FastAPI"
WITH_TOKEN = "coterie"
WITH_API_KEY = "coterie, API key"

_tables = sa.MetaData()
_reservations = sa.Table(
    "reservations", _tables, sa.Column("sku", sa.Text), sa.Column("quantity", sa.Integer)
)
_replies = sa.Table(
    "replies", _tables, sa.Column("key", sa.Text, primary_key=True), sa.Column("reply", sa.Text)
)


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


async def _serve(name: str, database: str) -> None:
    sys.stdout.write(await SERVERS[name](database) + "\n")
    sys.stdout.flush()
    await asyncio.Event().wait()


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        runner.run(_serve(*sys.argv[1:]))
