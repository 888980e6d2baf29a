"""A tick that gives up half done waits for a person. Any other leaves nothing behind."""

import asyncio
from typing import Any

import pytest
from virtual import FaultyCluster, entries, until, virtual

from coterie import App, SchedulePolicy, Tick
from coterie._core.schedules import TickRecord
from coterie._core.schedules import policy as deciding
from coterie._core.schedules.inspection import schedule_states
from coterie._ops.admin.schedules import schedules, unpark_tick
from coterie._ops.doctor.diagnosis import Facts, diagnose
from coterie.errors import NotFound


class Closing(FaultyCluster):
    """A job of two effects. Between them, the first `failing` ticks raise, and all take `takes_s`."""

    def __init__(self, nodes: int = 1, *, failing: int = 1, takes_s: float = 0, **policy: Any) -> None:
        app = App("closing")
        self.counts = counts = app.map("counts", int)
        self.failing = failing
        self.dues: list[float] = []

        @app.every(10, policy=SchedulePolicy(tries=2, **policy))
        async def close(tick: Tick) -> None:
            self.dues += [] if tick.due in self.dues else [tick.due]
            await counts.update(f"{tick.due} began", lambda n: n + 1, default=0)
            await asyncio.sleep(takes_s)
            if self.dues.index(tick.due) < self.failing:
                raise OSError("no paper")
            await counts.update(f"{tick.due} ended", lambda n: n + 1, default=0)

        self.job = close
        super().__init__(app, nodes)

    async def first_becomes(self, status: str, within_s: float = 120) -> TickRecord:
        async def found() -> list[TickRecord]:
            return [run for run in (await self.job.history())[:1] if run.status == status]

        await until(found, within_s)
        return (await found())[0]

    async def effects_of(self, tick: float) -> tuple[int, int]:
        return await self.counts.get(f"{tick} began", 0), await self.counts.get(f"{tick} ended", 0)

    async def journals(self) -> list[str]:
        return [entry.key for entry in await entries(self.store, self.app) if "/log/" in entry.key]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("how", "status", "effects"),
    [("retry", "done", (1, 1)), ("restart", "done", (2, 1)), ("end", "failed", (1, 0))],
)
@virtual
async def test_a_parked_tick_stays_until_an_operator_resolves_it(how: Any, status: str, effects: Any) -> None:
    async with Closing(2) as c:
        parked = await c.first_becomes("parked")
        await until(lambda: len(c.dues) > 55, within_s=600)
        await c.job.pause()
        runtime = c.nodes[0].runtime
        assert (await schedules(runtime)).schedules[0].ticks["parked"] == 1
        facts = Facts(
            now=0,
            members=[],
            engines={},
            schedules=await schedule_states([c.job]),
        )
        [command] = [each.command for each in diagnose(facts) if each.area == "schedules"]
        assert command == f"coterie schedules unpark TARGET close {parked.tick}"
        c.failing = 0
        await unpark_tick(runtime, "close", parked.tick, how=how)
        await c.first_becomes(status)
        await asyncio.sleep(2)
        assert (await c.effects_of(parked.tick), await c.journals()) == (effects, [])
        with pytest.raises(NotFound, match="not parked"):
            await c.job.unpark(parked.tick)


@virtual
async def test_a_job_with_too_many_parked_ticks_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deciding, "MAX_PARKED", 3)
    async with Closing(failing=3, missed="skip", grace_s=1) as c:
        await asyncio.sleep(100)
        assert [run.status for run in await c.job.history()] == ["parked"] * 3
        await c.job.unpark(c.dues[1], "end")
        await asyncio.sleep(12)
        statuses = [run.status for run in await c.job.history()]
        assert statuses[:5] == ["parked", "failed", "parked", "missed", "done"]


@pytest.mark.parametrize(("dies", "status"), [(True, "crashed"), (False, "failed")])
@virtual
async def test_a_tick_that_is_left_half_done_leaves_no_keys(dies: bool, status: str) -> None:
    async with Closing(takes_s=2, crashed="leave") as c:
        await until(c.journals)
        await c.job.pause()
        if dies:
            await c.replace()
        await c.first_becomes(status)
        await asyncio.sleep(2)
        assert await c.journals() == []


@pytest.mark.parametrize(("stops", "status", "effects"), [(True, "done", (1, 1)), (False, "parked", (1, 0))])
@virtual
async def test_nodes_that_die_park_a_tick_and_nodes_that_stop_do_not(
    stops: bool, status: str, effects: Any
) -> None:
    async with Closing(failing=0, takes_s=20) as c:
        await c.first_becomes("running")
        await c.job.pause()
        for _ in range(12 if stops else 5):
            await asyncio.sleep(5)
            await (c.stop(0) if stops else c.kill(0))
            await c.add()
        assert await c.effects_of((await c.first_becomes(status)).tick) == effects


@virtual
async def test_only_the_tick_that_kills_nodes_gives_up() -> None:
    app, deaths = App("closing"), asyncio.Queue[None]()

    @app.every(1e6)
    async def guilty() -> None:
        await asyncio.sleep(1)
        deaths.put_nowait(None)
        await asyncio.Event().wait()

    @app.every(1e6)
    async def innocent() -> None:
        await asyncio.sleep(30)

    async with FaultyCluster(app) as c:
        await asyncio.gather(guilty.trigger(), innocent.trigger())
        for _ in range(5):
            await deaths.get()
            await c.replace()
        await asyncio.sleep(60)
        assert [(await job.history())[0].status for job in (guilty, innocent)] == ["failed", "done"]
        assert not [entry for entry in await entries(c.store, app) if "/log/" in entry.key]
