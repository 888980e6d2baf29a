"""The project's own tests, in the usual styles. All pass, with or without the search for races."""

import os
from contextlib import asynccontextmanager
from functools import partial

import flask
import httpx
import pytest
from fastapi import APIRouter, Depends, FastAPI
from fastapi.testclient import TestClient
from flask_sqlalchemy import SQLAlchemy
from shop import VIEWS, Base, Order, Payment
from sqlalchemy import create_engine, select
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from coterie.testing import race

URL = os.environ["DATABASE_URL"]
each_view = pytest.mark.parametrize("name", VIEWS)


def fill(session):
    Base.metadata.drop_all(session.connection())
    Base.metadata.create_all(session.connection())
    session.add(Order())
    session.commit()


def check_books(session, name):
    """Only the real request has left anything, and it has got the first id."""
    session.expire_all()
    has_paid = name not in {"faulty_raw_sql", "cured_task"}
    total = {"faulty_total": 5, "cured_total": 5, "faulty_raw_sql": 1, "cured_task": 1}.get(name, 0)
    assert session.scalars(select(Payment.id)).all() == ([1] if has_paid else [])
    assert session.get(Order, 1).total == total


def api(name, dependency, *, is_async=False, **options):
    injected = Depends(dependency)

    def endpoint(session=injected):
        VIEWS[name](session)

    async def async_endpoint(session=injected):
        await session.run_sync(VIEWS[name])

    endpoint.__name__ = async_endpoint.__name__ = name
    router = APIRouter()
    router.post("/orders/{id}")(async_endpoint if is_async else endpoint)
    app = FastAPI(**options)
    app.include_router(router)
    return app


@pytest.fixture
def engine():
    engine = create_engine(URL)
    yield engine
    engine.dispose()


@each_view
def test_flask(name):
    app = flask.Flask("shop")
    app.config["SQLALCHEMY_DATABASE_URI"] = URL
    db = SQLAlchemy(app)
    app.post("/", endpoint=f"checks.{name}")(lambda: VIEWS[name](db.session) or "")
    with app.app_context():
        fill(db.session)
        assert app.test_client().post("/").status_code == 200
        check_books(db.session, name)


@each_view
def test_committing(name, engine):
    def own_session():
        with Session(engine) as session:
            yield session

    with Session(engine) as session, TestClient(api(name, own_session)) as client:
        fill(session)
        assert client.post("/orders/1").status_code == 200
        check_books(session, name)


@each_view
def test_shared(name, engine):
    with engine.connect() as connection, connection.begin() as outer, Session(connection) as session:
        fill(session)
        assert TestClient(api(name, lambda: session)).post("/orders/1").status_code == 200
        check_books(session, name)
        outer.rollback()


@each_view
@pytest.mark.asyncio
async def test_async_shared(name):
    engine = create_async_engine(URL)
    async with engine.connect() as connection:
        await connection.begin()
        session = AsyncSession(connection)
        await session.run_sync(fill)
        transport = httpx.ASGITransport(api(name, lambda: session, is_async=True))
        async with httpx.AsyncClient(transport=transport, base_url="http://shop") as client:
            assert (await client.post("/orders/1")).status_code == 200
        await session.run_sync(check_books, name)
    await engine.dispose()


@each_view
def test_async_committing(name):
    engine = create_async_engine(URL)

    async def own_session():
        async with AsyncSession(engine) as session:
            yield session

    @asynccontextmanager
    async def lifespan(_app):
        async with AsyncSession(engine) as session:
            await session.run_sync(fill)
            yield
            await session.run_sync(check_books, name)
        await engine.dispose()

    with TestClient(api(name, own_session, is_async=True, lifespan=lifespan)) as client:
        if name == "faulty_payment":
            with pytest.raises(AssertionError, match="rows in payment: 2, but 1"):
                race(partial(client.post, "/orders/1"))
        assert client.post("/orders/1").status_code == 200


def test_instance_of_the_test(engine):
    def add_without_commit():
        order.total += 1

    with Session(engine) as session:
        fill(session)
        order = session.get(Order, 1)
        with pytest.raises(AssertionError, match="total of row 1: 1, but 2"):
            race(add_without_commit)
        assert order.total == 0


@pytest.mark.asyncio
async def test_unknown_client():
    async def send(_message):
        pass

    scope = {"type": "http", "method": "POST", "path": "/orders/1", "headers": [], "query_string": b""}
    await FastAPI()(scope, None, send)


def test_unknown_database():
    import psycopg

    def connect():
        with pytest.raises(psycopg.OperationalError):
            psycopg.connect("host=127.0.0.1 port=9")

    app = FastAPI()
    app.post("/")(connect)
    assert TestClient(app).post("/").status_code == 200
