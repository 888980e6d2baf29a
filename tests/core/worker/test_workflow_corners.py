"""Corner cases in which a run could do or undo too much, too little, or the wrong thing."""

import asyncio

import pytest
from stores import WrappedStore
from virtual import on_cluster, simulate, until, virtual

from coterie import App, Retry, gather, receive, step
from coterie._core.node import Node, NodeConfig
from coterie._core.ports.store import Commit, Store
from coterie.errors import Cancelled, Conflict, NotFound, Parked, RemoteError, Unavailable
from coterie.testing import Cluster, run_workflow

app = App("sagas")
ping = app.signal("ping", int)
effects: list[str] = []
once = Retry(attempts=1)


@pytest.fixture(autouse=True)
def _no_effects() -> None:
    effects.clear()


@app.error
class Declined(Exception):
    """The bank says no."""


async def do(what: str) -> None:
    if what == "declined":
        raise Declined
    if what.startswith("broken"):
        raise OSError(what)
    effects.append(what)


async def undo(what: str) -> None:
    effects.append(f"undo {what}")


@app.workflow
async def two_pivots() -> None:
    await step(do, "reserve", undo=undo)
    await step(do, "charge", pivot=True)
    await step(do, "declined", pivot=True)


@on_cluster(app)
async def test_a_second_pivot_that_fails_does_not_reopen_the_first() -> None:
    run = await two_pivots.start()
    with pytest.raises(Parked, match="after its pivot"):
        await run.result()
    await run.terminate()
    with pytest.raises(Cancelled, match="terminated"):
        await run.result()
    assert effects == ["reserve", "charge"]


async def take_all(items: list[str]) -> None:
    while items:
        effects.append(items.pop())


@app.workflow
async def mutates() -> None:
    items = ["tea"]
    await step(take_all, items, undo=take_all)
    await step(do, f"{len(items)} left")
    items.append("cup")
    raise Declined


@virtual
async def test_the_body_a_step_and_its_undo_do_not_share_their_arguments() -> None:
    with pytest.raises(Declined):
        await run_workflow(app, mutates, crash_at="")
    assert effects == ["tea", "1 left", "tea"]


async def charge_once(what: str) -> None:
    if what in effects:
        raise Conflict("already charged")
    effects.append(what)


@app.workflow
async def after_a_gather() -> None:
    await gather(step(do, "a"), step(do, "b"))
    try:
        await step(charge_once, "charge", undo=undo)
    finally:
        raise Declined


@pytest.mark.ci
@virtual
async def test_a_step_after_a_gather_is_undone_if_a_dead_node_may_have_done_it() -> None:
    async def check() -> None:
        assert "undo charge" in effects
        effects.clear()

    with pytest.raises(Declined):
        await run_workflow(app, after_a_gather, check=check)


@app.workflow
async def forgetful() -> None:
    if not effects:  # As if a new release had dropped these lines.
        await step(do, "reserve", undo=undo)
        raise KeyError


@on_cluster(app)
async def test_a_run_does_not_end_while_its_body_skips_recorded_steps() -> None:
    run = await forgetful.start()
    with pytest.raises(Parked, match="KeyError"):
        await run.result()
    reason = r"step 1, 'do', is recorded.*version 1.*version=2"
    with pytest.raises(Conflict, match=reason):
        await run.retry()
    await run.cancel()
    with pytest.raises(Parked, match=reason):
        await run.result()


@app.workflow
async def reports_and_reraises() -> None:
    try:
        await step(do, "broken charge", retry=once)
    except OSError:
        try:  # noqa: SIM105
            await step(do, "broken alert", retry=once)
        except OSError:
            pass
        raise


@virtual
async def test_the_error_of_an_earlier_step_may_end_the_run() -> None:
    with pytest.raises(RemoteError, match="broken charge"):
        await run_workflow(app, reports_and_reraises, crash_at="")


async def send_ping() -> None:
    await pings_itself.handle("trial").signal(ping, 1)


@app.workflow
async def pings_itself() -> list[int | None]:
    await step(send_ping)
    return [await receive(ping, timeout_s=0), await receive(ping, timeout_s=0)]


@virtual
async def test_a_step_sends_a_signal_once_whichever_write_its_node_dies_at() -> None:
    assert await run_workflow(app, pings_itself) == [1, None]


async def start_late() -> None:
    effects.append("waiting")
    try:
        await asyncio.Event().wait()
    finally:
        await two_pivots.options(id="late").start()


@app.workflow
async def stubborn() -> None:
    await step(start_late, interruptible=True)


@on_cluster(app)
async def test_a_step_of_a_cancelled_run_cannot_start_a_child() -> None:
    run = await stubborn.start()
    await until(lambda: effects)
    await run.cancel()
    with pytest.raises(Cancelled):
        await run.result()
    with pytest.raises(NotFound):
        await two_pivots.handle("late").result()


async def download() -> bytes:
    return bytes(1000)


@app.workflow
async def downloads() -> int:
    return sum([len(await step(download)) for _ in range(40)])


@virtual
async def test_a_run_ends_although_its_history_is_too_large_to_keep(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("writer", "payloads"):
        monkeypatch.setattr(f"coterie._core.runs.{module}.MAX_BYTES", 35_000)
    assert await run_workflow(app, downloads, crash_at="") == 40_000


progress = app.query("progress", int)


async def count_up() -> None:
    for number in range(3):
        await progress.report(number)
        while str(number) not in effects:
            await asyncio.sleep(0.1)


@app.workflow
async def counts() -> None:
    await step(count_up)


@virtual
async def test_a_step_streams_its_progress_while_it_runs() -> None:
    async with Cluster(app, nodes=1):
        async for number in (await counts.start()).follow(progress):
            effects.append(str(number))  # noqa: PERF401 - the step waits for each one
    assert effects == ["0", "1", "2"]


async def keep_for_an_hour() -> None:
    node = Node(app, NodeConfig(engine="memory://", http="off", lease_s=60, keep_runs_s=3600))
    await node.start()
    try:
        await downloads.options(id="1").run()
        await asyncio.sleep(3599)
        assert await downloads.handle("1").result() == 40_000
        await asyncio.sleep(400)
        with pytest.raises(NotFound):
            await downloads.handle("1").result()
    finally:
        await node.close()


def test_ended_runs_are_kept_for_as_long_as_configured() -> None:
    simulate(keep_for_an_hour)


@virtual
async def test_a_step_record_is_written_once_although_the_response_is_lost() -> None:
    receipts = []

    class LosesAnAnswer(WrappedStore):
        async def commit(self, commit: Commit) -> int:
            revision = await self.inner.commit(commit)
            if keys := [put.key for put in commit.puts if bytes(1000) in put.value]:
                receipts.extend(keys)
                if len(receipts) == 1:
                    raise Unavailable("no answer")
            return revision

    class Lossy(Cluster):
        def _store_of(self, name: str, store: Store) -> Store:
            return LosesAnAnswer(store)

    async with Lossy(app, nodes=1):
        assert await downloads() == 40_000
    assert receipts.count(receipts[0]) == 1
