"""Behind a pooler, the engine shares its sessions with the application, and must not disturb them."""

import asyncio
from contextlib import ExitStack

import lab
import psycopg
import pytest
from core.runs.real_nodes import running
from lab.servers.pooler import Pooler
from postgres_tools import engine_at
from servers import shared

from coterie import App
from coterie._core.engines.postgres.participant import PostgresParticipant
from coterie._core.ports.log import Record
from coterie._core.system import SystemEntropy

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres", "pgbouncer")]

SESSIONS = 5

app = App("shop")
stock = app.map("stock", int)


@app.task(queue=app.queue("work", concurrency=2))
async def restock(item: str) -> None:
    await stock.update(item, lambda count: count + 1, default=0)


async def use_every_part_of_the_engine(url: str) -> None:
    async with running(app, url, nodes=2):
        await asyncio.gather(*(restock(item) for item in ("tea", "jam", "tea")))
        assert len(await restock.find("done")) == 3
    async with engine_at(url) as engine:
        await engine.log.create("topic", 2)
        await asyncio.gather(*(engine.log.append("topic", number, [Record(b"")]) for number in range(2)))
        await engine.log.read("topic", 0, 0)


def changed_settings(url: str) -> set[str]:
    """Return what was set in any of the pooler's sessions, even to its old value."""
    names: set[str] = set()
    with ExitStack() as transactions:  # Each open transaction occupies another session.
        for _ in range(SESSIONS):
            connection = transactions.enter_context(psycopg.connect(url))
            rows = connection.execute("SELECT name FROM pg_settings WHERE source = 'session'")
            names.update(name for (name,) in rows)
    return names


async def test_the_engine_changes_no_setting_of_a_pooled_session() -> None:
    server = lab.start("postgres", settings={"jit": "on", "log_statement": "all", "fsync": "off"})
    async with server, Pooler(server.addresses[0], size=SESSIONS) as pooler:
        url = f"postgresql://postgres@{pooler.address}/coterie"
        assert changed_settings(url) == set()
        await use_every_part_of_the_engine(url)
        assert "SET client_encoding" not in server.members[0].log.read_text()
        assert changed_settings(url) == set()


async def test_a_participant_of_two_phase_commit_resets_no_pooled_session() -> None:
    async with Pooler(shared("postgres").addresses[0], size=1) as pooler:
        url = f"postgresql://postgres@{pooler.address}/coterie"
        with psycopg.connect(url, autocommit=True) as application:
            application.execute("SET statement_timeout = '77s'")
            participant = PostgresParticipant(url, entropy=SystemEntropy())
            branch = await participant.begin()
            await branch.close()
            await participant.close()
            assert application.execute("SHOW statement_timeout").fetchone() == ("77s",)
