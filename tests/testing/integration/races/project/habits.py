"""Common habits of views and tests, which must neither hide a race nor cause a false alarm."""

import subprocess
import time
from unittest.mock import Mock

import pytest
from checks import URL, engine, fill
from fastapi import BackgroundTasks, FastAPI, HTTPException
from fastapi.testclient import TestClient
from shop import Order, Payment, faulty_task, notify
from sqlalchemy import NullPool
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

__all__ = ["engine"]


@pytest.fixture
def session(engine):
    with Session(engine) as session:
        fill(session)
        session.add(Payment(details=[]))
        session.commit()
        yield session


def post(view):
    app = FastAPI()
    app.post("/")(view)
    assert TestClient(app).post("/").status_code == 200


def test_code_that_is_deleted(session):
    def redeem():
        code = session.get(Payment, 1)
        if code is None:
            raise HTTPException(400)
        session.delete(code)

    post(redeem)


def test_json_with_a_timestamp(session):
    def append():
        payment = session.get(Payment, 1)
        payment.details = [*payment.details, time.time()]

    post(append)


def test_mock_without_a_name(session, monkeypatch):
    def send():
        faulty_task(session)

    monkeypatch.setattr(notify, "delay", Mock())
    post(send)


def test_repetition_that_cannot_be_tried(session, monkeypatch):
    calls = []

    def subscribe():
        if calls:
            subprocess.run(["true"], check=True)
        calls.append(None)
        faulty_task(session)

    monkeypatch.setattr(notify, "delay", Mock())
    post(subscribe)


def test_new_ids_in_json(session):
    def link():
        order = Order()
        session.add(order)
        session.commit()
        payment = session.get(Payment, 1, with_for_update=True)
        payment.details = [*payment.details, order.id]

    post(link)


def test_background_task(session):
    def defer(tasks: BackgroundTasks):
        session.add(Order())
        tasks.add_task(notify.delay)

    post(defer)


@pytest.mark.usefixtures("session")
def test_commit_that_only_flushes():
    shared = AsyncSession(create_async_engine(URL.replace("sqlite", "sqlite+aiosqlite"), poolclass=NullPool))
    shared.commit = shared.flush

    async def send_after_commit():
        shared.add(Order())
        await shared.commit()
        notify.delay()
        await shared.close()

    post(send_after_commit)


def test_session_that_never_commits(session):
    def discard():
        with Session(session.bind) as own:
            own.get(Order, 1).total += 1
            own.flush()

    post(discard)


def test_pending_fixture(session):
    def add():
        session.get(Order, 2).total += 1

    session.add(Order())
    post(add)
