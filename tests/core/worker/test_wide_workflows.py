"""Branches share their commits, large histories continue, and runs that have left keep no memory."""

import asyncio
import gc
import weakref
from collections import Counter
from contextlib import suppress
from dataclasses import replace

import pytest
from virtual import FaultyCluster, virtual

from coterie import App, CoterieError, Retry, gather, receive, sleep, step
from coterie._core.runs import payloads, writer
from coterie._ops.doctor.doctor import doctor
from coterie.errors import Cancelled, Parked, RemoteError

app = App("wide")
go = app.signal("go", int)
ONCE = Retry(attempts=1)
calls: Counter[int] = Counter()
broken = [False]


@pytest.fixture(autouse=True)
def _reset() -> None:
    calls.clear()
    broken[0] = False


async def fetch(number: int, size: int = 0) -> bytes:
    calls[number] += 1
    return bytes(size)


child = app.task(name="child")(fetch)


async def finish() -> None:
    if broken[0]:
        raise LookupError("not yet")


@app.workflow
async def fan_out(kind: str, count: int, size: int = 0, limit: int = 50) -> int:
    async def branch(number: int) -> bytes:
        if kind == "timer":
            await sleep(5)
            return b""
        return await step(child if kind == "child" else fetch, number, size)

    results = await gather(map(branch, range(count)), limit=limit)
    await step(finish, retry=ONCE)
    return sum(map(len, results))


@pytest.mark.parametrize("kind", ["step", "timer", "child"])
@virtual
async def test_branches_share_their_commits(kind: str) -> None:
    async with FaultyCluster(app) as cluster:
        await fan_out(kind, 300)
        pages = [each for each in cluster.writes if "/log/" in each and "-child/" not in each]
    assert calls == Counter(range(0 if kind == "timer" else 300))
    assert 0 < len(pages) < 60


@virtual
async def test_a_history_above_the_limit_of_a_value_is_stored_retried_and_forked(monkeypatch) -> None:
    for module in (payloads, writer):
        monkeypatch.setattr(module, "MAX_BYTES", 200_000)
    monkeypatch.setattr(writer, "_MAX_PAGE_BYTES", 100_000, raising=False)
    broken[0] = True
    async with FaultyCluster(app):
        run = await fan_out.start("step", 20, 40_000)
        with pytest.raises(RemoteError, match="not yet"):
            await run.result()
        broken[0] = False
        assert await (await run.fork("finish")).result() == 800_000
        await run.retry()
        assert await run.result() == 800_000
    assert calls == Counter(range(20))


@app.workflow
async def grow(size: int) -> int:
    await gather((step(fetch, number, size) for number in range(12)), limit=3)
    await receive(go)
    await gather((step(fetch, number, size) for number in range(12, 30)), limit=3)
    return 30


@pytest.mark.parametrize(
    ("setting", "limit", "size"), [("history_records", 20, 0), ("history_mb", 1, 50_000)]
)
@virtual
async def test_a_full_history_parks_its_run_until_the_setting_is_raised(setting, limit, size) -> None:
    async with FaultyCluster(app) as cluster:
        roomy = (await cluster.stop(0)).config
        node = await cluster._start(replace(roomy, **{setting: limit}))
        run = await grow.start(size)
        await asyncio.sleep(30)
        findings = (await doctor(node.runtime)).findings
        assert [each.subjects for each in findings if each.check == "long_history"] == [(run.path,)]
        await run.signal(go, 1)
        with pytest.raises(Parked, match=f"{setting} and retry.*continue_as_new"):
            await run.result()
        assert 12 < len(calls) < 30
        await cluster.stop(0)
        await cluster.add()
        await run.retry()
        assert await run.result() == 30
    assert calls == Counter(range(30))


@app.workflow
async def poll(turns: int) -> str:
    for number in range(10):
        await step(fetch, number, 50_000)
    return await poll.continue_as_new(turns - 1) if turns else "done"


@virtual
async def test_a_workflow_that_continues_as_new_never_fills_its_history() -> None:
    async with FaultyCluster(app) as cluster:
        roomy = (await cluster.stop(0)).config
        await cluster._start(replace(roomy, history_records=20, history_mb=1))
        assert await poll(5) == "done"


@app.workflow
async def too_wide() -> None:
    await gather(step(fetch, number, undo=fetch) for number in range(30))


@virtual
async def test_the_steps_that_a_full_history_has_refused_are_not_undone() -> None:
    async with FaultyCluster(app) as cluster:
        await cluster._start(replace((await cluster.stop(0)).config, history_records=20))
        run = await too_wide.start()
        with pytest.raises(Parked):
            await run.result()
        await run.cancel()
        with pytest.raises(Cancelled):
            await run.result()
    assert not calls


class Table:
    """Stands for a large value."""


tables: weakref.WeakSet[Table] = weakref.WeakSet()


async def load_and_fail() -> None:
    table = Table()
    tables.add(table)
    raise LookupError("no such row")


failing_task = app.task(name="failing_task", retry=ONCE)(load_and_fail)


@app.workflow
async def failing_workflow(attempts: int) -> None:
    await step(load_and_fail, retry=Retry(attempts=attempts, base_s=3600, longest_s=3600))


@virtual
async def test_runs_that_have_failed_or_wait_keep_no_variables(caplog) -> None:
    caplog.set_level("CRITICAL")  # Its records would keep the tracebacks.
    gc.disable()
    try:
        async with FaultyCluster(app):
            await failing_workflow.start(2)
            for failing in (failing_task(), failing_workflow(1)):
                with suppress(CoterieError):
                    await failing
            await asyncio.sleep(30)
            assert len(tables) == 0
    finally:
        gc.enable()
