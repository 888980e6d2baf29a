"""Each workload asserts what one part of PostgreSQL does in a universe, through the drivers in turn."""

import asyncio
import select
import threading
import time
from contextlib import nullcontext
from datetime import UTC

import asyncpg
import psycopg
import psycopg2
import pytest

from coterie import App
from coterie.testing import Simulation

app = App("features")
simulation = Simulation(app)
URL = "postgresql://shop:secret@production.example:6432/shop?sslmode=require"
once = simulation.workload(pause_s=1.0)


@simulation.simulated_database
def schema(url: str) -> None:
    with psycopg.connect(url) as sql:
        sql.execute("""
            CREATE TABLE notes (
                id uuid DEFAULT gen_random_uuid(), at timestamptz DEFAULT CURRENT_TIMESTAMP, body text,
                lock_timeout int
            );
            CREATE TABLE bulk (line text);
        """)


def seconds_of(wait, error=None) -> float:
    began = time.monotonic()
    with pytest.raises(error) if error else nullcontext():
        wait()
    return round(time.monotonic() - began)


@once
def clocks() -> None:
    with psycopg.connect(URL) as sql:
        text = "CURRENT_DATE, and it's SET lock_timeout = 1"
        insert = "INSERT INTO notes (body) VALUES (%s) RETURNING id, at, body"
        key, at, body = psycopg.ClientCursor(sql).execute(insert, [text]).fetchone()
        assert (key.version, body) == (4, text)
        assert abs(at.timestamp() - time.time()) < 1
        assert seconds_of(lambda: sql.execute("SELECT pg_sleep(20)")) in {20, 21}
        row = sql.execute("SELECT CURRENT_DATE, now(), clock_timestamp() - now(), localtimestamp(0)")
        assert row.description[0].name == "current_date"
        today, now, passed, local = row.fetchone()
        assert (today, now, local.microsecond) == (at.astimezone(UTC).date(), at, 0)
        assert 20 <= passed.seconds <= 21
        sql.execute("UPDATE notes SET lock_timeout = 5 WHERE id = %s", [key])


@once
def timeouts() -> None:
    holder, waiter = psycopg2.connect(URL), psycopg2.connect(URL, options="-c statement_timeout=7s")
    run, lock = waiter.cursor().execute, "SELECT pg_advisory_xact_lock(1)"
    holder.cursor().execute(lock)
    assert (
        seconds_of(lambda: run(f"SET LOCAL lock_timeout = '3s'; {lock}"), psycopg2.errors.LockNotAvailable)
        == 3
    )
    waiter.rollback()
    assert seconds_of(lambda: run(lock), psycopg2.errors.QueryCanceled) == 7
    waiter.rollback()
    threading.Timer(2, waiter.cancel).start()
    assert seconds_of(lambda: run("SELECT pg_sleep(60)"), psycopg2.errors.QueryCanceled) == 2
    waiter.rollback()
    holder.cursor().execute("SELECT set_config(%s, '4000', true)", ["idle_in_transaction_session_timeout"])
    assert seconds_of(lambda: run(lock)) == 4
    with pytest.raises(psycopg2.Error, match="idle-in-transaction"):
        holder.commit()
    waiter.close()


@once
async def cancellations() -> None:
    holder, waiter = await asyncpg.connect(URL), await psycopg.AsyncConnection.connect(URL, autocommit=True)
    await holder.execute("SELECT pg_advisory_lock($1)", 2)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(2):
            await waiter.execute("SELECT pg_advisory_lock(%s)", [2])
    await waiter.execute("SELECT pg_advisory_lock(3)")
    with pytest.raises(TimeoutError):
        await holder.execute("SELECT pg_advisory_lock($1)", 3, timeout=2)
    with pytest.raises(asyncpg.UndefinedTableError):
        await holder.fetch("SELECT * FROM nothing WHERE 1 = $1", 1)
    first = asyncio.create_task(waiter.execute("SELECT pg_advisory_lock(2)"))
    await asyncio.sleep(1)
    with pytest.raises(asyncpg.DeadlockDetectedError):
        await holder.execute("SELECT pg_advisory_lock(3)")
    await holder.close()
    await first
    await waiter.close()
    holder = await asyncpg.connect(URL)
    await holder.execute("SELECT pg_advisory_lock(3)", timeout=2)  # libpq tells nobody that it has closed.
    await holder.close()


@once
def notifications() -> None:
    listener = psycopg2.connect(URL)
    listener.autocommit = True
    listener.cursor().execute("LISTEN news")
    with psycopg.connect(URL) as sql:
        sql.execute("SELECT pg_notify('news', 'hello')")
        assert select.select([listener], [], [], 1)[0] == []
    assert select.select([listener], [], [], 1)[0] == [listener]
    listener.poll()
    assert [each.payload for each in listener.notifies] == ["hello"]
    listener.close()


@simulation.workload(pause_s=3.0)
def much_data() -> None:
    with psycopg.connect(URL) as sql, sql.transaction(force_rollback=True), sql.cursor() as cursor:
        with cursor.copy("COPY bulk FROM STDIN") as copy:
            copy.write(("x" * 999 + "\n") * 600)
        cursor.executemany("INSERT INTO bulk VALUES (%s)", [["y" * 1000]] * 20)
        assert sum(len(line) for (line,) in cursor.execute("SELECT line FROM bulk")) == 619_400
