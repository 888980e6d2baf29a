"""`cluster.advance` skips time, and does the work that falls due on the way."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from core.runs.real_nodes import running
from sqlalchemy import MetaData
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from coterie import App, first, now, receive, sleep, step
from coterie.errors import InvalidArgument, NotRunning
from coterie.testing import Cluster, cluster_fixture

DAY = timedelta(days=1)
app = App("clocks")
approved = app.signal("approved", bool)
notes: list[str] = []
cluster = cluster_fixture(app)


@pytest.fixture(autouse=True)
def no_notes() -> None:
    notes.clear()


@app.task
def note(text: str) -> None:
    notes.append(text)


@app.workflow
async def remind() -> float:
    began = now()
    for day in range(3):
        if (await first(receive(approved), sleep(DAY)))[0] == 0:
            break
        await step(note, f"day {day + 1}")
    return (now() - began) / DAY


@app.workflow
async def digest(reader: str) -> None:
    await step(note, reader)


digests = app.schedules(digest)


async def test_timers_delays_and_timeouts_come_in_their_order(engine_url: str) -> None:
    async with Cluster(app, nodes=2, engine=engine_url) as cluster:
        run = await remind.start()
        late = await remind.options(timeout_s=DAY / 2).start()
        await note.options(after_s=1.5 * DAY).start("delayed")
        await cluster.advance(2.9 * DAY)
        assert notes == ["day 1", "delayed", "day 2"]
        assert (await late.status()).status in {"failed", "cancelled"}
        await cluster.advance(0.2 * DAY)
        assert (await run.status()).status == "done"
        assert await run.result() == pytest.approx(3, abs=0.001)


async def test_each_nightly_tick_is_reached(engine_url: str) -> None:
    async with Cluster(app, nodes=2, engine=engine_url) as cluster:
        await digests.add("ada", "ada", cron="0 3 * * *")
        await cluster.advance(datetime.now(UTC) + 3 * DAY)
        assert notes == ["ada"] * 3


def test_a_plain_test_skips_time(cluster) -> None:
    run = remind.sync.start()
    cluster.advance(1.5 * DAY)
    run.signal(approved, True)
    assert run.result() == pytest.approx(1.5, abs=0.001)
    assert notes == ["day 1"]


async def test_a_frequent_schedule_does_not_hold_up_a_long_skip() -> None:
    async with Cluster(app, nodes=1) as cluster:
        await digests.add("ada", "ada", every_s=1)
        await cluster.advance(30 * DAY)
        assert 100 <= len(notes) < 200


async def test_a_start_in_a_transaction_of_the_user_counts_from_the_skipped_time(tmp_path: Path) -> None:
    own = App("own")
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/own.db")
    sessions = async_sessionmaker(engine)
    metadata = MetaData()
    db = own.sqlalchemy(sessions, metadata)
    async with engine.begin() as connection:
        await connection.run_sync(metadata.create_all)

    @own.task
    async def later() -> None:
        notes.append("later")

    async with Cluster(own, nodes=1) as cluster:
        await cluster.advance(10 * DAY)
        async with sessions.begin() as session:
            run = await db.start(session, later.options(after_s=DAY, expires=60))
        await cluster.advance(0.9 * DAY)
        await run.reschedule(after_s=DAY)
        await cluster.advance(0.9 * DAY)
        assert notes == []
        await cluster.advance(0.2 * DAY)
        assert notes == ["later"]
    await engine.dispose()


async def test_time_is_skipped_only_forwards_and_only_in_a_test_cluster(tmp_path: Path) -> None:
    engine = f"sqlite:///{tmp_path}/shared.db"
    with pytest.raises(NotRunning, match="needs a running test cluster"):
        await Cluster(app).advance(1)
    async with Cluster(app, nodes=1) as cluster:
        for to in (-1, float("nan"), datetime(2020, 1, 1, tzinfo=UTC), datetime(2999, 1, 1), "3d"):  # noqa: DTZ001
            with pytest.raises(InvalidArgument):
                await cluster.advance(to)
    async with running(app, engine, name="real"), Cluster(app, nodes=1, engine=engine) as cluster:
        with pytest.raises(NotRunning, match="the node real"):
            await cluster.advance(1)
