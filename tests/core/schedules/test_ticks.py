"""Each tick of a schedule runs once in the cluster, and its policy says what becomes of the others."""

import asyncio
from itertools import pairwise
from typing import Any

import pytest
from safeguards import fails_without
from virtual import Fault, FaultyCluster, simulate, until, virtual

from coterie import App, SchedulePolicy, Tick
from coterie._ops.admin.schedules import ScheduleSummary, schedules
from coterie.errors import Fenced, InvalidConfiguration

PERIOD_S = 10
EVERY_TICK = SchedulePolicy(missed="all", overlap="queue", crashed="again")


class Ticking(FaultyCluster):
    """A job that counts its tick in a map, waits for `takes_s`, and counts it again."""

    def __init__(self, nodes: int = 1, *, policy: SchedulePolicy = EVERY_TICK, takes_s: float = 0) -> None:
        app = App("ticking")
        self.counts = counts = app.map("counts", int)
        self.ticks: list[Tick] = []
        self.takes_s = takes_s

        @app.every(PERIOD_S, policy=policy)
        async def work(tick: Tick) -> None:
            self.ticks.append(tick)
            await counts.update(f"{tick.due} began", lambda n: n + 1, default=0)
            await asyncio.sleep(self.takes_s)
            await counts.update(f"{tick.due} ended", lambda n: n + 1, default=0)

        super().__init__(app, nodes)

    async def shown(self) -> ScheduleSummary:
        """Return what `coterie schedules` shows."""
        return (await schedules(self.nodes[0].runtime)).schedules[0]

    async def outcomes(self) -> list[tuple[str, int]]:
        return [(each.outcome, each.ticks) for each in (await self.shown()).history]

    async def kill_the_runner(self) -> None:
        [running] = (await self.shown()).running
        await self.kill([node.name for node in self.nodes].index(running.node))

    async def after_a_tick(self, seconds: float) -> None:
        """Sleep until `seconds` after the next tick is due."""
        await asyncio.sleep(PERIOD_S - self.nodes[0]._clock.time() % PERIOD_S + seconds)

    async def check_each_tick_had_its_effects_once(self, at_least: int) -> None:
        due = sorted({tick.due for tick in self.ticks})
        assert len(due) >= at_least
        assert all(later - earlier == PERIOD_S for earlier, later in pairwise(due))
        once = {f"{each} {what}": 1 for each in due for what in ("began", "ended")}
        assert {item.key: item.value async for item in self.counts.scan()} == once


@virtual
async def test_each_tick_runs_once_in_the_cluster_also_when_nodes_die() -> None:
    async with Ticking(3) as c:
        for _ in range(6):
            await c.after_a_tick(5)
            await c.replace()
        await c.check_each_tick_had_its_effects_once(at_least=6)
        assert len(c.ticks) == 6
        assert await c.outcomes() == [("done", 1)] * 6
        assert [each.tick for each in (await c.shown()).history] == [tick.due for tick in c.ticks]


async def tick_despite(number: int, fault: Fault) -> int:
    """Let a commit of the second tick meet a fault, check the effects, and return the number of commits."""
    async with Ticking(2, takes_s=1) as c:
        await c.after_a_tick(5)
        c.writes.clear()
        c.fault = lambda _: fault if len(c.writes) == number else None
        await c.after_a_tick(5)
        commits = len(c.writes)
        await c.after_a_tick(5)
        await c.check_each_tick_had_its_effects_once(at_least=3)
        attempts = [(tick.due, tick.attempt) for tick in c.ticks]
        assert len(set(attempts)) == len(attempts) or fault[0] in {"lost", "late"}, (
            "one node makes an attempt"
        )
        assert commits >= number
        return commits


@pytest.mark.ci
@pytest.mark.parametrize("fault", [("killed", 0), ("killed", 1e6), ("lost", 0), ("late", 0.5), ("frozen", 4)])
def test_a_tick_has_its_effects_once_whatever_happens_to_a_commit(fault: Fault) -> None:
    for number in range(simulate(lambda: tick_despite(0, fault))):
        simulate(lambda number=number: tick_despite(number + 1, fault))


@pytest.mark.ci
def test_the_takeover_is_needed() -> None:
    with fails_without("takeover"):
        test_a_tick_has_its_effects_once_whatever_happens_to_a_commit(("killed", 0))


@virtual
async def test_a_run_is_run_again_when_its_node_dies_and_the_dead_one_cannot_write() -> None:
    async with Ticking(2, takes_s=5) as c:
        await c.after_a_tick(1)
        await c.kill_the_runner()
        await until(lambda: len(c.ticks) == 2, within_s=3)
        first, second = c.ticks
        assert (second.due, second.attempt) == (first.due, 2)
        with pytest.raises(Fenced):
            await c.counts.put("late", 1, fence=first)
        await c.counts.put("in time", 1, fence=second)


@virtual
async def test_a_tick_of_a_dead_node_is_shown_as_orphaned_and_need_not_be_rerun() -> None:
    async with Ticking(policy=SchedulePolicy(crashed="leave"), takes_s=5) as c:
        async with c.caller(wire=c.network._wire("caller")) as operator:
            await c.after_a_tick(1)
            [running] = (await c.shown()).running
            assert (running.node, running.node_gone) == ("ticking-1", False)
            await c.kill(0)
            await asyncio.sleep(2)
            [orphan] = (await schedules(operator.runtime)).schedules[0].running
            assert (orphan.tick, orphan.node_gone) == (running.tick, True)
        await c.add()
        await asyncio.sleep(2)
        assert (await c.outcomes(), len(c.ticks)) == ([("crashed", 1)], 1)


@pytest.mark.parametrize(
    ("missed", "outcomes"),
    [("skip", [("missed", 4)]), ("latest", [("missed", 3), ("done", 1)]), ("all", [("done", 1)] * 4)],
)
@virtual
async def test_ticks_missed_while_no_node_ran_follow_the_missed_policy(missed: Any, outcomes: Any) -> None:
    async with Ticking(policy=SchedulePolicy(missed=missed, grace_s=5)) as c:
        await c.after_a_tick(7)
        await c.stop(0)
        await asyncio.sleep(4 * PERIOD_S)
        await c.add()
        await asyncio.sleep(2)
        assert await c.outcomes() == [("done", 1), *outcomes]


@pytest.mark.parametrize(
    ("overlap", "during", "after"),
    [
        ("skip", ["running", "skipped"], ["done", "skipped"]),
        ("queue", ["running"], ["done", "running"]),
        ("allow", ["running", "running"], ["done", "running"]),
    ],
)
@virtual
async def test_what_becomes_of_a_tick_that_finds_another_run(overlap: Any, during: Any, after: Any) -> None:
    async with Ticking(policy=SchedulePolicy(overlap=overlap), takes_s=13) as c:
        await c.after_a_tick(PERIOD_S + 1)
        assert await c.outcomes() == [(each, 1) for each in during]
        await asyncio.sleep(3)
        assert await c.outcomes() == [(each, 1) for each in after]
        assert (await c.shown()).ticks == dict.fromkeys(after, 1)


@virtual
async def test_a_schedule_that_has_never_run_shows_its_next_tick() -> None:
    async with Ticking() as c:
        await c.after_a_tick(-1)
        shown = await c.shown()
        assert (shown.scheduled, shown.history, shown.running, shown.ticks) == (True, [], [], {})
        assert shown.next == pytest.approx(c.nodes[0]._clock.time() + 1, abs=0.01)


async def raises() -> None:
    raise ValueError("not today")


async def awaits_what_is_cancelled() -> None:
    pooled = asyncio.create_task(asyncio.sleep(60))
    asyncio.get_running_loop().call_soon(pooled.cancel)
    await pooled


@pytest.mark.parametrize(
    ("function", "error"),
    [(raises, "ValueError: not today"), (awaits_what_is_cancelled, "asyncio.exceptions.CancelledError")],
)
@virtual
async def test_a_failure_is_recorded_and_the_next_tick_runs(function: Any, error: str) -> None:
    app = App("ticking")
    job = app.every(PERIOD_S)(function)

    async def failures() -> list[Any]:
        return [run for run in await job.history() if run.ended]

    async def twice() -> bool:
        return len(await failures()) >= 2

    async with FaultyCluster(app):
        await until(twice, within_s=800)
        for run in await failures():
            assert (run.status, run.attempt) == ("failed", 1), "it is no crash"
            assert run.error.startswith(error)


async def test_calling_a_job_runs_its_function() -> None:
    with pytest.raises(ValueError, match="not today"):
        await App("ticking").every(PERIOD_S)(raises)()


def test_nonsense_is_refused() -> None:
    app = App("ticking")
    for policy in ({"missed": "never"}, {"overlap": "yes"}, {"crashed": "no"}, {"grace_s": -1}):
        with pytest.raises(InvalidConfiguration, match=next(iter(policy))):
            SchedulePolicy(**policy)  # type: ignore[arg-type]

    async def takes_two(a: int, b: int) -> None: ...

    with pytest.raises(InvalidConfiguration, match="must take no parameters, or only the tick"):
        app.every(5)(takes_two)

    async def tidy() -> None: ...

    app.cron("@daily")(tidy)
    with pytest.raises(InvalidConfiguration, match="scheduled function 'tidy' twice"):
        app.every(5)(tidy)


@pytest.mark.ci
@virtual
async def test_skipped_ticks_do_not_push_a_failure_out_of_the_history() -> None:
    app = App("ticking")
    job = app.every(0.25)(raises)
    async with FaultyCluster(app):
        await asyncio.sleep(100)
        assert "failed" in [run.status for run in await job.history()]
