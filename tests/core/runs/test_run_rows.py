"""Runs as rows of PostgreSQL: the view `runs`, corrupt rows, and copies from and to another engine."""

import asyncio
import json
from datetime import timedelta
from pathlib import Path

import asyncpg
import pytest
from core.runs.real_nodes import eventually, query, results, running, until_status
from payload_codecs import Encrypting
from seeds import nightly
from virtual import entries

from coterie import App, Handle, NodeConfig, Retry
from coterie._core.runs.payloads import INLINE_BYTES
from coterie._ops.data import copy_data

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres")]


async def greet(name: str, times: int = 1) -> str:
    return name * times


async def refuse(reason: str) -> None:
    raise ValueError(reason)


async def test_the_view_describes_runs_and_is_read_only(postgres_url: str) -> None:
    app = App("shop")
    task = app.task(version=2, queue=app.queue("mails"))(greet)
    async with running(app, postgres_url):
        await task.options(id="a/1", attributes={"user": "ada"}).run("Ada", 2)
        await task.options(id="b", after_s=3600).start("Bob")
    [done, later] = await query(postgres_url, "SELECT * FROM runs ORDER BY id")
    assert None not in [done.pop(column) for column in ("created_at", "began_at", "ended_at")]
    assert done == {
        "app": "shop",
        "task": "greet",
        "version": 2,
        "id": "a/1",
        "queue": "mails",
        "status": "done",
        "wakes_at": None,
        "attempts": 1,
        "error_type": None,
        "error_message": None,
        "attributes": '{"user": "ada"}',
        "arguments": '{"name": "Ada", "times": 2}',
    }
    assert [later["status"], later["began_at"], later["ended_at"]] == ["scheduled", None, None]
    assert later["wakes_at"] - later["created_at"] > timedelta(minutes=59)
    with pytest.raises(asyncpg.ObjectNotInPrerequisiteStateError):
        await query(postgres_url, "DELETE FROM runs")


@pytest.mark.parametrize(("status", "backoff_s"), [("failed", 0.001), ("retrying", 3600)])
async def test_nul_in_an_error_is_replaced_only_in_the_view(
    postgres_url: str, status: str, backoff_s: float
) -> None:
    app = App("shop")
    task = app.task(retry=Retry(attempts=2, base_s=backoff_s, longest_s=backoff_s))(refuse)
    async with running(app, postgres_url):
        run = await task.start("a\0b: \\u0000")
        await until_status(run, status)
        assert "a\0b" in (await run.status()).error
    [row] = await query(postgres_url, "SELECT * FROM runs")
    shown = "a\N{REPLACEMENT CHARACTER}b: \\u0000"
    assert [row["status"], row["attempts"], row["error_type"]] == [status, 2, "ValueError"]
    assert row["error_message"] == shown
    assert json.loads(row["arguments"]) == {"reason": shown}


@pytest.mark.parametrize(
    ("codec", "size"),
    [(Encrypting(), 1), (None, INLINE_BYTES // 2), (None, INLINE_BYTES * 2)],
    ids=["encrypted", "large", "in a blob"],
)
async def test_the_view_omits_large_or_hidden_arguments(
    postgres_url: str, codec: Encrypting | None, size: int
) -> None:
    app = App("shop", payload_codec=codec)
    task = app.task(queue=app.queue("mails"))(greet)
    async with running(app, postgres_url):
        assert await task("x" * size) == "x" * size
    assert await query(postgres_url, "SELECT status, arguments FROM runs") == [
        {"status": "done", "arguments": None}
    ]


CORRUPT = "UPDATE run_rows SET record = 'garbage' WHERE id = 'bad'"


@pytest.mark.parametrize("after_s", [0, 0.01], ids=["queued", "scheduled"])
@pytest.mark.parametrize("concurrency", [nightly(None), 1])
async def test_a_corrupt_row_holds_up_only_itself(
    postgres_url: str, concurrency: int | None, after_s: float
) -> None:
    app = App("shop")
    task = app.task(queue=app.queue("mails", concurrency=concurrency))(greet)
    async with app.connect(postgres_url):
        await task.options(id="bad", after_s=after_s).start("Eve")
        good = await task.options(id="good", after_s=after_s).start("Ada")
    await query(postgres_url, CORRUPT)
    async with running(app, postgres_url):
        assert await results(good) == ["Ada"]
        assert [run.id for run in await task.find()] == ["good"]
    [bad] = await query(postgres_url, "SELECT record FROM run_rows WHERE id = 'bad'")
    assert bad["record"].endswith(b"garbage")  # The note of a claim may be in front.


async def test_a_corrupt_row_of_a_dead_owner_frees_its_slot(postgres_url: str) -> None:
    app = App("shop")

    @app.task(queue=app.queue("single", concurrency=1))
    async def wait(seconds: float) -> None:
        await asyncio.sleep(seconds)

    async with running(app, postgres_url, lease_s=1) as node:
        await until_status(await wait.options(id="bad").start(3600), "running")
        await node.crash()
    await query(postgres_url, CORRUPT)
    async with running(app, postgres_url, lease_s=1):
        await results(await wait.start(0))


async def test_runs_in_each_state_finish_after_a_copy_to_postgres_and_back(
    postgres_url: str, tmp_path: Path
) -> None:
    app = App("shop")
    began: list[str] = []
    may_end = asyncio.Event()

    @app.task(queue=app.queue("work", per_key=1))
    async def work(name: str) -> str:
        began.append(name)
        if name.startswith("running"):
            await may_end.wait()
        return name

    async def start(state: str, key: str, after_s: float = 0) -> Handle[str]:
        name = f"{state} {key}"
        return await work.options(id=name, key=key, after_s=after_s, attributes={"key": key}).start(name)

    async def leave_runs(engine: str, key: str) -> list[Handle[str]]:
        async with running(app, engine) as node:
            runs = [await start(state, key) for state in ("done", "running", "queued")]
            await eventually(lambda: f"running {key}" in began)
            await node.crash()
        async with app.connect(engine):
            runs.append(await start("scheduled", key, after_s=0.1))
            store = work._definition.runs().store
            for entry in await entries(store, app):
                if entry.lease and node.id in entry.key:  # A copy is refused while the node is a member.
                    await store.revoke(entry.lease)
        return runs

    async def statuses(engine: str, key: str) -> dict[str, str]:
        async with app.connect(engine):
            return {run.id: run.status for run in await work.find(attributes={"key": key})}

    first = f"sqlite:///{tmp_path}/first.db"
    last = f"sqlite:///{tmp_path}/last.db"
    runs = []
    for source, target, key in [(first, postgres_url, "a"), (postgres_url, last, "b")]:
        runs += await leave_runs(source, key)
        await copy_data(app, NodeConfig(engine=source), target)
        expected = {f"{state} {key}": state for state in ("done", "running", "queued", "scheduled")}
        assert await statuses(target, key) == expected
    may_end.set()
    async with running(app, last, lease_s=1):
        assert await results(*runs) == [run.id for run in runs]
        assert len(await work.find("done")) == 8
    assert began.count("done a") == began.count("done b") == 1
